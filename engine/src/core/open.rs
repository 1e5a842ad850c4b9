//! Opening a core: load the snapshots, replay the log on top of them, and create the groups.

use std::collections::BTreeMap;

use logdrive_shard::{
    Config as ShardConfig, Group, GroupId, HardState, LogEnd, LogIndex, Moment, Random, Setup, Start,
    StartError, Term,
};
use logdrive_wal::Disk;

use super::base::errors::OpenError;
use super::base::options::{CoreOptions, Disks};
use super::base::replica::LocalReplica;
use super::base::slot::put;
use super::disk::OnDisk;
use super::disk::worker::record::Record;
use super::dynamic::Dynamic;
use super::feeds::Feeds;
use super::log::promise::Promises;
use super::machine::clocks::Clocks;
use super::machine::crash_marker::CrashMarker;
use super::machine::panic_guard::PanicGuard;
use super::membership::retirements::Retirements;
use super::parts::Parts;
use super::recovery::group::RecoveredGroup;
use super::recovery::{Recovered, recover};
use super::snapshots::Snapshots;
use super::state::{Core, Scratch};
use crate::api::StateMachine;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Loads the snapshots into `machine`, replays the entries that are known to be committed, and creates the groups. Blocks on the
    /// disks. `progress` is called with the bytes done and the total, first for the snapshots and then for the log.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(
        now: Moment,
        options: CoreOptions,
        disks: Disks<D>,
        machine: M,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, OpenError> {
        let guard = PanicGuard::new(None, CrashMarker::default());
        Core::open_on(now, options, disks, (machine, guard), None, progress)
    }

    /// Like [`Core::open`], but with a factory for state machines. A panic in [`StateMachine::apply`] then stops only the group
    /// concerned, and the others continue on a new state machine. With [`Core::open`], such a panic propagates out of
    /// [`Core::turn`].
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open_with(
        now: Moment,
        options: CoreOptions,
        disks: Disks<D>,
        make: Box<dyn FnMut() -> M>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, OpenError> {
        Core::open_with_marker(now, options, disks, make, CrashMarker::default(), progress)
    }

    /// Like [`Core::open_with`], and an entry that keeps killing the process stops only its group too. For a machine on disk, see
    /// [`DiskStore::with_marker`](super::DiskStore::with_marker).
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open_with_marker(
        now: Moment,
        options: CoreOptions,
        disks: Disks<D>,
        mut make: Box<dyn FnMut() -> M>,
        marker: CrashMarker,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, OpenError> {
        let machine = make();
        Core::open_on(now, options, disks, (machine, PanicGuard::new(Some(make), marker)), None, progress)
    }

    #[inline(never)]
    pub(super) fn open_on(
        now: Moment,
        options: CoreOptions,
        disks: Disks<D>,
        (machine, mut guard): (M, PanicGuard<M>),
        on_disk: Option<(OnDisk, &BTreeMap<GroupId, Record>)>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, OpenError> {
        let mut settings = options.settings.clone().checked()?;
        let (disk, records) = on_disk.unzip();
        let Recovered {
            groups,
            log,
            store,
            replayed,
            machine,
            sessions,
            promised,
            applied,
            has_panicked,
            seeds,
            loaded,
            peaks,
            cancelled,
            has_unknown_losses,
        } = recover(now, &options, &mut settings, disks, (machine, records), &mut guard, progress)?;
        let config = settings.shard.clone();
        let promises = Promises::new(now, &config, promised);
        // Groups do not vote while a promise from an earlier run may last, whatever the current settings are.
        let election_base = Promises::of_earlier_runs(&config, promised);
        let earlier = ShardConfig { election_base, ..config.clone() };

        let snapshots = Snapshots::new(store, replayed.len(), options.seed, &settings);
        let mut core = Core {
            id: options.core,
            boot: options.boot,
            level: 1,
            raft: Vec::with_capacity(replayed.len()),
            config,
            random: Random::new(options.seed),
            dynamic: Dynamic::new(groups.table().configured(), has_unknown_losses),
            parts: Parts::new(now, &options, settings, groups, log),
            feeds: Feeds::default(),
            promises,
            retirements: Retirements::default(),
            machine,
            disk: disk.map(Box::new),
            machine_has_work: false,
            sessions,
            guard,
            clocks: Clocks::default(),
            snapshots,
            foreground_at: now,
            scratch: Scratch::default(),
        };
        core.parts.counters.applied = applied;
        for (slot, group) in (0..).zip(replayed) {
            if core.parts.groups.table().is_dynamic(slot) {
                core.init_dynamic_slot(slot);
            }
            if !core.parts.groups.table().is_free(slot) {
                core.start_group(slot, group, &earlier)?;
            }
        }
        core.note_sizes(&loaded, &peaks);
        seeds.into_iter().for_each(|(parent, seed)| core.add_seed(parent, seed));
        cancelled.into_iter().for_each(|reservation| core.discard_reserved(reservation));
        core.promises.persist(&mut core.parts.log, now);
        if has_panicked {
            core.guard.note_panic();
            core.rebuild_states();
        }
        core.stop_after_crashes();
        Ok(core)
    }

    /// `earlier`: the settings under which earlier runs made their promises.
    pub(super) fn start_group(
        &mut self,
        slot: u32,
        mut replayed: RecoveredGroup,
        earlier: &ShardConfig,
    ) -> Result<(), OpenError> {
        let at = slot as usize;
        let (last, saved, group) = (replayed.log_last(), replayed.saved_term(), self.parts.groups.id(slot).0);
        let (start, is_damaged) = match replayed.start() {
            Ok(start) => (start, false),
            Err(error) if self.disk.is_some() && !matches!(error, StartError::Gap { .. }) => {
                let why = format!(
                    "group {group} has another history in the store ({error}): restore the right store, or empty it"
                );
                return Err(OpenError::Store { why });
            }
            Err(error) => (self.start_damaged(slot, &mut replayed, &error), true),
        };
        let is_dynamic = self.parts.groups.table().is_dynamic(slot);

        let mut hard_state = start.hard_state;
        tracing::debug!(group, ?start, log_last = ?last, "opens");
        let applied =
            if start.log_is_void { start.applied } else { LogIndex(replayed.applied).max(start.applied) };
        hard_state.commit = hard_state.commit.max(applied);
        let replica = replayed.replica(self.parts.me, &start.memberships);
        let is_blank = start.memberships.is_empty() && start.log.last == LogIndex(0);
        let was_reset = self.parts.log.generation(slot).life > 0 && !is_dynamic;
        if is_blank && was_reset && replica == LocalReplica::FIRST {
            hard_state.lost.log = hard_state.lost.log.or(Some(floor_after_legacy_removal(hard_state.term)));
        }
        self.parts.groups[slot].applied = applied;
        self.sessions.skipped.forget_until(slot, start.applied.0);
        let setup = Setup {
            fresh: replayed.fresh,
            preferred_leader: self.parts.balancer.preferred(slot),
            priorities: &self.parts.settings.priorities,
            applied,
            hard_state,
            ..start.setup(self.parts.me)
        };
        let number = replica.number;
        self.parts.groups.set_replica(slot, replica);
        let group_state = Group::of_replica(self.parts.now, earlier, &mut self.random, &setup, number);
        self.parts.groups.arm(slot, group_state.next_deadline());
        put(&mut self.raft, slot, group_state);
        if is_dynamic {
            self.raft[at].distrust_damaged_configuration();
        }
        if is_damaged {
            self.keep_log_untouched(slot, last);
        } else if start.log_is_void {
            self.parts
                .log
                .restart_after(&mut self.parts.groups, slot, start.applied, last, hard_state)
                .map_err(|error| OpenError::NoRoom { group, error })?;
        } else {
            self.parts
                .log
                .skip_lost_tail(slot, start.log.last)
                .map_err(|error| OpenError::NoRoom { group, error })?;
        }
        if hard_state.lost.is_any() && !is_damaged {
            self.write_losses(slot, hard_state);
        } else if hard_state.term > saved && !is_damaged {
            // A snapshot becomes durable before its term does. The log must have that term before the member sends anything in it.
            self.parts.log.write_state(&mut self.parts.groups, slot, hard_state);
        }
        self.init_snapshots(slot, &start, replayed.founding(), replayed.log_bytes);
        self.update_preferred_leader(slot);
        self.note_numbers(slot);
        self.maybe_retire(slot);
        self.note_intent(slot);
        self.note_vacancy(slot);
        if !start.log_is_void {
            // Cache the entries that are not known to be committed: they will be needed first.
            for (n, entry) in replayed.tail.into_iter().enumerate() {
                let index = applied.plus(1 + n as u64);
                self.parts.log.cache_entry(&mut self.parts.groups, slot, index, entry.kind, &entry.payload);
            }
        }
        Ok(())
    }

    /// Starts a group whose snapshot and log do not match. It serves nothing from them. They may be the only copy, so they
    /// stay untouched until another member leads.
    fn start_damaged(&mut self, slot: u32, replayed: &mut RecoveredGroup, error: &StartError) -> Start {
        let is_gap = matches!(error, StartError::Gap { .. });
        let start = replayed.start_without_log(is_gap);
        if start.applied == LogIndex(0) {
            self.machine.forget(slot);
            self.sessions.forget(slot);
        }
        tracing::error!(
            group = self.parts.groups.id(slot).0,
            %error,
            "the group is unavailable on this node until its leader has sent the missing data. If this is its only member, \
             restore the missing files in the snapshot directory and restart; neither that directory nor the log was changed. \
             A state machine on disk needs its latest store instead"
        );
        start
    }

    /// Records a group's losses before the group does anything: the log reports damage only until it is overwritten.
    pub(super) fn write_losses(&mut self, slot: u32, state: HardState) {
        let (id, lost) = (self.parts.groups.id(slot), state.lost);
        if lost.state || !self.raft[slot as usize].membership().is_empty() {
            tracing::error!(
                group = id.0,
                %lost,
                "the disk lost data that this node had acknowledged for the group. Until the other members have restored it, this \
                 node neither leads the group nor votes for a candidate that lacks it. Check the disk"
            );
        }
        self.parts.log.write_losses(&mut self.parts.groups, slot, state);
    }
}

/// The first release emptied removed members without recording where their logs had ended. Until a leader reports its commit
/// index, they must not vote for a candidate that may lack entries.
fn floor_after_legacy_removal(term: Term) -> LogEnd {
    LogEnd { term, index: LogIndex(u64::MAX) }
}
