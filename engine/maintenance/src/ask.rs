//! Typed questions over a [`Transport`].

use std::collections::BTreeSet;
use std::time::Duration;

use logdrive_shard::{GroupId, NodeId};

use super::transport::{Transport, TransportError};
use crate::api::Error;
use crate::ids::CoreId;
use crate::wire::maintenance::backup::HaveEnded;
use crate::wire::maintenance::common::{Describe, Description, Memory};
use crate::wire::maintenance::{Question, decode};

/// How long a core may take to answer an ordinary question.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);

/// A core of a node.
pub(super) type Place = (NodeId, CoreId);

/// Asks all questions at once. The answers are in the same order.
pub(super) fn ask<Q: Question>(
    transport: &mut dyn Transport,
    questions: &[(Place, Q)],
    patience: Duration,
) -> Vec<Result<Q::Answer, TransportError>> {
    let requests = questions.iter().map(|((node, core), question)| (*node, question.for_core(*core)));
    let replies = transport.exchange(requests.collect(), patience);
    let answer = |reply: Vec<u8>| decode(&reply).ok_or_else(|| "its reply is from another version".into());
    replies.into_iter().map(|reply| reply.and_then(answer)).collect()
}

/// As [`ask`], for a question of feature level 7 or later. The answer is `None` from a build that cannot read it.
pub(super) fn ask_if_known<Q: Question>(
    transport: &mut dyn Transport,
    questions: &[(Place, Q)],
    patience: Duration,
) -> Vec<Result<Option<Q::Answer>, TransportError>> {
    let excuse = |answer: Result<_, TransportError>| match answer {
        // A transport may pass on only the text of an error.
        Err(error) if error.to_string().contains(&Error::QueryFailed.to_string()) => Ok(None),
        answer => answer.map(Some),
    };
    ask(transport, questions, patience).into_iter().map(excuse).collect()
}

/// The same question for each of these nodes.
pub(super) fn for_nodes<Q: Clone>(nodes: &[NodeId], question: &Q) -> Vec<(Place, Q)> {
    nodes.iter().map(|node| ((*node, CoreId(0)), question.clone())).collect()
}

/// Those of `groups` that ended so long ago that their tombstones may be gone. Before one goes, all nodes know.
pub(super) fn long_ended(
    transport: &mut dyn Transport,
    nodes: &[NodeId],
    groups: BTreeSet<GroupId>,
) -> BTreeSet<GroupId> {
    if groups.is_empty() {
        return groups;
    }
    let questions = for_nodes(nodes, &HaveEnded { groups: groups.iter().map(|group| group.0).collect() });
    ask(transport, &questions, PATIENCE).into_iter().flatten().flatten().map(GroupId).collect()
}

/// Asks each node to describe itself. One that has another id counts as not answering.
pub(super) fn describe(
    transport: &mut dyn Transport,
    nodes: &[NodeId],
    patience: Duration,
) -> Vec<(NodeId, Result<Description, TransportError>)> {
    let questions = for_nodes(nodes, &Describe);
    let check = |node: NodeId, found: Description| match found.node == node.0 {
        true => Ok(found),
        false => Err(format!("node {} answers at its address", found.node).into()),
    };
    let answers = nodes.iter().zip(ask(transport, &questions, patience));
    answers.map(|(&node, answer)| (node, answer.and_then(|found| check(node, found)))).collect()
}

/// Why a node that was [`met`], but that the transport does not list, is not asked.
pub(super) const UNLISTED: &str =
    "the node that was asked has neither a connection to it nor its address, so it may still run";

/// The nodes that any of these has ever been connected to, unless one knows them as removed. A node may list another only while the two
/// are connected, and one that is merely down can have the latest writes.
pub(super) fn met<'a>(memories: impl Iterator<Item = &'a Memory> + Clone) -> BTreeSet<NodeId> {
    let removed = BTreeSet::from_iter(memories.clone().flat_map(|memory| &memory.removed));
    memories
        .flat_map(|memory| &memory.met)
        .filter(|node| !removed.contains(node))
        .copied()
        .map(NodeId)
        .collect()
}
