//! What makes DBSIZE, FLUSHALL, KEYS and SCAN complete. A client sends them to every leading node and combines the answers, so each
//! node answers with an error if that could miss a key:
//!
//! - A group has no leader, so that no node covers it. The command first waits for one.
//! - A group has split or merged, and the slot map does not show that yet.
//! - A group with keys has just left this node, perhaps for one that the client has asked already. SCAN follows such a group instead.
//!   For DBSIZE, the same goes for a group that has just come here, because it could be counted twice.

use std::time::Duration;

use logdrive::api::{Error, ReadPolicy};
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership};
use logdrive::kv::{AnyCommand, AnyQuery, Query, Reply};
use logdrive_shard::{GroupId, LogIndex, Moment};

use super::Connection;
use super::barrier::{BarrierKind, LOCAL};
use crate::backend::Backend;
use crate::context::{CoreContext, Owner};

/// The time that a client has to ask all nodes.
pub(crate) const ROUND: Duration = Duration::from_secs(3);

/// How often a command checks whether all groups have leaders.
const LEADER_RETRY: Duration = Duration::from_millis(20);

const NO_LEADER: &str = "CLUSTERDOWN a group has no leader, so the command would miss its keys";
const MOVED_AWAY: &str =
    "BUSY groups have just moved between nodes; repeat the command on all nodes in a few seconds";

/// What the outstanding requests are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Work,
    /// Asking the covered groups for their slots.
    Splits,
    /// Counting the keys of groups that have moved.
    Moves,
}

/// The progress of a command on all keys.
#[derive(Debug)]
pub(crate) struct Coverage {
    phase: Phase,
    started_at: Moment,
    /// When it stops waiting for a leader, and when it looks again.
    deadline: Option<Moment>,
    retry_at: Moment,
    /// The version of the slot map when it began.
    mapped: u64,
    /// The groups that it has counted, emptied or listed.
    pub(crate) groups: Vec<GroupId>,
    outstanding: u32,
    keys: i64,
    has_failed: bool,
}

impl Connection {
    /// Begins a command on all keys, or goes on after it has waited for a leader.
    pub(super) fn cover_keys<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        let (seq, kind, mapped) =
            (self.pipeline.first(), self.barrier_kind(), context.topology.slots().version());
        let coverage = self.coverage.get_or_insert_with(|| {
            Box::new(Coverage {
                phase: Phase::Work,
                started_at: context.now,
                deadline: None,
                retry_at: context.now,
                mapped,
                groups: Vec::new(),
                outstanding: 0,
                keys: 0,
                has_failed: false,
            })
        });
        if kind == BarrierKind::Scan {
            return self.continue_scan(context, seq);
        }
        if context.topology.groups().any(|group| context.owner_of(group) == Owner::Unknown) {
            return self.await_leader(context);
        }
        let led: Vec<GroupId> = context.topology.groups().filter(|group| context.leads(*group)).collect();
        (coverage.groups, coverage.mapped) = (led.clone(), mapped);
        if kind == BarrierKind::DbSize {
            return self.ask_groups(context, Phase::Work, &led, ReadPolicy::Linearizable, &count_query());
        }
        let mut payload = Vec::new();
        AnyCommand::Clear.encode(&mut payload);
        led.iter().for_each(|group| context.backend.propose(self.token(seq), *group, &payload));
        self.await_phase(context, Phase::Work, led.len());
    }

    /// Parks the command until [`Connection::retry_coverage`], or fails it if it has waited long enough.
    pub(crate) fn await_leader<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        let Some(coverage) = &mut self.coverage else { return };
        let deadline = *coverage.deadline.get_or_insert(context.now.after(context.limits.park()));
        if self.has_hung_up || context.now >= deadline {
            context.counters().cluster_down.add(1);
            return self.fail_coverage(context, NO_LEADER);
        }
        coverage.retry_at = context.now.after(LEADER_RETRY);
        context.leaderless.push((self.key, self.client));
    }

    /// Looks for the missing leader again, if that is due. The command of a client that has left must not run.
    pub(crate) fn retry_coverage<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        is_present: impl FnOnce() -> bool,
    ) {
        let Some(coverage) = &self.coverage else { return };
        if context.now < coverage.retry_at {
            return context.leaderless.push((self.key, self.client));
        }
        if is_present() {
            self.cover_keys(context)
        } else {
            self.fail_coverage(context, NO_LEADER)
        }
        self.advance(context);
    }

    /// Whether the engine's answers are for [`Connection::on_covered`].
    pub(super) fn is_covering(&self) -> bool {
        self.coverage.as_ref().is_some_and(|coverage| coverage.outstanding > 0)
    }

    /// Handles one group's answer.
    pub(super) fn on_covered<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        let Some(coverage) = &mut self.coverage else { return };
        let is_unmapped = |own: Ownership| {
            context.topology.slots().run_of(own.slots().start.into()).0.end != u32::from(own.slots().end)
        };
        match (coverage.phase, result, Reply::decode(reply)) {
            (Phase::Work, Ok(_), Ok(Reply::Integer(keys))) => coverage.keys += keys,
            (Phase::Work, Ok(_), Ok(Reply::Ok)) | (Phase::Moves, Ok(_), Ok(Reply::Integer(0))) => {}
            (Phase::Splits, Ok(_), _) => {
                coverage.has_failed |= Ownership::decode(reply).is_some_and(is_unmapped)
            }
            _ => coverage.has_failed = true,
        }
        coverage.outstanding -= 1;
        if coverage.outstanding == 0 {
            self.end_phase(context);
        }
    }

    /// Checks that no keys have moved past the client's round, and then answers.
    pub(crate) fn check_moves<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        let counts = self.barrier_kind() == BarrierKind::DbSize;
        let Some(coverage) = &mut self.coverage else { return };
        context.follow_leaders();
        coverage.groups.sort_unstable();
        let time = ROUND + context.now.since(coverage.started_at);
        let moved = context.topology.slots().runs().filter(|(slots, group)| {
            match coverage.groups.binary_search(group) {
                Ok(_) => counts && context.handovers.has_changed(context.now, slots.start, time),
                Err(_) => context.has_led(slots.start, *group, time),
            }
        });
        let moved: Vec<GroupId> = moved.map(|(_, group)| group).collect();
        self.ask_groups(context, Phase::Moves, &moved, ReadPolicy::Follower, &count_query());
    }

    pub(crate) fn fail_coverage<B: Backend>(&mut self, context: &mut CoreContext<B>, text: &str) {
        (self.barrier, self.coverage, self.scanning) = (None, None, None);
        self.answer(context, self.pipeline.first(), true, |writer| writer.error(text));
    }

    fn ask_groups<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        phase: Phase,
        groups: &[GroupId],
        policy: ReadPolicy,
        query: &[u8],
    ) {
        let token = self.token(self.pipeline.first());
        groups.iter().for_each(|group| context.backend.read(token, *group, policy, query));
        self.await_phase(context, phase, groups.len());
    }

    fn await_phase<B: Backend>(&mut self, context: &mut CoreContext<B>, phase: Phase, groups: usize) {
        let Some(coverage) = &mut self.coverage else { return };
        (coverage.phase, coverage.outstanding) = (phase, groups as u32);
        self.outstanding += groups as u32;
        if groups == 0 {
            self.end_phase(context);
        }
    }

    fn end_phase<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        let (seq, kind) = (self.pipeline.first(), self.barrier_kind());
        let Some(coverage) = &self.coverage else { return };
        let has_split = kind != BarrierKind::Scan && coverage.mapped != context.topology.slots().version();
        match (coverage.phase, kind) {
            (Phase::Moves, _) if coverage.has_failed => self.fail_coverage(context, MOVED_AWAY),
            (_, BarrierKind::Flush) if coverage.has_failed || has_split => {
                self.fail_coverage(context, "BUSY not all groups of this node were emptied, try again")
            }
            _ if coverage.has_failed || has_split => {
                self.fail_coverage(context, "BUSY a group could not be counted, try again later")
            }
            (Phase::Work, _) if context.backend.directory().is_some() => {
                let groups = coverage.groups.clone();
                self.ask_groups(context, Phase::Splits, &groups, LOCAL, OWNERSHIP_QUERY);
            }
            (Phase::Work | Phase::Splits, _) => self.check_moves(context),
            (Phase::Moves, BarrierKind::Scan) => self.end_scan(context, seq, 0),
            (Phase::Moves, _) => {
                let keys = coverage.keys;
                (self.barrier, self.coverage) = (None, None);
                self.answer(context, seq, true, |writer| match kind {
                    BarrierKind::DbSize => writer.integer(keys),
                    _ => writer.simple("OK"),
                });
            }
        }
    }
}

fn count_query() -> Vec<u8> {
    let mut query = Vec::new();
    AnyQuery::Basic(Query::Count).encode(&mut query);
    query
}
