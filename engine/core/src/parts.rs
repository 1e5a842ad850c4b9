//! The parts of a core that a step of a group and its effects can reach. They know nothing of the state machine.

use std::collections::BTreeMap;

use logdrive_shard::{Config as ShardConfig, LogIndex, Moment, NodeId, Random, Route, SnapshotWanted};
use logdrive_wal::Ticket;

use crate::api::{CoreSettings, Shortage};
use crate::base::catch_up_memory::CatchUpMemory;
use crate::base::counters::Counters;
use crate::base::options::CoreOptions;
use crate::base::slot::SlotFlags;
use crate::ids::CoreId;
use crate::owners::comparisons::Comparisons;
use crate::owners::dynamic::Dynamic;
use crate::owners::groups::Groups;
use crate::owners::leadership::balancer::Balancer;
use crate::owners::leadership::elections::Elections;
use crate::owners::leadership::eligibility::Eligibility;
use crate::owners::leadership::problems::StateProblems;
use crate::owners::leadership::slowness::Slowness;
use crate::owners::leadership::terms::Terms;
use crate::owners::lifecycle::invitations::Invitations;
use crate::owners::lifecycle::retirements::Retirements;
use crate::owners::log::Log;
use crate::owners::log::awaiting_durable::{DeferredBody, LocalNotice};
use crate::owners::log::promise::Promises;
use crate::owners::log::repair::Repairs;
use crate::owners::machine::clocks::Clocks;
use crate::owners::machine::stops::Stops;
use crate::owners::peers::{Peers, unpack_route};
use crate::owners::recovery::group::RecoveredGroup;
use crate::owners::rehoming::Rehoming;
use crate::owners::requests::Requests;
use crate::wire::Address;
use crate::wire::replicas::word;

/// The owners that take part in consensus, and the few values that all procedures share. They are in one struct so that a step's sink needs one pointer.
pub(crate) struct Parts {
    pub(crate) me: NodeId,
    pub(crate) core_id: CoreId,
    pub(crate) cluster: u64,
    pub(crate) boot: u64,
    /// The feature level that every node of the cluster supports.
    pub(crate) level: u16,
    pub(crate) refuses_feeds: bool,
    pub(crate) now: Moment,
    /// When the core last handled anything other than snapshots: a frame, a request, a completion of the log.
    pub(crate) foreground_at: Moment,
    pub(crate) settings: CoreSettings,
    /// The measure of the engine's own patience. Automatic timing may raise its election base, but never lowers it: disks and consumers
    /// are no faster on a fast network.
    pub(crate) config: ShardConfig,
    pub(crate) counters: Counters,
    /// What keeps the state on this core from growing, and when to find out again.
    pub(crate) shortage: Option<Shortage>,
    pub(crate) next_shortage_check: Moment,
    pub(crate) catch_up_memory: CatchUpMemory,

    pub(crate) groups: Groups,
    pub(crate) requests: Requests,
    pub(crate) log: Log,
    pub(crate) repairs: Repairs,
    pub(crate) peers: Peers,
    pub(crate) balancer: Balancer,
    pub(crate) eligibility: Eligibility,
    pub(crate) slowness: Slowness,
    pub(crate) elections: Elections,
    pub(crate) terms: Terms,
    pub(crate) invitations: Invitations,
    pub(crate) stops: Stops,
    pub(crate) problems: StateProblems,
    pub(crate) promises: Promises,
    pub(crate) retirements: Retirements,
    /// By slot: the untouched logs whose state was missing at the start, each with the settings of its earlier promises.
    pub(crate) stateless_logs: BTreeMap<u32, (RecoveredGroup, logdrive_shard::Config)>,
    pub(crate) dynamic: Dynamic,
    pub(crate) rehoming: Rehoming,
    pub(crate) clocks: Clocks,
    pub(crate) comparisons: Comparisons,

    /// Output of the current step, handled when it ends.
    pub(crate) effects: StepEffects,
    /// Output of this turn's steps, handled by the snapshots at the end of the turn.
    pub(crate) snapshot_orders: Vec<SnapshotOrder>,
}

/// The effects of the current step, other than writes and messages.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StepEffects {
    /// The latest commit index that the step has reported.
    pub(crate) commit: LogIndex,
    /// The commit index advanced.
    pub(crate) committed: bool,
    /// Leadership was lost at this commit index. Entries that the step commits afterwards may have replaced this node's proposals.
    pub(crate) leadership_lost_at: Option<LogIndex>,
    /// The leader that this node forwarded reads to was lost.
    pub(crate) reads_lost: bool,
    /// A new configuration took effect.
    pub(crate) members_changed: bool,
}

/// A request to start or stop sending a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SnapshotOrder {
    /// A peer needs a snapshot.
    Wanted { slot: u32, to: NodeId, route: Route, wanted: SnapshotWanted },
    /// The peer no longer needs one.
    Unneeded { slot: u32, to: NodeId },
    /// The member on this link cannot read entries that this node has already compacted.
    Missed { slot: u32, link: usize, at_least: logdrive_shard::LogIndex },
}

impl Parts {
    pub(crate) fn new(
        now: Moment,
        options: &CoreOptions,
        settings: CoreSettings,
        groups: Groups,
        log: Log,
        promises: Promises,
        dynamic: Dynamic,
    ) -> Parts {
        let slots = options.groups.len();
        Parts {
            me: options.node,
            core_id: options.core,
            cluster: options.cluster,
            boot: options.boot,
            level: 1,
            refuses_feeds: false,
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
            promises,
            retirements: Retirements::default(),
            stateless_logs: BTreeMap::new(),
            dynamic,
            rehoming: Rehoming::default(),
            clocks: Clocks::default(),
            comparisons: Comparisons::new(Random::new(options.seed ^ options.boot).next_u64()),
            config: settings.shard.clone(),
            effects: StepEffects::default(),
            snapshot_orders: Vec::new(),
            settings,
        }
    }

    /// Advances the core's time, which never goes back.
    #[inline]
    pub(crate) fn advance_clock(&mut self, now: Moment) {
        self.now = self.now.max(now);
        self.requests.tracer().now = self.now;
    }

    /// The address of a peer's replica of the group in `slot`. `remote` is the group's slot at the other end of `link`.
    #[inline]
    pub(crate) fn address(&self, slot: u32, link: usize, remote: u32) -> Address {
        let hot = &self.groups[slot];
        let history = match hot.flags.has(SlotFlags::NUMBERED) {
            true => word(hot.creation_id, self.groups.replica(slot).number, self.peers[link].number(slot)),
            false => hot.creation_id,
        };
        Address { slot: remote, history }
    }

    /// Whether this node's replica of a group differs from the others, so that it must neither lead nor serve.
    #[inline]
    pub(crate) fn is_quarantined(&self, slot: u32) -> bool {
        self.problems.is_quarantined(slot, self.me)
    }

    /// Whether all leaders should move to any node that accepts them.
    pub(crate) fn sheds_leaders(&self) -> bool {
        self.eligibility.sheds_leaders()
            || self.repairs.is_disk_failing()
            || self.problems.has_hung_disk()
            || self.slowness.verdict().is_some()
    }

    /// Whether the disk of the log, the store or the snapshots hangs.
    pub(crate) fn is_disk_hung(&self) -> bool {
        self.log.is_hung(self.now, self.settings.disk_stall) || self.problems.has_hung_disk()
    }

    /// Whether other members should campaign first, because this core's disk has stalled lately or it is slow.
    pub(crate) fn is_unsteady(&self) -> bool {
        self.eligibility.is_unsteady(self.now) || self.slowness.verdict().is_some()
    }

    /// Sends the deferred messages that `durable` covers. Stops at the first local notice and returns it.
    pub(crate) fn release(&mut self, durable: Ticket) -> Option<(u32, LocalNotice)> {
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
