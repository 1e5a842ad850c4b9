//! A seeded random workload under crashes, a full disk, bad reads and damaged blocks.
//!
//! Each seed draws its own settings and mix of faults. A run damages at most one block of its own disk, and
//! tries further damage on copies. Every run checks the same properties:
//!
//! - The log opens, and returns or reports everything that it acknowledged. No replaced entry comes back.
//! - It reports no damage unless some was injected, and one damaged block never marks the disk as failing.
//! - A state that has outlived its first segment survives one damaged block.
//! - A bad read leaves no permanent damage.
//! - Once the faults end, an owner that compacts can write more than the whole budget.
//!
//! `LOGDRIVE_SEED` replays one seed, and `LOGDRIVE_SEEDS` sets the number of seeds.

mod faults;
mod model;

use logdrive_testkit_base::sweep::sweep;
use logdrive_wal::{
    AppendError, Fault, FaultKind, Health, OpKind, OpenError, Options, SimDevice, SimDisk, SimOptions,
    StreamId, Ticket, Wal,
};

use self::faults::{BadBlock, Targets, bad_reads, full_disk};
use self::model::{BULK, Model, STATE_PREFIX, Write, entry, last_index};
use crate::common::{Random, Told, small};

type Log = Wal<SimDisk>;

const MILLISECOND: u64 = 1_000_000;
const RESTARTS: u32 = 8;

#[derive(Clone, Copy)]
enum Action {
    AppendBulk,
    AppendMany,
    PutState,
    Compact,
    CompactAll,
    Repair,
    Idle,
    FillDisk,
    Damage,
    Overwrite,
    CompactSome,
    Rewrite,
}

/// Each seed picks one of these weights for each action.
const WEIGHTS: [(Action, [usize; 3]); 12] = [
    (Action::AppendBulk, [4, 8, 16]),
    (Action::AppendMany, [1, 8, 16]),
    (Action::PutState, [1, 2, 6]),
    (Action::Compact, [0, 1, 4]),
    (Action::CompactAll, [0, 2, 8]),
    (Action::Repair, [0, 1, 2]),
    (Action::Idle, [1, 1, 3]),
    (Action::FillDisk, [0, 1, 4]),
    (Action::Damage, [0, 1, 4]),
    (Action::Overwrite, [1, 4, 12]),
    (Action::CompactSome, [0, 1, 3]),
    (Action::Rewrite, [0, 0, 2]),
];
/// The actions before [`Action::Overwrite`].
const APPEND_ONLY: &[(Action, [usize; 3])] = WEIGHTS.split_at(9).0;

struct Run {
    dice: Random,
    device: SimDevice,
    options: Options,
    model: Model,
    streams: Vec<u64>,
    now: u64,
    /// The term of new entries. Every overwrite raises it.
    term: u64,
    /// The newest state version.
    version: u64,
    /// A mark attests the log at least up to here.
    attested: u64,
    /// The log's mark count and durable end around its latest mark. The next mark attests that end.
    last_mark: (u64, u64),
    /// Each action, repeated by its weight.
    actions: Vec<Action>,
    /// The disk completes fewer operations than this in a busy turn.
    disk_speed: u64,
    damages_disk: bool,
    bad_block: Option<BadBlock>,
}

/// The ticket of a write; `None` if it was refused for lack of space.
fn accepted(result: Result<Ticket, AppendError>) -> Option<Ticket> {
    match result {
        Err(AppendError::OutOfSpace { .. }) => None,
        other => Some(other.unwrap()),
    }
}

fn check_health(wal: &Log) {
    assert!(!matches!(wal.health(), Health::Poisoned(_)), "{:?}", wal.health());
    assert!(wal.failing().is_none(), "a working disk is marked as failing: {:?}", wal.failing());
}

impl Run {
    fn new(seed: u64, weights: &[(Action, [usize; 3])]) -> Run {
        let mut dice = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let options = Options {
            budget_bytes: dice.pick(&[7, 10]) * small().segment_bytes,
            writes_in_flight: dice.pick(&[1, 2, 4]),
            reclaim_patience_ms: dice.pick(&[0, 1000]),
            scrub_bytes_per_s: 64 << 20,
            scrub_interval_s: 1,
            log_id: 1,
            ..small()
        };
        // Many streams with wide ids make directories, and so marks and seals, long enough to tear.
        let streams = (0..dice.pick(&[4, 60u64])).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15) + BULK);
        Run {
            device: SimDisk::new(SimOptions { seed, ..SimOptions::default() }).device(),
            options,
            model: Model::default(),
            streams: streams.collect(),
            now: 0,
            term: 0,
            version: 0,
            attested: 0,
            last_mark: (0, 0),
            actions: weights.iter().flat_map(|(action, weights)| vec![*action; dice.pick(weights)]).collect(),
            disk_speed: dice.pick(&[2, 4, 12]),
            damages_disk: dice.one_in(2),
            bad_block: None,
            dice,
        }
    }

    fn run(mut self) {
        for _ in 0..RESTARTS {
            let mut wal = self.start();
            if self.dice.one_in(3) {
                self.fill_disk();
            }
            for _ in 0..self.dice.pick(&[2, 10, 30]) {
                let used = wal.space().used_bytes;
                self.act(&mut wal);
                // Crashes are most interesting while a segment is being started or freed.
                if wal.space().used_bytes != used && self.dice.one_in(3) {
                    break;
                }
            }
            self.stop(wal);
            if self.dice.one_in(2) {
                self.device.clear_faults();
            }
            match &self.bad_block {
                Some(block) if self.dice.one_in(3) => block.restore(&self.device),
                Some(_) => {}
                None => {
                    self.check_damaged_copies();
                    if self.dice.one_in(2) {
                        self.check_bad_reads()
                    } else {
                        self.check_scrubber()
                    }
                    self.maybe_damage();
                }
            }
        }
        self.device.clear_faults();
        let wal = self.start();
        self.check_progress(wal);
    }

    fn open(&self, device: &SimDevice) -> Result<(Log, Told), OpenError> {
        let mut recovered = Told::default();
        let wal = Wal::open(device.open().unwrap(), self.options.clone(), self.now, &mut recovered)?;
        Ok((wal, recovered))
    }

    fn start(&mut self) -> Log {
        let (mut wal, recovered) = self.open(&self.device).expect("the log does not open");
        if self.bad_block.is_none() {
            let damage = &wal.recovered().damage;
            assert!(damage.is_empty() && recovered.is_calm(), "false damage at open: {damage:?}");
        }
        self.model.on_open(&mut wal, &recovered, &self.streams);
        self.last_mark = (0, wal.durable_end());
        // The owner heals only some streams: nothing heals those of a group that has left the node.
        for &id in &recovered.in_doubt {
            let slot = wal.stream(StreamId(id));
            if self.dice.one_in(8) && self.put_state(&mut wal, id) {
                accepted(wal.heal(slot));
            }
        }
        wal.disk().hold();
        wal
    }

    fn stop(&mut self, mut wal: Log) {
        if self.dice.one_in(4) {
            self.idle(&mut wal);
        }
        let how = self.dice.below(4);
        match how {
            0 => {
                let last = wal.last_ticket();
                match wal.close(self.now) {
                    Ok(()) => self.model.on_durable(last, u64::MAX),
                    Err(error) => assert!(error.is_out_of_space(), "{error}"),
                }
            }
            1 => drop(wal.into_disk().crash_kill()),
            2 => drop(wal.into_disk().power_loss()),
            _ => {
                // The worst power loss: every write in flight lands, and each of its blocks is torn.
                let torn = FaultKind::Keeps { sectors: self.dice.pick(&[0x01, 0x55, 0xfd, 0xfe]) };
                for (on, what) in [(OpKind::Orphan, FaultKind::Lands(0)), (OpKind::CachedBlock, torn)] {
                    self.device.inject(Fault { times: u32::MAX, ..Fault::next(on, what) });
                }
                wal.into_disk().power_loss().clear_faults();
            }
        }
    }

    /// A few random actions, then a turn in which the disk may fall behind.
    fn act(&mut self, wal: &mut Log) {
        for _ in 0..=self.dice.below(3) {
            let stream = self.dice.pick(&self.streams);
            match self.dice.pick(&self.actions) {
                Action::AppendBulk => self.append(wal, BULK),
                Action::AppendMany => {
                    let mut streams = self.streams.clone();
                    streams.retain(|_| !self.dice.one_in(8));
                    streams.into_iter().for_each(|id| self.append(wal, id));
                }
                Action::PutState => _ = self.put_state(wal, stream),
                Action::Compact => self.compact(wal, stream),
                Action::CompactAll => self.compact_all(wal),
                Action::Repair => self.repair(wal),
                Action::Idle => self.idle(wal),
                Action::FillDisk => self.fill_disk(),
                Action::Damage => self.maybe_damage(),
                Action::Overwrite => self.overwrite(wal, stream),
                Action::CompactSome => {
                    if let Some((id, index)) = self.pick_entry(wal, stream) {
                        self.compact_to(wal, id, index);
                    }
                }
                Action::Rewrite => {
                    let slot = wal.stream(StreamId(self.dice.pick(&[BULK, stream])));
                    wal.rewrite(slot);
                }
            }
        }
        let (millis, operations) = (self.dice.pick(&[0, 3, 20, 120]), self.dice.below(self.disk_speed));
        self.turn(wal, millis, operations as usize);
    }

    fn turn(&mut self, wal: &mut Log, millis: u64, operations: usize) {
        self.now += millis * MILLISECOND + 1;
        wal.submit(self.now);
        wal.disk().run_some(operations);
        wal.poll(self.now);
        self.model.on_durable(wal.durable(), wal.durable_end());
        if wal.stats().marks > self.last_mark.0 {
            self.attested = self.last_mark.1;
            self.last_mark = (wal.stats().marks, wal.durable_end());
        }
        check_health(wal);
        while let Some(damage) = wal.poll_damaged_place().or_else(|| Some(wal.poll_damage()?.place)) {
            assert!(self.bad_block.is_some(), "false damage while running: {damage}");
        }
    }

    /// Leaves time for marks, reclaim and the scrubber.
    fn idle(&mut self, wal: &mut Log) {
        for _ in 0..self.dice.below(40) {
            self.turn(wal, 400, usize::MAX);
        }
    }

    fn append(&mut self, wal: &mut Log, id: u64) {
        let index = last_index(wal, id) + 1;
        self.append_at(wal, id, index);
    }

    /// Picks an entry of the bulk stream or of `other`: often the first or the last one.
    fn pick_entry(&mut self, wal: &mut Log, other: u64) -> Option<(u64, u64)> {
        let id = self.dice.pick(&[BULK, other]);
        let slot = wal.stream(StreamId(id));
        let (first, last) = wal.entries(slot)?;
        let any = first + self.dice.below(last + 1 - first);
        Some((id, self.dice.pick(&[first, any, any, last])))
    }

    /// Replaces the end of a stream, as a follower does for a new leader.
    fn overwrite(&mut self, wal: &mut Log, stream: u64) {
        let Some((id, index)) = self.pick_entry(wal, stream) else { return };
        self.term += 1;
        self.append_at(wal, id, index);
        (0..self.dice.below(3)).for_each(|_| self.append(wal, id));
    }

    fn append_at(&mut self, wal: &mut Log, id: u64, index: u64) {
        let slot = wal.stream(StreamId(id));
        let (header, bytes) = entry(id, index, self.term);
        let result = wal.admit(bytes.len() as u64 + 64).and_then(|()| wal.append(slot, header, &bytes));
        if let Some(ticket) = accepted(result) {
            self.model.on_write(ticket, id, Write::Entry { index, term: self.term });
        }
    }

    fn put_state(&mut self, wal: &mut Log, id: u64) -> bool {
        self.version += 1;
        let slot = wal.stream(StreamId(id));
        let Some(ticket) =
            accepted(wal.put_state(slot, &[&STATE_PREFIX[..], &self.version.to_le_bytes()].concat()))
        else {
            return false;
        };
        self.model.on_write(ticket, id, Write::State { version: self.version });
        true
    }

    fn compact(&mut self, wal: &mut Log, id: u64) {
        let index = last_index(wal, id);
        self.compact_to(wal, id, index);
    }

    fn compact_to(&mut self, wal: &mut Log, id: u64, index: u64) {
        let slot = wal.stream(StreamId(id));
        let is_new = index > wal.compacted(slot);
        if let Some(ticket) = accepted(wal.compact(slot, index)).filter(|_| is_new) {
            self.model.on_write(ticket, id, Write::Compact { index });
        }
    }

    fn compact_all(&mut self, wal: &mut Log) {
        self.streams.clone().into_iter().for_each(|id| self.compact(wal, id));
    }

    fn repair(&self, wal: &mut Log) {
        for &id in &self.streams {
            let slot = wal.stream(StreamId(id));
            let ranges = wal.damaged_ranges(slot).to_vec();
            for index in ranges.into_iter().flat_map(|(first, last)| first..=last) {
                let Some(term) = self.model.term(id, index) else { continue };
                let (header, bytes) = entry(id, index, term);
                accepted(wal.repair(slot, header, &bytes));
            }
        }
    }

    fn fill_disk(&mut self) {
        let files = self.dice.pick(&["", ".seg", ".marks", ".marks"]);
        self.device.inject(full_disk(&mut self.dice, files));
    }

    fn maybe_damage(&mut self) {
        if self.damages_disk && self.bad_block.is_none() && self.attested > 0 && self.dice.one_in(2) {
            let block = Targets::find(&self.device, self.attested).pick(&mut self.dice);
            if self.dice.one_in(2) {
                self.device.inject(full_disk(&mut self.dice, &block.0));
            }
            self.bad_block = Some(BadBlock::inject(&mut self.dice, &self.device, block));
        }
    }

    /// Opens one copy of the disk with a damaged block, and another with several.
    fn check_damaged_copies(&mut self) {
        let targets = Targets::find(&self.device, self.attested);
        if targets.batches.is_empty() {
            return;
        }
        let (copy, block) = (self.device.copy(self.now), targets.pick(&mut self.dice));
        BadBlock::inject(&mut self.dice, &copy, block);
        let (mut wal, recovered) = self.open(&copy).expect("the log does not open with one damaged block");
        self.model.check_no_silent_loss(&mut wal, &recovered);
        let damaged: u64 = wal.recovered().damage.iter().map(|damage| damage.bytes).sum();
        let log_start = wal.durable_end().saturating_sub(wal.recovered().bytes + damaged);
        self.model.check_old_states(&recovered, log_start);

        let copy = self.device.copy(self.now);
        for _ in 0..2 + self.dice.below(4) {
            let block = targets.pick_batch(&mut self.dice);
            BadBlock::inject(&mut self.dice, &copy, block);
        }
        // Refusing to open also reports the loss.
        if let Ok((mut wal, recovered)) = self.open(&copy) {
            self.model.check_no_silent_loss(&mut wal, &recovered);
        }
    }

    /// If an open succeeds despite bad reads, the next open must return the same data.
    fn check_bad_reads(&mut self) {
        let copy = self.device.copy(self.now);
        copy.inject(bad_reads(&mut self.dice));
        let Ok((wal, first)) = self.open(&copy) else { return };
        let saw_damage = !wal.recovered().damage.is_empty() || !first.is_calm();
        wal.into_disk().power_loss().clear_faults();
        let (wal, second) = self.open(&copy).expect("the log does not open after a bad read");
        let damage = &wal.recovered().damage;
        assert!(damage.is_empty(), "false or permanent damage after a bad read: {damage:?}");
        assert!(saw_damage || first.streams == second.streams, "a bad read changed the log");
    }

    /// Damages one block of a running copy, on a nearly full disk, and lets the scrubber deal with it.
    fn check_scrubber(&mut self) {
        let copy = self.device.copy(self.now);
        let (mut wal, _) = self.open(&copy).expect("the log does not open");
        let block = Targets::find(&copy, self.attested).pick(&mut self.dice);
        copy.inject(full_disk(&mut self.dice, &block.0));
        BadBlock::inject(&mut self.dice, &copy, block.clone());
        // The scrubber checks a seal only once a later batch is durable.
        let slot = wal.stream(StreamId(BULK));
        accepted(wal.put_state(slot, b""));
        for now in (1..40).map(|turn| self.now + turn * 400 * MILLISECOND) {
            wal.submit(now);
            wal.poll(now);
        }
        check_health(&wal);
        while let Some(damage) = wal.poll_damaged_place() {
            assert!(damage.segment == block.0, "false damage in a scrubbed copy: {damage}");
        }
    }

    fn check_progress(&mut self, mut wal: Log) {
        // Entries of this stream average 3,000 bytes.
        let goal = last_index(&mut wal, BULK) + self.options.budget_bytes / 3000;
        for _ in 0..2000 {
            (0..3).for_each(|_| self.append(&mut wal, BULK));
            self.compact_all(&mut wal);
            self.turn(&mut wal, 20, usize::MAX);
            if last_index(&mut wal, BULK) >= goal {
                return;
            }
        }
        panic!("the log stays full: {:?}, {:?}", wal.space(), wal.health());
    }
}

#[test]
#[ignore = "long"]
fn random_faults_cause_no_silent_loss_no_false_damage_and_no_stuck_log() {
    let number = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    let count = number("LOGDRIVE_SEEDS").unwrap_or(sweep(1000));
    let seeds = number("LOGDRIVE_SEED").map_or(0..count, |seed| seed..seed + 1);
    for seed in seeds {
        let result = std::panic::catch_unwind(|| Run::new(seed, &WEIGHTS).run());
        assert!(result.is_ok(), "replay with LOGDRIVE_SEED={seed}");
    }
}

/// These seeds must be found again whenever the workload changes.
#[test]
fn seeds_that_found_bugs_pass() {
    // A torn seal before a segment that has a batch.
    Run::new(23, APPEND_ONLY).run();
    // A rewrite's end record after an abandoned begin record.
    Run::new(675, APPEND_ONLY).run();
    // The trim record is lost, along with a rewrite in an opaque hole, a replacement, or a listed rewrite.
    for seed in [310, 359, 107, 447, 521] {
        Run::new(seed, &WEIGHTS).run();
    }
    // A damaged entry that was appended during a rewrite.
    Run::new(3286, &WEIGHTS).run();
    // A stale empty segment whose predecessor was recycled must not become the whole log.
    Run::new(3396, &WEIGHTS).run();
    // A mark that lands after the next open.
    Run::new(4004, &WEIGHTS).run();
    // The directory of a batch that was cut off, in a recycled file.
    Run::new(5608, &WEIGHTS).run();
}
