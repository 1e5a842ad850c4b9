//! Whether a range is on this side of a cut.
//!
//! The region's replica of the catalog stands still while it is cut off, and its node may be down. So the catalog can say that a range is
//! in reach, but only the region's nodes can say that it is not.

use std::sync::Arc;
use std::time::Instant;

use logdrive_formats::api::{CallError, Caller, Error, ReadPolicy, Request};
use logdrive_shard::{GroupId, NodeId};

use super::routes::Route;
use super::{REGION_LOOK_UP_MAX, RangeClient};
use crate::LOCAL;
use crate::directory::Directory;
use crate::probe::Probe;

impl RangeClient {
    /// Fails if the voters that have `key` are beyond a cut. It corrects `route` if they have moved.
    pub(super) async fn check_reach(
        &self,
        key: &[u8],
        route: &mut Arc<Route>,
        deadline: Instant,
    ) -> Result<(), CallError> {
        let directory = self.0.service.directory();
        if route.voters.is_empty() || unheard_majority(&directory, route).is_some() {
            *route = self.look_up(key, None, deadline).await;
        }
        let (has_key, unheard) = (route.keys.contains(key), unheard_majority(&directory, route));
        if has_key && unheard.is_none() {
            return Ok(());
        }
        let group = GroupId(route.group);
        if let Some(found) = self.find_nearby(&directory, group, key, deadline).await {
            self.routes_mut().learn(found.clone());
            *route = found.into();
            return Ok(());
        }
        unheard.filter(|_| has_key).map_or(Ok(()), |node| Err(CallError::new(group, Error::CutOff { node })))
    }

    /// The range of `key`, if a node of the region knows a leader for it that works. `group` begins at or below the key.
    async fn find_nearby(
        &self,
        directory: &Directory,
        group: GroupId,
        key: &[u8],
        deadline: Instant,
    ) -> Option<Route> {
        let heard = directory.near.iter().filter(|node| !directory.unheard.contains(node));
        let heard = Some(Vec::from_iter(heard.copied().map(NodeId))).filter(|nodes| !nodes.is_empty())?;
        let end = self.share_of(deadline, self.patience(REGION_LOOK_UP_MAX));
        let locate = |group, policy| {
            let request = Request::read(policy, Probe::Locate { key }.encode());
            self.0
                .any
                .for_group(group)
                .only_via(&heard)
                .call(request, end.saturating_duration_since(self.now()))
        };
        // Copies lead the way past ranges that have no leader here.
        let group = locate(group, LOCAL).await.map_or_else(|failure| failure.group, |answer| answer.group);
        let answer = locate(group, ReadPolicy::Linearizable).await.ok()?;
        Some(Route { voters: vec![answer.node.0], ..self.learn(&answer)?.0 })
    }
}

/// One of the voters in other regions that are not heard, if the rest are no majority.
fn unheard_majority(directory: &Directory, route: &Route) -> Option<NodeId> {
    let is_beyond = |node: &&u32| directory.unheard.contains(node) && !directory.near.contains(node);
    let mut beyond = route.voters.iter().filter(is_beyond);
    let is_majority = 2 * beyond.clone().count() >= route.voters.len();
    beyond.next().copied().map(NodeId).filter(|_| is_majority)
}
