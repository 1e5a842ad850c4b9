//! A cluster of key ranges on real engines, in memory or on disk.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use logdrive::GroupId;
use logdrive::api::{PerGroup, ReadPolicy};
use logdrive::runtime::Engine;
use logdrive_catalog::*;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::{eventually, now, patience};

use crate::ledger::{Ledger, Store};

pub(crate) fn deadline() -> Instant {
    now() + patience()
}

/// Four nodes. Group 1 and the catalog begin on the first three.
pub(crate) struct Nodes {
    pub(crate) cluster: Cluster,
    policy: Option<Policy>,
    /// For the nodes that start from now on.
    pub(crate) replace_after: Option<Duration>,
    pub(crate) regions: BTreeMap<u32, String>,
    /// Empty for machines in memory.
    stores: Vec<Store>,
    pub(crate) services: BTreeMap<u32, CatalogService>,
    /// What has been acknowledged.
    pub(crate) expected: BTreeMap<String, u64>,
}

impl Nodes {
    pub(crate) fn start(is_on_disk: bool, policy: Option<Policy>) -> Nodes {
        let nodes = Nodes::run(Cluster::new(4, 1, 1), is_on_disk, policy);
        nodes.await_ranges("the first range", |ranges| ranges.len() == 1);
        eventually("group 1 has three voters", || {
            let moved = nodes.submit(|request| {
                (request.replicas, request.changes) =
                    (Some(3), vec![Change::Move { group: 1, voters: vec![1, 2, 3] }])
            });
            (moved.is_ok() || nodes.list()?[0].voters.len() == 3).then_some(())
        });
        nodes.await_ranges("the move", |ranges| ranges[0].voters.len() == 3);
        nodes
    }

    /// Starts the nodes of any cluster.
    pub(crate) fn run(cluster: Cluster, is_on_disk: bool, policy: Option<Policy>) -> Nodes {
        let stores = cluster.ids().filter(|_| is_on_disk).map(|_| Store::default()).collect();
        let mut nodes = Nodes {
            cluster,
            policy,
            replace_after: None,
            regions: BTreeMap::new(),
            stores,
            services: BTreeMap::new(),
            expected: BTreeMap::new(),
        };
        nodes.cluster.ids().for_each(|id| nodes.start_node(id));
        nodes
    }

    pub(crate) fn start_node(&mut self, id: u32) {
        let settings = self.cluster.settings(id);
        // Nodes that join the catalog need its snapshot.
        (settings.core.snapshots.every_entries, settings.core.snapshots.keep_trailing_entries) = (8, 1);
        let mut options = Options::for_key_ranges(settings);
        (options.policy, options.replace_after) = (self.policy.clone(), self.replace_after);
        options.region = self.regions.get(&id).cloned();
        let service = CatalogService::new(options);
        let (started, services) = (settings.clone(), vec![service.service()]);
        settings.bootstrap = false;
        let engine = match self.stores.get(id as usize - 1) {
            Some(store) => Engine::start_on_disk(started, None, WithCatalog::new(store.clone()), services),
            None => Engine::start(started, |_| WithCatalog::new(PerGroup::<Ledger>::default()), services),
        };
        self.cluster.engines[id as usize - 1] = Some(engine.unwrap());
        self.services.insert(id, service);
    }

    /// One with an empty cache.
    pub(crate) fn client(&self, id: u32) -> RangeClient {
        self.services[&id].client(self.cluster.engine(id).client(GroupId(1))).unwrap()
    }

    /// A client on the last node that runs.
    pub(crate) fn any_client(&self) -> RangeClient {
        self.client(self.cluster.running().last().unwrap().0)
    }

    pub(crate) fn list(&self) -> Option<Vec<RangeOverview>> {
        block_on(self.any_client().list_by(b"", deadline())).ok()
    }

    #[track_caller]
    pub(crate) fn await_ranges(
        &self,
        what: &str,
        holds: impl Fn(&[RangeOverview]) -> bool,
    ) -> Vec<RangeOverview> {
        eventually(what, || self.list().filter(|ranges| !ranges.is_empty() && holds(ranges)))
    }

    pub(crate) fn submit(&self, edit: impl FnOnce(&mut Request)) -> Reply {
        let client = self.any_client();
        let mut request = block_on(client.catalog_by(deadline())).unwrap().request(1);
        edit(&mut request);
        eventually("a reply", || {
            block_on(client.submit_by(&Command::Request(request.clone()), deadline())).ok()
        })
    }

    /// Returns the new group, if any.
    #[track_caller]
    pub(crate) fn perform(&self, change: Change) -> u64 {
        let started = self.submit(|request| request.changes.push(change)).unwrap().remove(0);
        let ended = eventually("the end of the operation", || {
            let catalog = block_on(self.any_client().catalog_by(deadline())).ok()?;
            catalog.operations.into_iter().find(|known| known.id == started.id && known.has_ended())
        });
        assert_eq!(ended.phase, Phase::Done, "{ended}");
        ended.new_group.unwrap_or(0)
    }

    pub(crate) fn split(&self, group: u64, key: &str) -> u64 {
        self.perform(Change::SplitAt { group, key: key.as_bytes().into() })
    }

    /// Returns the group that has served it.
    pub(crate) fn write(&mut self, client: &RangeClient, sign: char, key: &str) -> u64 {
        let written =
            client.for_key(key.as_bytes()).propose_once_by(format!("{sign}{key}").into(), deadline());
        let answer = block_on(written).unwrap();
        match sign {
            '+' => *self.expected.entry(key.to_owned()).or_default() += 1,
            _ => _ = self.expected.remove(key),
        }
        answer.group.0
    }

    #[track_caller]
    pub(crate) fn assert_scan(&self, client: &RangeClient) {
        let mut scan = client.scan(b"");
        let found: Vec<_> = std::iter::from_fn(|| next_part(&mut scan)).flatten().collect();
        assert_eq!(found, Vec::from_iter(self.expected.clone()));
    }
}

pub(crate) fn next_part(scan: &mut Scan) -> Option<Vec<(String, u64)>> {
    let part = block_on(scan.next_by(ReadPolicy::Linearizable, <[u8]>::to_vec, deadline())).unwrap()?;
    Some(serde_json::from_slice(&part.answer.reply).unwrap())
}
