//! The ways in which a log's process ends, and what must be left afterwards.

use logdrive_wal::{Options, Recovery, SimDevice, Ticket, Wal};

use super::logs::Log;
use super::ordered::{same, summary};
use super::{Op, Streams};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum End {
    Close,
    Kill,
    Power,
}

pub(crate) fn end_process(wal: Log, how: End, now: u64) {
    match how {
        End::Close => wal.close(now).unwrap(),
        End::Kill => drop(wal.into_disk().crash_kill()),
        End::Power => drop(wal.into_disk().power_loss()),
    }
}

/// What one process wrote, and how much of it was acknowledged.
pub(crate) struct Life {
    base: Streams,
    pub(crate) journal: Vec<(Ticket, Op)>,
    acknowledged: Ticket,
    /// Segments that it created by zeroing, and by allocating.
    pub(crate) zeroed: u64,
    pub(crate) allocated: u64,
    pub(crate) recycled: u64,
    /// Rewritten streams and moved entries.
    pub(crate) rewrites: u64,
}

impl Life {
    pub(crate) fn new(base: &Streams) -> Life {
        let (base, journal) = (base.clone(), Vec::new());
        Life { base, journal, acknowledged: Ticket(0), zeroed: 0, allocated: 0, recycled: 0, rewrites: 0 }
    }

    pub(crate) fn observe(&mut self, wal: &Log) {
        let stats = wal.stats();
        self.acknowledged = wal.durable();
        self.allocated = wal.segments_allocated();
        self.zeroed = stats.segments_created.saturating_sub(self.allocated);
        (self.rewrites, self.recycled) = (stats.rewrites + wal.moved_entries(), stats.segments_recycled);
    }
}

/// Runs `live` and crashes after `at` disk operations, or at its end. Returns what was written and whether `at` was reached.
pub(crate) fn live_until<R: Recovery + Default>(
    device: &SimDevice,
    options: &Options,
    base: &Streams,
    seed: u64,
    at: u64,
    how: End,
    live: fn(&mut Log, &Streams, u64) -> Life,
) -> (Life, bool) {
    device.halt_after(at);
    let life = match Wal::open(device.open().unwrap(), options.clone(), 0, &mut R::default()) {
        Ok(mut wal) => {
            let life = live(&mut wal, base, seed);
            end_process(wal, how, 0);
            life
        }
        Err(error) => {
            assert!(device.halted(), "seed {seed} at {at}: {error}");
            if how == End::Power {
                device.power_loss();
            }
            Life::new(base)
        }
    };
    let halted = device.halted();
    device.revive();
    (life, halted)
}

/// The recovered streams are those after some prefix of the journal that contains everything acknowledged.
pub(crate) fn check(life: &Life, found: &Streams, what: &str) {
    let mut model = life.base.clone();
    let acknowledged = life.journal.iter().take_while(|(ticket, _)| *ticket <= life.acknowledged).count();
    for (_, op) in &life.journal[..acknowledged] {
        op.apply(&mut model);
    }
    for (number, step) in (acknowledged..=life.journal.len()).enumerate() {
        if number > 0 {
            life.journal[step - 1].1.apply(&mut model);
        }
        if same(&model, found) {
            return;
        }
    }
    panic!(
        "{what}: {acknowledged} of {} operations were acknowledged, and the streams\n{}\nwere recovered instead of\n{}",
        life.journal.len(),
        summary(found),
        summary(&model)
    );
}
