//! Keeping the histories of a cluster apart. `wire/history.rs` has the rules.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use logdrive_shard::NodeId;

use crate::levels;
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::identity::handshake_io::HandshakeFailed;
use crate::runtime::identity::node_identity::{NodeIdentity, NotSaved};
use crate::runtime::shared::node::Node;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::Reject;
use crate::wire::gossip::Greeting;
use crate::wire::history::{Meeting, RECOVERIES_MAX, Standing};
use crate::wire::maintenance::common::{Adopt, HoldVersion, Invite, Memory, NoteBackup, Recall};
use crate::wire::maintenance::{Request, encode};

/// Refuses a peer of another history. It comes before the other rules, whose advice would be to add that node.
pub(super) async fn judge(node: &Node, identity: &NodeIdentity, greeting: &Greeting) -> Result<(), Reject> {
    let (hello, me) = (&greeting.hello, node.settings.node);
    // An older build understands that it was removed.
    let is_removed = greeting.claim().is_none() && node.known_nodes.is_removed(hello.node);
    // One of them was wiped, or its cluster was created again.
    let is_namesake = ![0, identity.incarnation()].contains(&hello.remembered.incarnation)
        || identity.knows_another(hello.node, hello.incarnation);
    if (hello.cluster, hello.to_node) != (node.settings.cluster, me) || is_removed || is_namesake {
        return Ok(());
    }
    let (standing, claim) = (identity.standing(), greeting.claim().cloned().unwrap_or_default());
    match standing.meet(identity.is_unconnected(), hello.node, &claim) {
        Meeting::PeerLeftOut => Err(Reject::LeftOut {
            node: hello.node,
            history: claim.id(),
            incarnation: identity.incarnation(),
        }),
        Meeting::LeftOut => {
            let (history, incarnation) = (standing.history.id(), hello.incarnation);
            stand_aside(node, identity, (hello.node, incarnation), history).await;
            Err(Reject::LeftOut { node: me, history, incarnation })
        }
        Meeting::Unrelated => Err(Reject::OtherHistory { node: hello.node }),
        Meeting::Accept | Meeting::Become(_) | Meeting::NotYet => Ok(()),
    }
}

/// Takes on what an accepted peer knows. Call it before the peer is remembered, which ends a node's blankness.
pub(super) async fn follow(
    node: &Node,
    identity: &NodeIdentity,
    greeting: &Greeting,
) -> Result<(), HandshakeFailed> {
    let (peer, claim) = (greeting.hello.node, greeting.claim().cloned().unwrap_or_default());
    let is_unconnected = identity.is_unconnected();
    let meet = move |standing: &Standing| standing.meet(is_unconnected, peer, &claim);
    if let Meeting::Become(_) = meet(&identity.standing()) {
        // Another handshake may change it first.
        let again = meet.clone();
        let change =
            move |saved: &Standing| if let Meeting::Become(new) = again(saved) { Some(new) } else { None };
        let saved = identity.change_standing(change).await;
        refresh(node, identity);
        saved
            .inspect_err(|error| tracing::error!(error, "cannot save the node's history"))
            .map_err(|_| NotSaved)?;
    }
    if meet(&identity.standing()) == Meeting::Accept { Ok(()) } else { Err(HandshakeFailed::NotYet) }
}

/// Acts on a peer's refusal of this node.
pub(super) fn on_refusal(task: &CoreTask, authenticator: &Arc<Authenticator>, peer: NodeId, reject: Reject) {
    let (node, authenticator) = (task.base.node.clone(), authenticator.clone());
    match reject {
        Reject::LeftOut { node: named, history, incarnation } if named == node.settings.node => {
            let standing_aside = async move {
                stand_aside(&node, &authenticator.identity, (peer, incarnation), history).await
            };
            task.base.executor.spawn(standing_aside);
        }
        _ => refresh(&node, &authenticator.identity),
    }
}

/// Stops serving for good, if this node is still in `history`, and the peer that has gone beyond it is one of its cluster.
async fn stand_aside(node: &Node, identity: &NodeIdentity, (peer, incarnation): (NodeId, u64), history: u64) {
    let is_news = move |standing: &Standing| standing.history.id() == history && !standing.is_left_out;
    if is_news(&identity.standing())
        && !identity.knows_another(peer, incarnation)
        && node.known_nodes.ids().contains(&peer)
    {
        let change =
            move |saved: &Standing| is_news(saved).then(|| Standing { is_left_out: true, ..saved.clone() });
        if let Err(error) = identity.change_standing(change).await {
            tracing::error!(error, "cannot save that this node was left out, so a restart forgets it");
        }
        refresh(node, identity);
    }
}

/// Tells the clients the history, and the cores whether to serve. Below feature level 7, a node learns of a recovery only by its removal.
pub(crate) fn refresh(node: &Node, identity: &NodeIdentity) {
    node.recoveries().clone_from(&identity.standing().history.recoveries);
    let (peers, met) = (node.peers(), identity.peers.met());
    let mut members =
        peers.iter().filter(|peer| met.contains(&peer.node) && !node.known_nodes.is_removed(peer.node));
    let is_left_out =
        identity.standing().is_left_out || members.any(|peer| peer.has_removed_us.load(Ordering::Relaxed));
    if !node.registry.set_left_out(is_left_out) && is_left_out {
        tracing::error!(
            "the cluster has gone on without this node, so it takes no writes and serves no current reads. If you have removed it, stop \
             it. After a recovery, its data may be needed: see \"Nodes that were left out\" in docs/operate/backup.md"
        );
    }
}

/// The reply to a question about the node's history, times or program; `None` for any other.
pub(super) async fn answer(node: &Node, identity: &NodeIdentity, request: Request<'_>) -> Option<Vec<u8>> {
    if let Some(Invite(invitation)) = request.question() {
        let ids = &invitation.recoveries;
        if identity.level() < levels::HISTORIES || ids.len() > RECOVERIES_MAX || ids.contains(&0) {
            return None;
        }
        return Some(encode(
            &identity.change_standing(|saved| Some(Standing { invitation, ..saved.clone() })).await,
        ));
    }
    if let Some(Adopt(id)) = request.question() {
        let saved = identity.change_standing(move |saved| saved.adopted(id)).await;
        refresh(node, identity);
        let is_adopted = identity.standing().history.id() == id;
        return Some(encode(
            &saved.and(is_adopted.then_some(()).ok_or("another recovery has begun".to_owned())),
        ));
    }
    if let Some(HoldVersion(is_held)) = request.question() {
        return Some(encode(&super::program::hold(node, identity, is_held).await));
    }
    if let Some(NoteBackup { unix_ms }) = request.question() {
        identity.peers.note_backup(unix_ms);
        return Some(encode(&()));
    }
    let (Recall, times) = (request.question()?, identity.peers.times().clone());
    let ids = |nodes: Vec<NodeId>| nodes.into_iter().map(|node| node.0).collect();
    Some(encode(&Memory {
        level: identity.level(),
        standing: identity.standing(),
        is_unconnected: identity.is_unconnected(),
        is_copy: node.registry.awaits_recovery(),
        removed: ids(node.known_nodes.removed()),
        met: ids(identity.peers.met()),
        heard_ms: times.heard_ms.into_iter().map(|(node, time)| (node.0, time)).collect(),
        backup_ms: times.backup_ms,
    }))
}
