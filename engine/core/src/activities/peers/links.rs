//! Links going up and down, the rhythm of their pulses, and handing outgoing frames to the runtime.

use logdrive_shard::{Env, Group, NodeId, Route};

use crate::activities::dynamic::search::schedule_search;
use crate::activities::proposals::clock_steps::on_peer_clock;
use crate::api::is_system_group;
use crate::base::erased_machine::ErasedMachine;
use crate::consensus::announce::announce_replicas;
use crate::consensus::demand::on_link_lost;
use crate::consensus::hosting::recheck_leader;
use crate::consensus::pulses::{is_healthy, send_pulse, send_vitals};
use crate::consensus::quiet_links::{finish_idle_frame, maybe_become_idle};
use crate::consensus::sharing::share_dynamic_groups;
use crate::consensus::step::{end_step, update_route};
use crate::ids::LinkId;
use crate::owners::peers::Peers;
use crate::owners::peers::link::{Link, LinkDemand};
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::sink::StepSink;
use crate::wire::{HelloGroup, PeerHello, Splice, VERSION_MAX, VERSION_MIN};

/// With each pulse, this many of the groups that wait for a shut window try its reserve. Those with much to send go to the back again.
const RESERVE_OFFERS_MAX: usize = 64;

/// The handshake for a peer.
pub(crate) fn hello(parts: &Parts) -> PeerHello {
    let groups = (0..).zip(parts.groups.table().configured()).map(|(slot, &id)| HelloGroup {
        id,
        slot,
        history: parts.groups[slot].creation_id,
    });
    PeerHello { node: parts.me, core: parts.core_id, boot: parts.boot, groups: groups.collect() }
}

pub(crate) fn on_link_up(parts: &mut Parts, rafts: &mut Rafts, hello: &PeerHello) {
    let configured = parts.groups.table().configured().len();
    let is_new_boot = parts.peers.is_new_boot(hello);
    let link = parts.peers.find_or_add(hello, configured, &parts.config, &parts.settings);
    let Some(link) = link else {
        return tracing::error!(
            peer = hello.node.0,
            "cannot connect: the cluster has more than 65,534 cores"
        );
    };
    end_connection(parts, rafts, link);
    if is_new_boot {
        // The new process holds the lock on the node's directory, so the one that led has ended.
        step_followers_of(parts, rafts, hello.node, |group, env| group.on_leader_ended(env));
    }
    schedule_search(parts, rafts);
    let at = link.0 as usize;
    parts.peers.connect(at, hello.boot, parts.now.after(parts.peers.timing.interval()));
    send_pulse(parts, at);
    parts.balancer.on_node_connected(parts.now, hello.node);
    for group in &hello.groups {
        let Some(slot) = parts.groups.slot_of(group.id) else { continue };
        if parts.groups[slot].creation_id != group.history || slot as usize >= configured {
            parts.counters.ignored += 1;
            continue;
        }
        parts.peers[at].share(slot, group.slot);
        update_route(parts, rafts, at, slot);
    }
    announce_replicas(parts, at);
    let deferred = parts.peers.demand.on_link_up(hello.node, hello.core);
    share_dynamic_groups(parts, rafts, at, &deferred);
}

/// Sets the frame version that both ends agreed on.
pub(crate) fn set_link_version(parts: &mut Parts, rafts: &[Group], link: LinkId, version: u16) {
    assert!((VERSION_MIN..=VERSION_MAX).contains(&version), "version {version} was not negotiated");
    let link = &mut parts.peers[link.0 as usize];
    link.set_version(version);
    if !link.announces_leaders() {
        // Until now the peer was assumed to announce its leaders.
        let slots = link.slots().to_vec();
        slots.into_iter().for_each(|slot| recheck_leader(rafts, &mut parts.groups, slot));
    }
}

pub(crate) fn on_link_down(parts: &mut Parts, rafts: &mut Rafts, link: LinkId) {
    if let Some(node) = end_connection(parts, rafts, link)
        && parts.peers.release_if_disconnected(node)
    {
        step_followers_of(parts, rafts, node, |group, env| group.on_leader_disconnected(env));
    }
}

/// Steps the groups that follow a leader on `node`.
fn step_followers_of(
    parts: &mut Parts,
    rafts: &mut Rafts,
    node: NodeId,
    input: impl Fn(&mut Group, &mut Env<'_, StepSink<'_>>),
) {
    for slot in 0..rafts.len() as u32 {
        if rafts[slot as usize].leader() == node {
            rafts.step(parts, slot, &input);
            end_step(parts, rafts, slot);
        }
    }
}

/// Ends a link's connection, if it has one, and returns the peer.
fn end_connection(parts: &mut Parts, rafts: &mut Rafts, link: LinkId) -> Option<NodeId> {
    let at = link.0 as usize;
    if !parts.peers.get(at)?.is_up() {
        return None;
    }
    schedule_search(parts, rafts);
    let (node, in_contact) = (parts.peers[at].node(), parts.peers[at].in_contact());
    let was_used = parts.peers[at].demand() != LinkDemand::Spare;
    let is_standing = !parts.peers[at].may_close();
    let slots = parts.peers.disconnect(at);
    if was_used {
        on_link_lost(&mut parts.peers, at, is_standing);
    }
    for slot in slots {
        if in_contact {
            rafts.step(parts, slot, |group, env| group.on_contact(env, node, false));
            end_step(parts, rafts, slot);
        }
        rafts.step(parts, slot, |group, env| group.on_route(env, node, Route::NONE));
        end_step(parts, rafts, slot);
        // After a power loss, the node may be back with the group on another core before this connection times out.
        if let Some(other) = parts.peers.link_to(slot, node) {
            let in_contact = parts.peers[other].in_contact();
            update_route(parts, rafts, other, slot);
            rafts.step(parts, slot, |group, env| group.on_contact(env, node, in_contact));
            end_step(parts, rafts, slot);
        }
        recheck_leader(rafts, &mut parts.groups, slot);
    }
    Some(node)
}

/// Processes this turn's pulses with a clock reading taken after they arrived: starts the promises, records the peers' clocks,
/// and answers where needed. Against the previous turn's reading, which may be old, the peers' clocks would seem to be ahead.
pub(crate) fn answer_pulses(parts: &mut Parts, rafts: &mut Rafts, machine: &ErasedMachine) {
    for at in 0..parts.peers.len() {
        let (reported, wants_answer) = parts.peers[at].begin_turn(parts.now);
        if reported > 0 {
            on_peer_clock(parts, rafts, machine, at, reported);
        }
        if wants_answer {
            send_pulse(parts, at);
        }
    }
}

/// Finds out whether the peer core is in contact, and tells the groups when that changes.
pub(super) fn update_contact(parts: &mut Parts, rafts: &mut Rafts, at: usize) {
    let healthy = is_healthy(parts);
    let Some(alive) = parts.peers[at].update_contact(parts.now, healthy) else { return };
    let node = parts.peers[at].node();
    if alive {
        parts.balancer.on_contact(parts.now, node);
    } else {
        let Parts { peers, now, core_id, .. } = &*parts;
        peers[at].report_lost_contact(*now, *core_id, healthy, peers.lateness(*now));
    }
    let slots = parts.peers[at].take_slots();
    for &slot in &slots {
        rafts.step(parts, slot, |group, env| group.on_contact(env, node, alive));
        end_step(parts, rafts, slot);
    }
    parts.peers[at].restore_slots(slots);
}

/// Sends the periodic pulses, and updates the contact state of all links. Returns whether they were due.
pub(crate) fn pulse_when_due(parts: &mut Parts, rafts: &mut Rafts) -> bool {
    if parts.now < parts.peers.next_pulse() {
        return false;
    }
    let write_time = parts.slowness.delays().disk;
    let is_system = |slot| is_system_group(parts.groups.id(slot));
    parts.peers.begin_round(
        parts.now,
        (parts.me, &rafts.groups),
        is_system,
        write_time,
        &mut rafts.step_config,
    );
    parts.config.election_base = rafts.step_config.election_base.max(parts.settings.shard.election_base);
    rafts.follow_remote_links(parts);
    parts.promises.persist(&mut parts.log, parts.now);
    let is_stalled = !is_healthy(parts);
    parts.eligibility.watch_disk(parts.now, parts.core_id, is_stalled, parts.settings.disk_stall);
    let includes_quiet = parts.peers.poll_quiet_pulse(parts.now);
    for at in 0..parts.peers.len() {
        if parts.peers[at].is_up() {
            parts.peers[at].forget_reads();
            maybe_become_idle(parts, rafts, at);
            if includes_quiet || !parts.peers[at].is_quiet() {
                send_pulse(parts, at);
                send_vitals(parts, at);
            }
            update_contact(parts, rafts, at);
            if parts.peers[at].has_only_reserve() {
                resume_waiting(parts, rafts, at, RESERVE_OFFERS_MAX);
            }
        }
    }
    true
}

/// Resumes the groups that waited for a full link, for as long as it has room.
pub(crate) fn resume_drained(parts: &mut Parts, rafts: &mut Rafts) {
    for at in 0..parts.peers.len() {
        if parts.peers[at].has_drained() {
            resume_waiting(parts, rafts, at, usize::MAX);
        }
    }
}

fn resume_waiting(parts: &mut Parts, rafts: &mut Rafts, at: usize, groups_max: usize) {
    for _ in 0..parts.peers[at].begin_resuming().min(groups_max) {
        let Some(slot) = parts.peers[at].pop_waiting() else { break };
        rafts.step(parts, slot, |group, env| group.on_entries_loaded(env));
        end_step(parts, rafts, slot);
        parts.peers[at].on_resumed(slot);
    }
}

/// Whether [`resume_drained`] has something to do.
#[inline]
pub(crate) fn any_drained(peers: &Peers) -> bool {
    peers.iter().any(Link::has_drained)
}

/// Appends the next frame for a link to `out`. Large payloads go to `splices`, if given.
pub(crate) fn take_frames(
    parts: &mut Parts,
    link: LinkId,
    out: &mut Vec<u8>,
    splices: Option<&mut Vec<Splice>>,
) -> bool {
    let at = link.0 as usize;
    if !parts.peers.get(at).is_some_and(Link::has_frames) {
        return false;
    }
    if parts.peers[at].wants_pulse() {
        send_pulse(parts, at);
    }
    if parts.peers[at].may_be_idle() {
        finish_idle_frame(parts, at);
    }
    parts.peers[at].finish(out, splices);
    parts.counters.frames_out += 1;
    true
}

/// Links that have frames to send, added to `links`.
#[inline]
pub(crate) fn links_with_frames(peers: &Peers, links: &mut Vec<LinkId>) {
    for (at, link) in peers.iter().enumerate() {
        if link.has_frames() {
            links.push(LinkId(at as u16));
        }
    }
}
