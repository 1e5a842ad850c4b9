//! The parts of a core that a step of a group can reach.

use logdrive_shard::{LogIndex, Moment, NodeId, Route, SnapshotWanted};
use logdrive_wal::Ticket;

use super::base::catch_up_memory::CatchUpMemory;
use super::base::counters::Counters;
use super::base::options::CoreOptions;
use super::base::slot::SlotFlags;
use super::groups::Groups;
use super::leadership::balancer::Balancer;
use super::leadership::elections::Elections;
use super::leadership::eligibility::Eligibility;
use super::leadership::problems::StateProblems;
use super::leadership::slowness::Slowness;
use super::leadership::terms::Terms;
use super::lifecycle::invitations::Invitations;
use super::log::Log;
use super::log::awaiting_durable::{DeferredBody, LocalNotice};
use super::log::repair::Repairs;
use super::machine::stops::Stops;
use super::peers::{Peers, unpack_route};
use super::requests::Requests;
use crate::api::{CoreSettings, Shortage};
use crate::ids::CoreId;
use crate::wire::Address;
use crate::wire::replicas::word;

/// The owners of a core's state, and the few values that all procedures share. They are in one struct so that a step's sink needs one pointer.
pub(super) struct Parts {
    pub(super) me: NodeId,
    pub(super) core_id: CoreId,
    pub(super) cluster: u64,
    pub(super) boot: u64,
    /// The feature level that every node of the cluster supports.
    pub(super) level: u16,
    pub(super) now: Moment,
    /// When the core last handled anything other than snapshots: a frame, a request, a completion of the log.
    pub(super) foreground_at: Moment,
    pub(super) settings: CoreSettings,
    pub(super) counters: Counters,
    /// What keeps the state on this core from growing, and when to find out again.
    pub(super) shortage: Option<Shortage>,
    pub(super) next_shortage_check: Moment,
    pub(super) catch_up_memory: CatchUpMemory,

    pub(super) groups: Groups,
    pub(super) requests: Requests,
    pub(super) log: Log,
    pub(super) repairs: Repairs,
    pub(super) peers: Peers,
    pub(super) balancer: Balancer,
    pub(super) eligibility: Eligibility,
    pub(super) slowness: Slowness,
    pub(super) elections: Elections,
    pub(super) terms: Terms,
    pub(super) invitations: Invitations,
    pub(super) stops: Stops,
    pub(super) problems: StateProblems,

    /// Output of the current step, handled when it ends.
    pub(super) effects: StepEffects,
    /// Output of this turn's steps, handled by the snapshots at the end of the turn.
    pub(super) snapshot_orders: Vec<SnapshotOrder>,
}

/// The effects of the current step, other than writes and messages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StepEffects {
    /// The latest commit index that the step has reported.
    pub(super) commit: LogIndex,
    /// The commit index advanced.
    pub(super) committed: bool,
    /// Leadership was lost at this commit index. Entries that the step commits afterwards may have replaced this node's proposals.
    pub(super) leadership_lost_at: Option<LogIndex>,
    /// The leader that this node forwarded reads to was lost.
    pub(super) reads_lost: bool,
    /// A new configuration took effect.
    pub(super) members_changed: bool,
}

/// A request to start or stop sending a snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) enum SnapshotOrder {
    /// A peer needs a snapshot.
    Wanted { slot: u32, to: NodeId, route: Route, wanted: SnapshotWanted },
    /// The peer no longer needs one.
    Unneeded { slot: u32, to: NodeId },
    /// The member on this link cannot read entries that this node has already compacted.
    Missed { slot: u32, link: usize, at_least: logdrive_shard::LogIndex },
}

impl Parts {
    pub(super) fn new(
        now: Moment,
        options: &CoreOptions,
        settings: CoreSettings,
        groups: Groups,
        log: Log,
    ) -> Parts {
        let slots = options.groups.len();
        Parts {
            me: options.node,
            core_id: options.core,
            cluster: options.cluster,
            boot: options.boot,
            level: 1,
            now,
            foreground_at: now,
            counters: Counters::default(),
            shortage: None,
            next_shortage_check: now,
            catch_up_memory: CatchUpMemory::default(),
            groups,
            requests: Requests::new(slots, &settings),
            log,
            repairs: Repairs::new(),
            peers: Peers::new(options.node, options.core, &settings.shard),
            balancer: Balancer::new(&options.groups),
            eligibility: Eligibility::new(settings.shard.election_base),
            slowness: Slowness::new(now),
            elections: Elections::new(slots),
            terms: Terms::default(),
            invitations: Invitations::default(),
            stops: Stops::default(),
            problems: StateProblems::default(),
            effects: StepEffects::default(),
            snapshot_orders: Vec::new(),
            settings,
        }
    }

    /// Advances the core's time, which never goes back.
    #[inline]
    pub(super) fn advance_clock(&mut self, now: Moment) {
        self.now = self.now.max(now);
    }

    /// The address of a peer's replica of the group in `slot`. `remote` is the group's slot at the other end of `link`.
    #[inline]
    pub(super) fn address(&self, slot: u32, link: usize, remote: u32) -> Address {
        let hot = &self.groups[slot];
        let history = match hot.flags.has(SlotFlags::NUMBERED) {
            true => word(hot.creation_id, self.groups.replica(slot).number, self.peers[link].number(slot)),
            false => hot.creation_id,
        };
        Address { slot: remote, history }
    }

    /// Whether all leaders should move to any node that accepts them.
    pub(super) fn sheds_leaders(&self) -> bool {
        self.eligibility.sheds_leaders()
            || self.repairs.is_disk_failing()
            || self.problems.hung_sync.is_some()
            || self.slowness.verdict().is_some()
    }

    /// Whether the disk of the log or of the store hangs.
    pub(super) fn is_disk_hung(&self) -> bool {
        self.log.is_hung(self.now, self.settings.disk_stall) || self.problems.hung_sync.is_some()
    }

    /// Whether other members should campaign first, because this core's disk has stalled lately or it is slow.
    pub(super) fn is_unsteady(&self) -> bool {
        self.eligibility.is_unsteady(self.now) || self.slowness.verdict().is_some()
    }

    /// Sends the deferred messages that `durable` covers. Stops at the first local notice and returns it.
    pub(super) fn release(&mut self, durable: Ticket) -> Option<(u32, LocalNotice)> {
        while let Some(deferred) = self.log.pop_deferred(durable) {
            if let DeferredBody::LocalNotice(own) = deferred.body {
                return Some((deferred.slot, own));
            }
            let Some((link, remote)) = unpack_route(deferred.to) else { continue };
            let link = &mut self.peers[link];
            if link.connection() != deferred.connection || !link.has_room() {
                self.counters.dropped += 1;
                continue;
            }
            let to = Address { slot: remote, history: deferred.history };
            match deferred.body {
                DeferredBody::AppendReply(message) => link.frame().append_reply(to, &message),
                DeferredBody::HeartbeatReply(message) => link.frame().heartbeat_reply(to, &message),
                DeferredBody::VoteRequest(message) => link.frame().vote_request(to, &message),
                DeferredBody::VoteReply(message) => link.frame().vote_reply(to, &message),
                DeferredBody::TermReport(message) => link.frame().term_report(to, &message),
                DeferredBody::LocalNotice(_) => {}
            }
        }
        None
    }
}
