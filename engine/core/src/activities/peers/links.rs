//! Links going up and down, the rhythm of their pulses, and handing outgoing frames to the runtime.

use logdrive_shard::{Env, Group, NodeId, Route};

use super::demand::on_link_lost;
use super::pulses::{is_healthy, send_pulse, send_vitals};
use super::quiet_links::{finish_idle_frame, maybe_become_idle};
use crate::activities::dynamic::search::schedule_search;
use crate::activities::dynamic::sharing::share_dynamic_groups;
use crate::activities::lifecycle::announce::announce_replicas;
use crate::activities::lifecycle::hosting::recheck_leader;
use crate::activities::machine::clock_steps::on_peer_clock;
use crate::base::erased_machine::ErasedMachine;
use crate::host::Host;
use crate::ids::LinkId;
use crate::owners::groups::Groups;
use crate::owners::log::promise::Promises;
use crate::owners::machine::clocks::Clocks;
use crate::owners::peers::Peers;
use crate::owners::peers::link::{Link, LinkDemand};
use crate::parts::Parts;
use crate::sink::StepSink;
use crate::step::{end_step, update_route};
use crate::wire::{HelloGroup, PeerHello, Splice, VERSION_MAX, VERSION_MIN};

/// The handshake for a peer.
pub(crate) fn hello(parts: &Parts) -> PeerHello {
    let groups = (0..).zip(parts.groups.table().configured()).map(|(slot, &id)| HelloGroup {
        id,
        slot,
        history: parts.groups[slot].creation_id,
    });
    PeerHello { node: parts.me, core: parts.core_id, boot: parts.boot, groups: groups.collect() }
}

pub(crate) fn on_link_up(host: &mut Host, hello: &PeerHello) {
    let configured = host.parts.groups.table().configured().len();
    let is_new_boot = host.parts.peers.is_new_boot(hello);
    let link = host.parts.peers.find_or_add(hello, configured, &host.config, &host.parts.settings);
    let Some(link) = link else {
        return tracing::error!(
            peer = hello.node.0,
            "cannot connect: the cluster has more than 65,534 cores"
        );
    };
    end_connection(host, link);
    if is_new_boot {
        // The new process holds the lock on the node's directory, so the one that led has ended.
        step_followers_of(host, hello.node, |group, env| group.on_leader_ended(env));
    }
    schedule_search(&host.rafts, &host.config, &mut host.dynamic, &host.parts.groups, host.parts.now);
    let at = link.0 as usize;
    host.parts.peers.connect(at, hello.boot, host.parts.now.after(host.parts.peers.timing.interval()));
    send_pulse(&mut host.parts, &host.promises, &host.clocks, at);
    host.parts.balancer.on_node_connected(host.parts.now, hello.node);
    for group in &hello.groups {
        let Some(slot) = host.parts.groups.slot_of(group.id) else { continue };
        if host.parts.groups[slot].creation_id != group.history || slot as usize >= configured {
            host.parts.counters.ignored += 1;
            continue;
        }
        host.parts.peers[at].share(slot, group.slot);
        update_route(host, at, slot);
    }
    announce_replicas(&mut host.parts, at);
    let deferred = host.parts.peers.demand.on_link_up(hello.node, hello.core);
    share_dynamic_groups(&host.rafts, &host.parts.groups, &mut host.parts.peers, at, &deferred);
}

/// Sets the frame version that both ends agreed on.
pub(crate) fn set_link_version(
    rafts: &[Group],
    groups: &mut Groups,
    peers: &mut Peers,
    link: LinkId,
    version: u16,
) {
    assert!((VERSION_MIN..=VERSION_MAX).contains(&version), "version {version} was not negotiated");
    let link = &mut peers[link.0 as usize];
    link.set_version(version);
    if !link.announces_leaders() {
        // Until now the peer was assumed to announce its leaders.
        let slots = link.slots().to_vec();
        slots.into_iter().for_each(|slot| recheck_leader(rafts, groups, slot));
    }
}

pub(crate) fn on_link_down(host: &mut Host, link: LinkId) {
    if let Some(node) = end_connection(host, link)
        && host.parts.peers.release_if_disconnected(node)
    {
        step_followers_of(host, node, |group, env| group.on_leader_disconnected(env));
    }
}

/// Steps the groups that follow a leader on `node`.
fn step_followers_of(host: &mut Host, node: NodeId, input: impl Fn(&mut Group, &mut Env<'_, StepSink<'_>>)) {
    for slot in 0..host.rafts.len() as u32 {
        if host.rafts[slot as usize].leader() == node {
            host.step(slot, &input);
            end_step(host, slot);
        }
    }
}

/// Ends a link's connection, if it has one, and returns the peer.
fn end_connection(host: &mut Host, link: LinkId) -> Option<NodeId> {
    let at = link.0 as usize;
    if !host.parts.peers.get(at)?.is_up() {
        return None;
    }
    schedule_search(&host.rafts, &host.config, &mut host.dynamic, &host.parts.groups, host.parts.now);
    let (node, in_contact) = (host.parts.peers[at].node(), host.parts.peers[at].in_contact());
    let was_used = host.parts.peers[at].demand() != LinkDemand::Spare;
    let is_standing = !host.parts.peers[at].may_close();
    let slots = host.parts.peers.disconnect(at);
    if was_used {
        on_link_lost(&mut host.parts.peers, at, is_standing);
    }
    for slot in slots {
        if in_contact {
            host.step(slot, |group, env| group.on_contact(env, node, false));
            end_step(host, slot);
        }
        host.step(slot, |group, env| group.on_route(env, node, Route::NONE));
        end_step(host, slot);
        // After a power loss, the node may be back with the group on another core before this connection times out.
        if let Some(other) = host.parts.peers.link_to(slot, node) {
            let in_contact = host.parts.peers[other].in_contact();
            update_route(host, other, slot);
            host.step(slot, |group, env| group.on_contact(env, node, in_contact));
            end_step(host, slot);
        }
        recheck_leader(&host.rafts, &mut host.parts.groups, slot);
    }
    Some(node)
}

/// Processes this turn's pulses with a clock reading taken after they arrived: starts the promises, records the peers' clocks,
/// and answers where needed. Against the previous turn's reading, which may be old, the peers' clocks would seem to be ahead.
pub(crate) fn answer_pulses(host: &mut Host, machine: &ErasedMachine) {
    for at in 0..host.parts.peers.len() {
        let (reported, wants_answer) = host.parts.peers[at].begin_turn(host.parts.now);
        if reported > 0 {
            on_peer_clock(host, machine, at, reported);
        }
        if wants_answer {
            send_pulse(&mut host.parts, &host.promises, &host.clocks, at);
        }
    }
}

/// Finds out whether the peer core is in contact, and tells the groups when that changes.
pub(super) fn update_contact(host: &mut Host, at: usize) {
    let healthy = is_healthy(&host.parts.log, &host.parts.settings, host.parts.now);
    let Some(alive) = host.parts.peers[at].update_contact(host.parts.now, healthy) else { return };
    let node = host.parts.peers[at].node();
    if alive {
        host.parts.balancer.on_contact(host.parts.now, node);
    } else {
        let Parts { peers, now, core_id, .. } = &host.parts;
        peers[at].report_lost_contact(*now, *core_id, healthy, peers.lateness(*now));
    }
    let slots = host.parts.peers[at].take_slots();
    for &slot in &slots {
        host.step(slot, |group, env| group.on_contact(env, node, alive));
        end_step(host, slot);
    }
    host.parts.peers[at].restore_slots(slots);
}

/// Sends the periodic pulses, and updates the contact state of all links. Returns whether they were due.
pub(crate) fn pulse_when_due(host: &mut Host) -> bool {
    if host.parts.now < host.parts.peers.next_pulse() {
        return false;
    }
    let write_time = host.parts.slowness.delays().disk;
    host.parts.peers.begin_round(
        host.parts.now,
        (host.parts.me, &host.rafts),
        write_time,
        &mut host.raft_config,
    );
    host.config.election_base = host.raft_config.election_base.max(host.parts.settings.shard.election_base);
    host.promises.persist(&mut host.parts.log, host.parts.now);
    let is_stalled = !is_healthy(&host.parts.log, &host.parts.settings, host.parts.now);
    host.parts.eligibility.watch_disk(
        host.parts.now,
        host.parts.core_id,
        is_stalled,
        host.parts.settings.disk_stall,
    );
    let includes_quiet = host.parts.peers.poll_quiet_pulse(host.parts.now);
    for at in 0..host.parts.peers.len() {
        if host.parts.peers[at].is_up() {
            host.parts.peers[at].forget_reads();
            maybe_become_idle(&host.rafts, &host.parts.groups, &mut host.parts.peers, host.parts.now, at);
            if includes_quiet || !host.parts.peers[at].is_quiet() {
                send_pulse(&mut host.parts, &host.promises, &host.clocks, at);
                send_vitals(&mut host.parts, at);
            }
            update_contact(host, at);
        }
    }
    true
}

/// Resumes the groups that waited for a full link, for as long as it has room.
pub(crate) fn resume_drained(host: &mut Host) {
    for at in 0..host.parts.peers.len() {
        if !host.parts.peers[at].has_drained() {
            continue;
        }
        for _ in 0..host.parts.peers[at].begin_resuming() {
            let Some(slot) = host.parts.peers[at].pop_waiting() else { break };
            host.step(slot, |group, env| group.on_entries_loaded(env));
            end_step(host, slot);
        }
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
    promises: &Promises,
    clocks: &Clocks,
    link: LinkId,
    out: &mut Vec<u8>,
    splices: Option<&mut Vec<Splice>>,
) -> bool {
    let at = link.0 as usize;
    if !parts.peers.get(at).is_some_and(Link::has_frames) {
        return false;
    }
    if parts.peers[at].wants_pulse() {
        send_pulse(parts, promises, clocks, at);
    }
    if parts.peers[at].may_be_idle() {
        finish_idle_frame(parts, promises, clocks, at);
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
