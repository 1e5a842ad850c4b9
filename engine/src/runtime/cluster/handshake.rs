//! The steps of a handshake that both ends take: greeting a peer, and admitting or refusing it.

use std::io;
use std::sync::atomic::Ordering;

use logdrive_shard::NodeId;

use super::{gossip, history};
use crate::ids::{CoreId, PeerAddress};
use crate::node::{LEVEL_MAX, LEVEL_MIN, versions_at};
use crate::runtime::executor::clock;
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::identity::handshake_io::{HandshakeFailed, refuse};
use crate::runtime::net::connection::Connection;
use crate::runtime::shared::peer::Peer;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::Versions;
use crate::wire::gossip::{Gossip, Greeting, Introduction};
use crate::wire::handshake::{Handshake, Reject};

/// Sends this node's `Hello` and introduction.
pub(crate) async fn send_greeting(
    task: &CoreTask,
    authenticator: &Authenticator,
    connection: &Connection,
    (to, to_core): (NodeId, CoreId),
    is_announcement: bool,
) -> io::Result<()> {
    let mut bytes = Vec::new();
    Handshake::Hello(authenticator.identity.hello(task.base.id, durable_end(task), to, to_core))
        .encode(&mut bytes);
    authenticator.identity.introduction(is_announcement).append_to(&mut bytes);
    connection.write_all(bytes).await
}

/// Checks the peer's greeting. If it is accepted, saves its identity and cluster information and returns the
/// negotiated frame version.
pub(crate) async fn admit_peer(
    task: &CoreTask,
    authenticator: &Authenticator,
    connection: &Connection,
    greeting: &Greeting,
    dialled: Option<(NodeId, CoreId)>,
) -> Result<u16, HandshakeFailed> {
    let Greeting { hello, introduction } = greeting;
    let authentic = authenticator.authenticate(connection, hello.node);
    let judged = async {
        authentic?;
        history::judge(&task.base.node, &authenticator.identity, greeting).await?;
        judge(task, authenticator, greeting, dialled)
    };
    let version = match judged.await {
        Ok(version) => version,
        Err(reject) => return Err(refuse(connection, reject).await),
    };
    history::follow(&task.base.node, &authenticator.identity, greeting).await?;
    let is_new = authenticator.identity.is_new();
    authenticator.identity.remember(hello).await?;
    greeting.build().inspect(|theirs| authenticator.identity.peers.program.meet(hello.node, theirs));
    if let Some(Introduction { level, peer, client, is_new: is_also_new, is_announcement, .. }) = introduction
    {
        let level = if is_new && *is_also_new { &highest_common_level(hello.versions) } else { level };
        let address = PeerAddress { node: hello.node, peer: peer.clone(), client: client.clone() };
        let nodes =
            vec![authenticator.identity.on_introduction(address, dialled.is_some(), *is_announcement)];
        let introduced = Gossip { level: *level, nodes, ..Gossip::default() };
        gossip::learn(task, authenticator, hello.node, introduced).await?;
    }
    // The level may stay below the one that a new founder has expected.
    gossip::follow_leader_rule(task, authenticator);
    Ok(version)
}

/// The level at which two founders start a cluster.
fn highest_common_level(theirs: Versions) -> u16 {
    (LEVEL_MIN..=LEVEL_MAX).rfind(|level| versions_at(*level).min <= theirs.max).unwrap_or(LEVEL_MIN)
}

/// The durable end of this core's log.
pub(crate) fn durable_end(task: &CoreTask) -> u64 {
    task.with_core(|core| core.reported_end()).unwrap_or(0)
}

pub(crate) fn our_groups(task: &CoreTask) -> Result<crate::wire::PeerHello, HandshakeFailed> {
    task.with_core(|core| core.hello()).ok_or(HandshakeFailed::Refused(Reject::Stopping))
}

/// Checks a `Hello` against everything heard from its sender, up to the last pulse. The previous connection
/// may still be open.
fn judge(
    task: &CoreTask,
    authenticator: &Authenticator,
    greeting: &Greeting,
    dialled: Option<(NodeId, CoreId)>,
) -> Result<u16, Reject> {
    let hello = &greeting.hello;
    let heard = task.with_core(|core| {
        let link = core.link_of(hello.node, hello.core)?;
        Some((core.peer_boot(link), core.peer_durable_end(link)))
    });
    if let Some((boot, end)) = heard.flatten() {
        authenticator.identity.remember_end(hello.node, hello.core, boot, end);
    }
    authenticator.identity.judge(greeting, durable_end(task), dialled)
}

pub(crate) fn report_failure(
    authenticator: &Authenticator,
    peer: Option<&Peer>,
    from: &str,
    error: &HandshakeFailed,
    is_announcement: bool,
) {
    let refusal = match error {
        // A connected peer may still dial a core that is gone, or the node that had this address before.
        HandshakeFailed::Refused(Reject::NoSuchCore { .. } | Reject::WrongNode { .. })
        | HandshakeFailed::RefusedByPeer(Reject::NoSuchCore { .. })
            if peer.is_some_and(|peer| peer.links.load(Ordering::Relaxed) > 0) =>
        {
            false
        }
        HandshakeFailed::Refused(_) | HandshakeFailed::RefusedByPeer(_) => true,
        HandshakeFailed::Io(error) => error.kind() == io::ErrorKind::InvalidData,
        _ => false,
    };
    let Some(peer) = peer.filter(|_| refusal) else {
        return tracing::debug!(%from, %error, "connection failed");
    };
    if matches!(error, HandshakeFailed::RefusedByPeer(Reject::Removed { .. })) {
        peer.has_removed_us.store(true, Ordering::Relaxed);
    }
    peer.at_fault.store(at_fault(error, peer.node).0, Ordering::Relaxed);
    // Dials and announcements are refused with different messages. Keep one reason in the status, and log it
    // once.
    if !(is_announcement && peer.is_refused()) && peer.refuse(&error.to_string()) {
        peer.is_refusal_unlogged.store(true, Ordering::Relaxed);
    }
    if peer.is_refusal_unlogged.load(Ordering::Relaxed)
        && authenticator.log.refused.admit(clock::now()).is_some()
    {
        peer.is_refusal_unlogged.store(false, Ordering::Relaxed);
        tracing::warn!(%from, %error, "the peer is not connected");
    }
}

/// Which side refuses says nothing about this, because both apply the same rules.
fn at_fault(error: &HandshakeFailed, peer: NodeId) -> NodeId {
    match error {
        HandshakeFailed::RefusedByPeer(Reject::Stopping) => peer,
        HandshakeFailed::Refused(reject) | HandshakeFailed::RefusedByPeer(reject) => match reject {
            Reject::UnknownNode { node }
            | Reject::Removed { node }
            | Reject::LeftOut { node, .. }
            | Reject::OlderBoot { node, .. }
            | Reject::OtherBoot { node, .. }
            | Reject::OtherIncarnation { node, .. }
            | Reject::LostData { node, .. }
            | Reject::WrongCertificate { node } => *node,
            _ => NodeId::NONE,
        },
        _ => NodeId::NONE,
    }
}
