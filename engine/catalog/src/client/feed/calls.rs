//! A feed's calls to single ranges.

use std::time::{Duration, Instant};

use logdrive_formats::api::{Answer, CallError, Caller, Error, Request};
use logdrive_formats::wire::requests::ChangesReply;
use logdrive_net::{GroupCall, GroupClient};
use logdrive_shard::{GroupId, NodeId};

use super::token::Part;
use super::types::FeedError;
use crate::client::RangeClient;
use crate::client::routes::Route;
use crate::keys::Keys;

/// The most ranges whose holds are written at once.
pub(super) const RANGES_AT_ONCE: usize = 256;
/// How long a read tries to reach a replica, beside its waits.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
/// The pauses between the reads of a group that no node has. They double.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_secs(1);

impl RangeClient {
    /// A client of a range whose keys are not known.
    pub(super) fn range(&self, group: GroupId, member: Option<NodeId>) -> GroupClient {
        self.group(&Route {
            group: group.0,
            keys: Keys::default(),
            members: member.into_iter().collect(),
            voters: Vec::new(),
        })
    }

    /// Reads the changes from `at` on, and returns them with the node that has answered.
    ///
    /// The child of a split may not exist yet, and a group may move while the nodes are asked. So its changes are lost only if all nodes
    /// have denied it for [`PATIENCE`].
    pub(super) async fn read_changes(
        self,
        (at, member): (Part, Option<NodeId>),
        bytes_max: u32,
        wait: Duration,
    ) -> Result<(NodeId, ChangesReply), FeedError> {
        let (range, mut pause, mut end) = (self.range(at.group, member), PAUSE_MIN, None);
        loop {
            // The waits of its attempts add up to less than twice the first.
            match range.call(Request::read_changes(at.position, bytes_max, wait), 2 * wait + PATIENCE).await {
                Err(CallError { error: Error::NoSuchGroup, .. }) => {
                    if self.now() >= *end.get_or_insert(self.now() + PATIENCE) {
                        return Err(lost(at));
                    }
                    self.sleep(pause).await;
                    pause = PAUSE_MAX.min(2 * pause);
                }
                answer => return decode(at, answer),
            }
        }
    }
}

pub(super) fn call_by(range: &GroupClient, request: Request, deadline: Instant) -> GroupCall {
    range.call(request, deadline.saturating_duration_since(range.now()))
}

/// The result of a call that has read changes from `at`.
pub(super) fn decode(
    at: Part,
    answer: Result<Answer, CallError>,
) -> Result<(NodeId, ChangesReply), FeedError> {
    match answer {
        Ok(answer) => match ChangesReply::decode(at.position, &answer) {
            Some(reply) => Ok((answer.node, reply)),
            None => Err(CallError::new(at.group, Error::QueryFailed).into()),
        },
        Err(CallError { error: Error::Compacted, .. }) => Err(lost(at)),
        Err(failure) => Err(failure.into()),
    }
}

pub(super) fn lost(Part { group, position, .. }: Part) -> FeedError {
    FeedError::Lost { group, position }
}
