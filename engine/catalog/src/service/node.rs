//! The calls that need a running engine.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use logdrive::api::{Error, GroupOperation, ReadPolicy};
use logdrive::runtime::{CoreClient, Service};
use logdrive_shard::{GroupId, NodeId};

use super::handle::CatalogService;
use super::host::{Host, HostFuture};
use super::runner::{round_time, run};
use crate::command::Command;
use crate::state::Catalog;
use crate::{CATALOG_GROUPS, lock};

impl CatalogService {
    /// The service to start the engine with, on every node. It creates the catalog once the cluster has
    /// [`LEVEL_WITH_CATALOG`](crate::LEVEL_WITH_CATALOG).
    pub fn service(&self) -> Box<Service> {
        let service = self.clone();
        Box::new(move |client| match client.core().0 {
            0 => service.run_on(Rc::new(client)),
            _ => Box::pin(async {}),
        })
    }

    /// Runs the service until its node stops.
    #[doc(hidden)]
    pub fn run_on(&self, host: Rc<dyn Host>) -> HostFuture<'static, ()> {
        Box::pin(run(self.0.clone(), host))
    }

    /// How often the nodes of a cluster with this many groups act on news during an operation, which takes several rounds.
    pub fn round_time(groups: u64) -> Duration {
        round_time(groups)
    }

    /// Lets the first catalog be created without these nodes. The caller knows that they cannot have one.
    pub fn excuse(&self, nodes: Vec<u32>) {
        *lock(&self.0.excused) = nodes;
    }

    /// Reads the whole catalog. Fails with `NotLeader` unless this node leads it.
    pub async fn read(&self, client: &CoreClient) -> Result<Catalog, Error> {
        let group = self.led_group(client)?;
        let bytes = client.read(group, ReadPolicy::Linearizable, &[]).await?;
        Catalog::decode(&bytes).map_err(|_| Error::QueryFailed)
    }

    /// Proposes a command, and returns the [`Reply`](crate::Reply) in JSON. Fails with `NotLeader` unless this node leads the catalog.
    pub async fn submit(&self, client: &CoreClient, command: &Command) -> Result<Vec<u8>, Error> {
        let payload = command.encode_at(client.level())?;
        let group = self.led_group(client)?;
        client.propose(group, &payload).await
    }

    /// Replaces a lost catalog with an empty one on up to three reachable nodes. It fills itself from the groups, and inherits the rules.
    /// Weights, drains and queued moves are gone. If the old catalog regains a majority, it removes itself.
    ///
    /// Call it only on a node that hears a majority of the nodes: two sides of a partition must not both rebuild.
    pub async fn rebuild(&self, client: &CoreClient) -> Result<GroupId, Error> {
        let up: BTreeSet<NodeId> =
            client.nodes().iter().map(|known| known.node).filter(|node| client.is_up(*node)).collect();
        let create = GroupOperation::Create { voters: up.into_iter().take(3).collect() };
        let mut group = GroupId(self.directory().catalog.unwrap_or(CATALOG_GROUPS.start));
        loop {
            // The engine refuses an id after the last one.
            group.0 += 1;
            match client.operate(group, create.clone()).await {
                Err(Error::GroupExists { .. } | Error::GroupRemoved { .. }) => {}
                result => return result.map(|()| group),
            }
        }
    }

    /// Discards this node's replica of a group that the catalog does not list and that holds no hash slots. The engine does so only if
    /// all other members have been removed from the cluster. Fails with `NoSuchGroup` if the node has no such replica.
    pub async fn discard(&self, client: &CoreClient, group: GroupId) -> Result<(), Error> {
        let directory = self.directory();
        let is_unlisted = directory
            .overview
            .as_ref()
            .is_some_and(|overview| overview.is_current && !overview.dynamic_groups.contains_key(&group.0));
        let has_slots = directory.first_slots.values().any(|known| *known == group.0);
        // The overview lists no key ranges.
        if !is_unlisted
            || has_slots
            || self.0.options.has_keys
            || !(client.groups() + 1..CATALOG_GROUPS.start).contains(&group.0)
        {
            return Err(Error::NoSuchGroup);
        }
        client.group_status(group).await?;
        client.operate(group, GroupOperation::Remove).await
    }

    fn led_group(&self, client: &CoreClient) -> Result<GroupId, Error> {
        let directory = self.directory();
        let leader = NodeId(directory.overview.as_ref().map_or(0, |overview| overview.leader));
        let is_led_here = |group: &GroupId| leader == client.node() && client.leader_of(*group) == leader;
        directory.catalog.map(GroupId).filter(is_led_here).ok_or(Error::NotLeader { leader })
    }
}
