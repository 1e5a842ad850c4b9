//! Moves frames between cores and the network, and shows them to the checks.

use logdrive::core::Event as CoreEvent;
use logdrive::wire::{VERSION_MAX, frame_len};

use super::state::World;
use super::stop::maybe_crash_at;
use crate::check::{CheckResult, Violation, ensure};
use crate::cluster::connection::{Packet, parse_own_frame};
use crate::cluster::node::CoreAt;
use crate::cluster::tracing::trace_frame;
use crate::counts::Tally;
use crate::plan::fault::TurnPoint;
use crate::workload::commands::set_level;

/// Sends the frames of all links. Returns true if the node crashed partway.
pub(super) fn send_frames(world: &mut World, at: CoreAt) -> Result<bool, Box<Violation>> {
    let mut links = Vec::new();
    let Some(live) = &mut world.cluster.cores[at.0].live else { return Ok(true) };
    live.core.links_with_frames(&mut links);
    if links.is_empty() {
        return Ok(false);
    }
    let node = world.cluster.cores[at.0].node;
    let mut frames = std::mem::take(&mut world.scratch.frames);
    for (sent, link) in links.into_iter().enumerate() {
        if maybe_crash_at(world, node, TurnPoint::AfterFrames(sent as u8))? {
            return Ok(true);
        }
        let Some(live) = &mut world.cluster.cores[at.0].live else { return Ok(true) };
        let connection = live.connections[usize::from(link.0)];
        let ends = world.network.connections()[connection].ends;
        let to = usize::from(ends[0] == at);
        let state = &world.network.connections()[connection];
        if state.is_open && state.is_socket_full(to, world.setup.shape.socket_bytes) {
            world.reached.tally("sockets full");
            continue;
        }
        frames.clear();
        while live.core.take_frames(link, &mut frames) {}
        let mut rest = &frames[..];
        while !rest.is_empty() {
            let len = frame_len(rest, VERSION_MAX)
                .map_err(|error| Violation::new("frames have a length", error.to_string()))?;
            let (frame, later) = rest.split_at(len);
            rest = later;
            let view = parse_own_frame(frame)?;
            trace_frame(world.timeline.now(), &world.cluster, &mut world.trace, at, ends[to], &view);
            world.notify(|observer, world| observer.frame_left(world, at, ends[to], &view))?;
            if world.network.connections()[connection].is_open {
                let has_verdicts = view.vote_replies().any(|(_, vote)| !vote.granted)
                    || view.snapshot_answers().next().is_some();
                world.links().send_frame(connection, to, frame, has_verdicts);
                world.links().maybe_repeat_parts(connection, to, frame, &view);
            }
        }
    }
    world.scratch.frames = frames;
    Ok(false)
}

/// Delivers the packets that have arrived at one side of a connection.
pub(crate) fn arrive(world: &mut World, connection: usize, generation: u32, to: usize) -> CheckResult {
    if !world.network.can_deliver(world.timeline.now(), &world.cluster, connection, generation, to) {
        return Ok(());
    }
    let pause_max = world.setup.shape.election_base() / 5;
    if world.network.is_unread(&mut world.timeline, &world.cluster, (connection, to), pause_max)? {
        return Ok(());
    }
    let state = &world.network.connections()[connection];
    let was_full = state.is_socket_full(to, world.setup.shape.socket_bytes);
    let core = state.ends[to];
    while let Some(packet) = world.network.take_due(world.timeline.now(), connection, to) {
        match packet {
            Packet::Groups(bytes) => {
                world.network.link_up(world.timeline.now(), &mut world.cluster, connection, to, &bytes)?
            }
            Packet::Frame { bytes, damaged, .. } => take_frame(world, connection, to, core, bytes, damaged)?,
        }
    }
    let state = &world.network.connections()[connection];
    if was_full && state.is_open && !state.is_socket_full(to, world.setup.shape.socket_bytes) {
        let sender = state.ends[1 - to];
        if world.cluster.cores[sender.0].live.is_some() {
            world.cluster.wake(world.timeline.now(), sender);
        }
    }
    Ok(())
}

/// Tells a node of the cluster's feature level.
pub(crate) fn upgrade(world: &mut World, node: usize, level: u16) {
    let path = match world.cluster.nodes[node].level {
        known if known >= level => return,
        1 => "upgrades from level 1",
        5 => "upgrades from level 5",
        6 => "upgrades from level 6",
        7 => "upgrades from level 7",
        _ => "upgrades from other levels",
    };
    let is_changing = world.cores_of(node).any(|at| world.operators.has_open_change(at));
    world.reached.tally_by("upgrades during a membership change", is_changing.into());
    world.reached.tally(path);
    world.reached.tally("levels risen while a cluster runs");
    set_level(world.timeline.now(), &mut world.cluster, &mut world.operators, node, level);
}

fn take_frame(
    world: &mut World,
    connection: usize,
    to: usize,
    core: CoreAt,
    bytes: Vec<u8>,
    damaged: bool,
) -> CheckResult {
    let Some(link) = world.network.connections()[connection].links[to] else {
        return Err(Violation::new("the handshake comes first", "a frame arrived before it"));
    };
    let from = world.network.connections()[connection].ends[1 - to];
    // Gossip travels ahead of anything that needs a higher level.
    upgrade(world, world.node_of(core), world.cluster.nodes[world.node_of(from)].level);
    if !damaged {
        world.notify(|observer, world| observer.frame_comes(world, from, core, &bytes))?;
    }
    let taken = world.cluster.input(world.timeline.now(), core, CoreEvent::Frame { link, bytes: &bytes });
    if !taken {
        // A peer that sends garbage loses its connection.
        ensure(damaged, "an intact frame is accepted", || "it was refused".to_owned())?;
        world.reached.tally("damaged frames refused");
        world.network.reset(&mut world.timeline, connection, [0, 0]);
        return Ok(());
    }
    ensure(!damaged, "a damaged frame is refused", || "it was accepted".to_owned())?;
    world.notify(|observer, world| observer.frame_taken(world, from, core, &bytes))?;
    world.network.recycle(bytes);
    world.network.remember_end(&mut world.cluster, core, connection, to, link);
    Ok(())
}
