//! When a request is too late to begin, and what it has waited for.

use std::fmt;
use std::time::Duration;

use logdrive_shard::NodeId;

use super::Busy;

/// Covers the way of a reply.
const MARGIN: Duration = Duration::from_millis(250);

/// How long before its deadline a request gives up its place in a queue, if its work takes about `expected`. It is at most half of its
/// `patience`, so a request that has not waited always runs.
#[inline]
pub fn deadline_margin(patience: Duration, expected: Duration) -> Duration {
    MARGIN.min(patience / 4).max(expected.saturating_mul(2)).min(patience / 2)
}

/// What a call was waiting for when it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Wait {
    /// Its turn among the calls of this process.
    Turn,
    /// A connection to any member of the group.
    Connection,
    /// The members that have answered to elect a leader.
    Election,
    /// A connection to this node, which the others name as the leader.
    Leader(NodeId),
    /// This node, which has refused it as [busy](super::Error::Busy).
    Admission(NodeId, Busy),
    /// The answer of this node, which had the request.
    Answer(NodeId),
    /// Its query, which was running on this node.
    Query(NodeId),
    /// This node, whose connection closed in a way that the query may have caused. The node may have ended, or dropped the client.
    LostNode(NodeId),
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MAJORITY: &str = "Check that a majority of the group is reachable: see `logdrive status`";
        match *self {
            Wait::Turn => {
                write!(f, "waited behind other calls of this process. Make fewer at once, or allow more time")
            }
            Wait::Connection => write!(f, "waited for a connection to a member. {MAJORITY}"),
            Wait::Election => write!(f, "waited for the election of a leader. {MAJORITY}"),
            Wait::Leader(node) => {
                write!(
                    f,
                    "waited for node {node}, which others name as the leader. Check that it is reachable"
                )
            }
            Wait::Admission(node, why) => {
                let advice = if why.is_overload() { "Send less, or see" } else { "Try again, or see" };
                write!(f, "waited on node {node} for {}. {advice} `logdrive status`", why.awaited())
            }
            Wait::Answer(node) => write!(
                f,
                "waited for node {node} to answer. `logdrive status` shows whether it lacks a majority or a call blocks its state \
                 machine, and `logdrive slow` where its requests spend their time"
            ),
            Wait::Query(node) => {
                write!(
                    f,
                    "waited for its query, which was running on node {node}. Shorten it, or allow more time"
                )
            }
            Wait::LostNode(node) => write!(
                f,
                "waited for node {node}, whose connection closed. The query may have ended that node, so it was not sent to another. \
                 A node also drops a client that leaves large replies unread. Check the node's log before you repeat the query"
            ),
        }
    }
}

impl Busy {
    /// Whether more requests make it worse.
    #[doc(hidden)]
    pub fn is_overload(self) -> bool {
        use Busy::{ChangePending, Clocks, Lease, Merging, Moving, Removing, Room, Splitting, Transferring};
        !matches!(
            self,
            ChangePending | Clocks | Lease | Merging | Moving | Removing | Room | Splitting | Transferring
        )
    }

    fn awaited(self) -> &'static str {
        match self {
            Busy::GroupUncommitted => "earlier writes to commit",
            Busy::CoreRequests | Busy::Mesh | Busy::Queue => "earlier requests",
            Busy::CoreBytes => "memory, which other requests and unread replies hold",
            Busy::GroupLog => "a snapshot to free the log",
            Busy::GroupReads => "earlier reads",
            Busy::LogBacklog => "the log, or the followers",
            Busy::Transferring => "a change of the leader or its core",
            Busy::Clocks => "the clocks of a majority",
            Busy::ChangePending => "a change of the group to commit",
            Busy::Moving => "a move",
            Busy::Splitting => "a split",
            Busy::Removing => "the group's removal",
            Busy::ApplyQueue => "the state machine to apply earlier writes",
            Busy::Room => "room, which splits and moves have taken",
            Busy::Lease => "a lease",
            Busy::Merging => "a merge",
        }
    }
}
