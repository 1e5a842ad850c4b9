//! What a core reports to monitoring: [`Core::metrics`] costs nothing per group, and a [`Survey`] visits the groups a slice at a time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use logdrive_shard::{Group, GroupId, Moment, NodeId};
use logdrive_wal::{Disk, Histogram};

use super::holds::{HoldStatus, holds_of};
use super::status::{
    count_roles, group_summary, health_without_groups, is_damaged, is_system, status_without_roles,
};
use super::types::{CoreHealth, CoreStatus, GroupSummary};
use crate::activities::proposals::clock_steps::count_groups_ahead;
use crate::api::StateMachine;
use crate::consensus::demand::is_unneeded;
use crate::consensus::pulses::heard_nodes;
use crate::ids::LinkId;
use crate::owners::leadership::elections::ElectionCounts;
use crate::owners::peers::round_trips::RoundTrip;
use crate::parts::Parts;
use crate::state::Core;

/// Groups that one call of [`Core::continue_survey`] visits.
const SURVEY_SLICE: usize = 256;
/// A voter that receives entries is behind if more committed ones than this are not even on their way.
const UNSENT_ENTRIES_MAX: u64 = 100;

/// Measurements of a core.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct CoreMetrics {
    /// Elections since the core opened.
    pub elections: ElectionCounts,
    /// Votes and pre-votes that this core refused.
    pub refused_votes: Vec<RefusedVotes>,
    /// Every link that was up at some time.
    pub links: Vec<LinkMetrics>,
    /// Latencies of the log's durable writes.
    pub durable_writes: Histogram,
    /// The age of the oldest write in flight; zero without one.
    pub oldest_write: Duration,
    /// What keeps the state on this core from growing.
    pub shortage: Option<crate::api::Shortage>,
    /// Damaged places found in the log and in snapshot files since the core opened, whether or not they are repaired.
    pub damage_found: u64,
    /// Damaged places that the log had when it opened, if no group needed what was there. They stay until their segment is recycled.
    pub harmless_damage: u64,
    /// For how long writes were slowed since the core opened, because snapshots, syncs of the store or reclaim freed the log too slowly.
    pub throttled: Duration,
}

/// The votes refused to one candidate for one reason.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RefusedVotes {
    /// The node that asked.
    pub candidate: NodeId,
    /// One of [`VOTE_REFUSALS`](crate::VOTE_REFUSALS).
    pub reason: &'static str,
    /// Refusals since the core opened.
    pub count: u64,
    /// The group of the latest.
    pub group: GroupId,
    /// The time since the latest.
    pub age: Duration,
}

/// Measurements of a link to a core of another node.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct LinkMetrics {
    /// The link.
    pub link: LinkId,
    /// The other node.
    pub node: NodeId,
    /// Both ends hear each other in time, and both disks write. Also true of a link that is closed because nothing needs it.
    pub in_contact: bool,
    /// How often contact ended, with or without the connection.
    pub contact_losses: u64,
    /// `None` until a few pulses were echoed.
    pub round_trip: Option<RoundTrip>,
    /// How far the other node's system clock is ahead; negative if it is behind.
    pub clock_offset_ms: Option<i64>,
    /// TCP data segments sent on the present connection. The runtime fills this in.
    pub segments_sent: u64,
    /// The retransmissions among them.
    pub segments_retransmitted: u64,
}

/// A pass over all groups of a core. Turns may happen between its slices, so it is not the state of one instant.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    /// As `Core::status`.
    pub status: CoreStatus,
    /// As `Core::health`.
    pub health: CoreHealth,
    /// The groups that this node is a member of.
    pub groups: Vec<GroupSummary>,
    /// The size of each one's state, in the same order.
    pub state_bytes: Vec<u64>,
    /// How many of them have each set of voters.
    pub voter_sets: BTreeMap<Vec<NodeId>, u32>,
    /// The same for the groups led here. A leader's configuration is current, while another member's may be old.
    pub led_voter_sets: BTreeMap<Vec<NodeId>, u32>,
    /// By peer in contact: the groups led here in which it is a voter that waits for a snapshot.
    pub peers_catching_up: BTreeMap<NodeId, u32>,
    /// By peer: committed entries of the groups led here that it has not confirmed.
    pub peer_lags: BTreeMap<NodeId, u64>,
    /// By peer: for how long one of its copies of the groups led here has not confirmed a committed entry. That counts from the loss of
    /// contact, or else from the first survey that has found it behind.
    pub copy_lags: BTreeMap<NodeId, Duration>,
    /// The groups led here, system groups included, by what they depend on: their number, and one of them.
    pub quorums: BTreeMap<Quorum, (u32, GroupId)>,
    /// The system groups with unrepaired damage, which `status` leaves out.
    pub system_groups_damaged: u32,
    /// The groups that apply their logs and write a snapshot after a restore or a recovery. They have no leader until then.
    pub refounding: u32,
    /// The holds of feeds, by group.
    pub holds: Vec<HoldStatus>,
    next_slot: usize,
}

/// The voters of a group, as its leader sees them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Quorum {
    /// A commit needs a majority of these.
    pub voters: Vec<NodeId>,
    /// In a joint configuration, it needs a majority of these too.
    pub outgoing: Vec<NodeId>,
    /// The voters of either kind that are out of contact, or must catch up before they can confirm a new entry.
    pub behind: Vec<NodeId>,
    /// It is a system group, such as the catalog.
    pub is_system: bool,
}

impl Quorum {
    fn of(leader: &Group, is_system: bool) -> Quorum {
        let membership = leader.membership();
        let peers = leader.peer_lags().map(|(peer, _)| peer);
        Quorum {
            voters: membership.voters().to_vec(),
            outgoing: membership.outgoing().to_vec(),
            behind: peers.filter(|peer| membership.is_voter(*peer) && !keeps_up(leader, *peer)).collect(),
            is_system,
        }
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Elections, links and the disk. The cost depends only on the number of links.
    #[inline(never)]
    pub fn metrics(&self, now: Moment) -> CoreMetrics {
        let refused_votes =
            self.inner.parts.elections.refusals().map(|(&(candidate, reason), refused)| RefusedVotes {
                candidate,
                reason,
                count: refused.count,
                group: self.inner.parts.groups.id(refused.last_slot),
                age: now.since(refused.last_at),
            });
        let ours = (self.inner.parts.core_id, self.inner.parts.dynamic.cores());
        let links = (0..).zip(self.inner.parts.peers.iter()).map(|(at, link)| {
            let is_unneeded = is_unneeded(&self.inner.parts.groups, &self.inner.parts.peers, ours, link);
            let round_trip = link.round_trip().filter(|_| !is_unneeded);
            // The time in a pulse is half a round trip old when it arrives.
            let offset = self.inner.parts.clocks.offset_ms(link.node()).zip(round_trip);
            LinkMetrics {
                link: LinkId(at),
                node: link.node(),
                in_contact: link.in_contact() || link.is_parked() || is_unneeded,
                contact_losses: link.contact_losses(),
                round_trip,
                clock_offset_ms: offset
                    .map(|(offset, trip)| offset.saturating_add(trip.min.as_millis() as i64 / 2)),
                segments_sent: 0,
                segments_retransmitted: 0,
            }
        });
        let wal = self.inner.parts.log.wal();
        let at_start = wal.recovered().damage.len() as u64;
        let harmless_damage = if self.inner.parts.repairs.has_started_with_losses { 0 } else { at_start };
        let in_log = at_start - harmless_damage + wal.damaged_entries() + wal.stats().scrub_mended;
        CoreMetrics {
            damage_found: in_log + self.inner.snapshots.damaged_files(),
            // What the scrubber finds may hold no live entry.
            harmless_damage: harmless_damage.max(if in_log == 0 { wal.stats().scrub_damage } else { 0 }),
            throttled: self.inner.parts.log.throttled_time(),
            elections: self.inner.parts.elections.counts(),
            refused_votes: refused_votes.collect(),
            links: links.collect(),
            shortage: self.inner.parts.shortage,
            durable_writes: *self.inner.parts.log.wal().write_latency(),
            oldest_write: (self.inner.parts.problems.hung_sync.into_iter())
                .chain(self.inner.parts.problems.hung_snapshots)
                .chain(wal.oldest_write_nanos().map(Moment))
                .min()
                .map_or(Duration::ZERO, |at| now.since(at)),
        }
    }

    /// Begins a pass over the groups; [`Core::continue_survey`] makes it.
    pub fn begin_survey(&self) -> Survey {
        let groups = Vec::with_capacity(self.inner.rafts.len());
        Survey {
            status: status_without_roles(&self.inner),
            health: health_without_groups(&self.inner.parts, &self.inner.rafts, &self.inner.snapshots),
            groups,
            ..Survey::default()
        }
    }

    /// Visits the next few groups. Returns whether any are left.
    #[inline(never)]
    pub fn continue_survey(&self, survey: &mut Survey) -> bool {
        let slots = survey.next_slot..(survey.next_slot + SURVEY_SLICE).min(self.inner.rafts.len());
        survey.next_slot = slots.end;
        count_roles(&self.inner.parts, &self.inner.rafts, slots.clone(), &mut survey.status);
        count_groups_ahead(
            &self.inner.parts,
            &self.inner.rafts,
            &self.inner.machine,
            slots.clone(),
            &mut survey.health.clock,
        );
        time_copies(&self.inner.parts, &self.inner.rafts, slots.clone(), &mut survey.copy_lags);
        let heard = heard_nodes(&self.inner.parts);
        for at in slots.filter(|&at| self.inner.rafts[at].is_member()) {
            let (raft, is_system) = (&self.inner.rafts[at], is_system(&self.inner.parts.groups, at));
            survey.refounding += u32::from(raft.is_being_refounded());
            if raft.is_leader() {
                let id = self.inner.parts.groups.id(at as u32);
                survey.quorums.entry(Quorum::of(raft, is_system)).or_insert((0, id)).0 += 1;
            }
            if is_system {
                survey.system_groups_damaged += u32::from(is_damaged(&self.inner.parts, raft, at as u32));
                continue;
            }
            survey.groups.push(group_summary(&self.inner.rafts, &self.inner.parts.groups, at, &heard));
            survey.state_bytes.push(self.inner.machine.state_bytes(at as u32));
            survey.holds.extend(holds_of(&self.inner, at as u32));
            let voters = raft.membership().voters();
            for (peer, lag) in raft.peer_lags() {
                *survey.peer_lags.entry(peer).or_default() += raft.entries_in_lag(lag);
                if heard.contains(&peer) && voters.contains(&peer) && awaits_snapshot(raft, peer, lag) {
                    *survey.peers_catching_up.entry(peer).or_default() += 1;
                }
            }
            count_voters(&mut survey.voter_sets, voters);
            if raft.is_leader() {
                count_voters(&mut survey.led_voter_sets, voters);
            }
        }
        survey.next_slot < self.inner.rafts.len()
    }
}

/// A copy keeps its mark until it has that entry, so one that follows closely never has an old one.
fn time_copies(parts: &Parts, rafts: &[Group], slots: Range<usize>, lags: &mut BTreeMap<NodeId, Duration>) {
    let mut marks = parts.dynamic.copy_marks.borrow_mut();
    let keys = (slots.start as u32, NodeId::NONE)..(slots.end as u32, NodeId::NONE);
    let before = BTreeMap::from_iter(marks.extract_if(keys, |_, _| true));
    for at in slots.filter(|at| rafts[*at].is_leader() && rafts[*at].other_voters().is_none()) {
        let (raft, commit) = (&rafts[at], rafts[at].commit());
        let is_copy = |peer: &NodeId| raft.membership().learning_copies().any(|copy| copy == *peer);
        for (peer, lag) in raft.peer_lags().filter(|(peer, _)| is_copy(peer)) {
            let kept = before.get(&(at as u32, peer)).filter(|(index, _)| commit.0 - lag < index.0);
            let lost_at = || {
                parts.peers.iter().filter(|link| link.node() == peer).filter_map(|link| link.lost_at()).max()
            };
            let mark =
                kept.copied().unwrap_or_else(|| (commit, lost_at().filter(|_| lag > 0).unwrap_or(parts.now)));
            marks.extend((lag > 0).then_some(((at as u32, peer), mark)));
            let longest = lags.entry(peer).or_default();
            *longest = parts.now.since(mark.1).max(*longest);
        }
    }
}

fn count_voters(sets: &mut BTreeMap<Vec<NodeId>, u32>, voters: &[NodeId]) {
    match sets.get_mut(voters) {
        Some(groups) => *groups += 1,
        None => _ = sets.insert(voters.to_vec(), 1),
    }
}

/// A report allocates, so it is made only for a peer that has not confirmed the start of the leader's log.
fn awaits_snapshot(leader: &Group, peer: NodeId, lag: u64) -> bool {
    leader.commit().0 - lag + 1 < leader.first_index().0
        && leader.report().peers.iter().any(|it| it.node == peer && it.state == "snapshot")
}

/// Under load a healthy follower always has entries in flight, so those do not count.
fn keeps_up(leader: &Group, peer: NodeId) -> bool {
    leader.peer_caught_up(peer)
        || leader.report().peers.iter().any(|it| {
            let unsent = leader.commit().0.saturating_sub(it.next.0);
            it.node == peer && it.alive && it.state == "replicate" && unsent < UNSENT_ENTRIES_MAX
        })
}
