//! What any thread of a node or of a client knows about the catalog.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use logdrive_formats::wire::requests::Welcome;
use logdrive_shard::{GroupId, NodeId};

use super::shared::Shared;
use crate::bulletin::Overview;
use crate::command::Command;
use crate::directory::Directory;
use crate::options::Options;
use crate::probe::Probe;
use crate::query::Query;
use crate::{CATALOG_GROUPS, lock};

/// A node's connection to the catalog. It is cheap to clone, and usable from any thread.
#[derive(Clone, Debug)]
pub struct CatalogService(pub(super) Arc<Shared>);

impl CatalogService {
    /// Does nothing until its [service](CatalogService::service) runs.
    pub fn new(options: Options) -> CatalogService {
        CatalogService(Arc::new(Shared::new(options)))
    }

    /// For a client that is no node. It never runs, and learns what it needs through [`CatalogService::on_welcome`].
    #[doc(hidden)]
    pub fn outside() -> CatalogService {
        CatalogService::new(Options { groups: 1, has_keys: true, ..Options::default() })
    }

    /// Takes a node's word for the feature level and the catalog's group. Both only rise.
    #[doc(hidden)]
    pub fn on_welcome(&self, level: u16, catalog: Option<GroupId>) {
        self.0.level.fetch_max(level, Ordering::Relaxed);
        let directory = &mut *lock(&self.0.directory);
        Arc::make_mut(directory).catalog = directory.catalog.max(catalog.map(|group| group.0));
    }

    /// Takes a node's word for which nodes are near, and which are cut off. The client is in the region of the first node that names one.
    #[doc(hidden)]
    pub fn on_reach(&self, welcome: &Welcome) {
        let mut directory = lock(&self.0.directory);
        let directory = Arc::make_mut(&mut directory);
        let before = directory.near.clone();
        let is_member = |node: &u32| !welcome.removed.contains(&NodeId(*node));
        directory.near.retain(is_member);
        // One node may have lost its links by itself, and one that has died takes nothing back. If a whole region has died, only
        // the others can tell.
        let mut views = lock(&self.0.unheard_by);
        views.retain(|node, _| !welcome.unheard.contains(node) && directory.near.contains(&node.0));
        if directory.near.is_empty() || welcome.near.iter().any(|node| before.contains(&node.0)) {
            // A node that has just started knows fewer.
            let named = welcome.near.iter().map(|node| node.0);
            directory.near.extend(named.filter(|node| !before.contains(node) && is_member(node)));
            views.insert(welcome.node, welcome.unheard.clone());
        }
        let by_one = views.values().take(1).flatten();
        let by_all = by_one.filter(|node| views.values().all(|view| view.contains(node)));
        directory.unheard = by_all.map(|node| node.0).collect();
        self.0.note_reach(&before, directory);
    }

    #[inline]
    pub(crate) fn near_changes(&self) -> u64 {
        self.0.near_changes.load(Ordering::Acquire)
    }

    /// Whether a node of another region is not heard.
    #[inline]
    pub(crate) fn is_cut_off(&self) -> bool {
        self.0.is_cut_off.load(Ordering::Relaxed)
    }

    /// Whether a read only asks where keys are, which any client must do.
    #[doc(hidden)]
    pub fn is_look_up(group: GroupId, request: &[u8]) -> bool {
        match CATALOG_GROUPS.contains(&group.0) {
            true => matches!(Query::decode(request), Some(Query::Ranges { .. })),
            false => matches!(Probe::decode(request), Some(Probe::Range | Probe::Locate { .. })),
        }
    }

    /// Whether an operator may propose this to the catalog. The other commands come from nodes.
    #[doc(hidden)]
    pub fn is_operators(payload: &[u8]) -> bool {
        matches!(Command::decode(payload), Some(Command::Request(_) | Command::Stop))
    }

    /// Takes `policy`, `replace_after` and `transfer_bytes_per_s` from `new`. Operations that have begun go on.
    #[doc(hidden)]
    pub fn retune(&self, new: Options) {
        let Options { policy, replace_after, transfer_bytes_per_s, .. } = new;
        let old = &mut *lock(&self.0.retuned);
        if (&old.policy, old.replace_after, old.transfer_bytes_per_s)
            != (&policy, replace_after, transfer_bytes_per_s)
        {
            *old =
                Arc::new(Options { policy, replace_after, transfer_bytes_per_s, ..self.0.options.clone() });
        }
    }

    #[inline]
    pub(crate) fn options(&self) -> &Options {
        &self.0.options
    }

    /// The feature level, once the service runs.
    pub(crate) fn level(&self) -> u16 {
        self.0.level.load(Ordering::Relaxed)
    }

    /// Where groups are. The pointer stays the same while nothing changes.
    pub fn directory(&self) -> Arc<Directory> {
        lock(&self.0.directory).clone()
    }

    /// While a node with a region hears no leader of the catalog: what it last knew. After a restart, that is at most the rules, ranges
    /// and operations.
    #[doc(hidden)]
    pub fn last_overview(&self) -> Option<Overview> {
        self.directory().overview.is_none().then(|| lock(&self.0.last_overview).clone())?
    }

    /// How often the [directory](CatalogService::directory) has changed. This takes no lock, so it can be checked before each request.
    /// The other nodes learn of this node's groups only after its own directory shows them.
    #[inline]
    pub fn directory_changes(&self) -> u64 {
        self.0.directory_changes.load(Ordering::Acquire)
    }

    /// The size of the largest bulletin or entry that this node's service has sent, or of the largest reply that it has read from the catalog.
    pub fn message_bytes_max(&self) -> u64 {
        self.0.message_bytes_max.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_cut_off_only_while_all_near_nodes_that_live_say_so() {
        let service = CatalogService::outside();
        let is_cut_off_after = |node: u32, unheard: &[u32]| {
            service.on_reach(&Welcome {
                node: NodeId(node),
                near: [7, 8, 9].map(NodeId).into(),
                unheard: unheard.iter().copied().map(NodeId).collect(),
                ..Welcome::default()
            });
            service.is_cut_off()
        };
        assert!(is_cut_off_after(7, &[1, 2]));
        assert!(!is_cut_off_after(8, &[]) && !is_cut_off_after(7, &[1, 2, 3]));
        assert!(is_cut_off_after(8, &[1, 2, 3]));
        assert!(!is_cut_off_after(8, &[7]));
        assert!(is_cut_off_after(8, &[4, 7]));
    }

    #[test]
    fn client_outlives_its_region() {
        let welcome = |node: u32, unheard: &[u32], removed: &[u32]| {
            let [near, unheard, removed] =
                [&[node], unheard, removed].map(|nodes| nodes.iter().copied().map(NodeId).collect());
            Welcome { node: NodeId(node), near, unheard, removed, ..Welcome::default() }
        };
        for (news, near) in [(welcome(3, &[1], &[]), 1), (welcome(3, &[], &[1]), 3)] {
            let service = CatalogService::outside();
            service.on_reach(&welcome(1, &[2], &[]));
            service.on_reach(&welcome(3, &[], &[]));
            assert!(service.is_cut_off());
            service.on_reach(&news);
            assert!(!service.is_cut_off());
            assert_eq!(service.directory().near, [near]);
        }
    }
}
