//! A client's cache of where ranges are.
//!
//! A group's first key never changes, and a group passes on the keys above its end. So any group that begins at or below a key is safe
//! to ask, however old the entry: it serves the key, names the next group, or is gone.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use logdrive_shard::NodeId;

use crate::keys::{Key, Keys};

/// The most ranges in the cache.
const ROUTES_MAX: usize = 1 << 17;

/// How many near nodes are asked for a replica that they are not known to have.
const GUESSES_MAX: usize = 3;

/// Aligned, so that the count of its `Arc`, which each request writes, has a cache line apart from what look-ups read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[repr(align(64))]
pub(super) struct Route {
    pub(super) group: u64,
    pub(super) keys: Keys,
    /// Nodes that probably have a replica.
    pub(super) members: Vec<NodeId>,
    /// As the catalog has listed them; empty if a replica has told of the range. Only its leader, if it was found in a cut.
    pub(super) voters: Vec<u32>,
}

/// The nodes to ask for a group. Those of the client's region come first and end with `NONE`, the known `members` before a few others.
pub(super) fn near_first(near: &[u32], members: impl Iterator<Item = u32> + Clone) -> Vec<NodeId> {
    let is_member = |node: &&u32| members.clone().any(|member| member == **node);
    let others = near.iter().filter(|node| !is_member(node)).take(GUESSES_MAX);
    let first = near.iter().filter(is_member).chain(others).copied().chain((!near.is_empty()).then_some(0));
    first.chain(members.clone().filter(|node| !near.contains(node))).map(NodeId).collect()
}

#[derive(Debug, Default)]
pub(super) struct Routes {
    by_start: BTreeMap<Key, Arc<Route>>,
    /// Where the last eviction was. They go round, so that no part of the keys suffers more than another.
    hand: Key,
    /// The routes are for the near nodes after this many changes.
    pub(super) near_changes: u64,
}

impl Routes {
    /// The range that had `key` when it was last heard of.
    #[inline]
    pub(super) fn owner(&self, key: &[u8]) -> Option<&Arc<Route>> {
        self.last_within(Bound::Included(key)).filter(|route| route.keys.contains(key))
    }

    /// The last known range that begins within `bound`. Group 1 begins at the lowest key, and is never merged away.
    pub(super) fn nearest(&self, bound: Bound<&[u8]>) -> Arc<Route> {
        let keys = Keys { start: Key::default(), end: Some(Key::default()) };
        self.last_within(bound)
            .cloned()
            .unwrap_or_else(|| Route { group: 1, keys, members: Vec::new(), voters: Vec::new() }.into())
    }

    /// Replaces what is known about these keys.
    pub(super) fn learn(&mut self, route: Route) {
        while let Some((start, _)) = self.by_start.range::<[u8], _>(route.keys.bounds()).next() {
            self.by_start.remove(&start.clone());
        }
        // A write counts for all keys of its route, so one from before a split must end here.
        let below = self.by_start.range_mut::<Key, _>(..&route.keys.start).next_back();
        if let Some((_, below)) = below.filter(|(_, below)| below.keys.contains(&route.keys.start)) {
            Arc::make_mut(below).keys.end = Some(route.keys.start.clone());
        }
        if self.by_start.len() >= ROUTES_MAX {
            let next = self.by_start.range::<Key, _>(&self.hand..).chain(&self.by_start).nth(1);
            self.hand = next.map(|(start, _)| start.clone()).unwrap_or_default();
            self.by_start.remove(&self.hand);
        }
        self.by_start.insert(route.keys.start.clone(), route.into());
    }

    pub(super) fn clear_for(&mut self, near_changes: u64) {
        *self = Routes { near_changes, ..Routes::default() };
    }

    pub(super) fn forget(&mut self, route: &Route) {
        if self.by_start.get(&route.keys.start).is_some_and(|known| known.group == route.group) {
            self.by_start.remove(&route.keys.start);
        }
    }

    #[inline]
    fn last_within(&self, bound: Bound<&[u8]>) -> Option<&Arc<Route>> {
        self.by_start.range::<[u8], _>((Bound::Unbounded, bound)).next_back().map(|(_, route)| route)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(group: u64, start: &[u8], end: Option<&[u8]>) -> Route {
        Route {
            group,
            keys: Keys { start: start.into(), end: end.map(Key::from) },
            members: Vec::new(),
            voters: Vec::new(),
        }
    }

    #[test]
    fn merged_range_replaces_its_parts_and_split_one_leaves_a_gap() {
        let mut routes = Routes::default();
        let owners =
            |routes: &Routes| [b"a", b"h", b"u"].map(|key| routes.owner(key).map(|route| route.group));
        routes.learn(route(3, b"g", Some(b"t")));
        routes.learn(route(2, b"t", None));
        assert_eq!(owners(&routes), [None, Some(3), Some(2)]);
        assert_eq!(routes.nearest(Bound::Excluded(b"g")).group, 1);
        routes.learn(route(3, b"g", None));
        assert_eq!(owners(&routes), [None, Some(3), Some(3)]);
        routes.learn(route(3, b"g", Some(b"m")));
        assert_eq!(owners(&routes), [None, Some(3), None]);
        assert_eq!(routes.nearest(Bound::Included(b"u")).group, 3);
    }

    #[test]
    fn cache_is_bounded() {
        let mut routes = Routes::default();
        for n in 0..ROUTES_MAX as u64 + 100 {
            routes.learn(route(n + 2, &n.to_be_bytes(), Some(&(n + 1).to_be_bytes())));
        }
        assert_eq!(routes.by_start.len(), ROUTES_MAX);
    }
}
