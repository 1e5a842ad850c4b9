//! The catalog's part of `logdrive recover`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use logdrive_catalog::{Change, GroupRecord, Operation, Phase, Refusal, Reply};
use logdrive_server::base::failure::{Exit, Failure};
use serde_json::{Value, json};

use super::{CatalogClient, POLL_INTERVAL, admin_failure, interrupted, refused};
use crate::admin::args::CommonArgs;
use crate::admin::cluster::{AdminError, Deadline, words};

/// How long the catalog may be without a leader. The nodes are busy with snapshots after a recovery.
const PATIENCE: Duration = Duration::from_secs(60);

/// What the catalog has to learn.
#[derive(Clone, Debug)]
pub(crate) struct Losses {
    pub(crate) groups: BTreeSet<u64>,
    pub(crate) nodes: BTreeSet<u32>,
    /// The number of voters that groups should have, if it has forgotten that.
    pub(crate) replicas: Option<u8>,
}

/// The catalog after a recovery. Its index may lack slots, so nothing here waits for them.
pub(crate) struct RecoveredCatalog {
    client: CatalogClient,
    /// The group that this command has created for it.
    rebuilt: Option<u64>,
    /// The operations that give lost slots to new groups.
    reclaims: Vec<Operation>,
}

impl RecoveredCatalog {
    /// Reads the catalog. One that `is_lost` is replaced first.
    pub(crate) fn open(common: &CommonArgs, is_lost: bool) -> Result<RecoveredCatalog, Failure> {
        let mut cluster = common.cluster()?;
        let (request, deadline) = (words(&["CATALOG", "REBUILD"], &[]), Deadline::after(PATIENCE));
        let rebuilt = match is_lost.then(|| cluster.ask_leader::<Value>(&request, deadline)) {
            Some(Ok(reply)) => reply["group"].as_u64(),
            // Nodes that have never heard of a catalog found one by themselves.
            Some(Err(failed)) if failed.refusal().code != "HASCATALOG" => return Err(admin_failure(&failed)),
            _ => None,
        };
        let mut client = CatalogClient::new(cluster, PATIENCE)?;
        client.try_refresh().map_err(|failed| stopped(&failed))?;
        Ok(RecoveredCatalog { client, rebuilt, reclaims: Vec::new() })
    }

    /// Whether the catalog that has answered is neither older than `newest` nor replaced by this command. One that the nodes have just
    /// founded answers until they hear of its successor. Each lists only itself, and only after the other groups.
    pub(crate) fn is_in_charge(&self, newest: Option<u64>) -> bool {
        self.rebuilt
            .max(newest)
            .is_none_or(|group| self.client.catalog.groups.range(group..).next().is_some())
    }

    /// Waits a moment, and reads the catalog again. Fails if lost slots could not be given to a new group.
    pub(crate) fn pause(&mut self) -> Result<(), Failure> {
        std::thread::sleep(POLL_INTERVAL * (1 + self.client.catalog.groups.len() as u32 / 512));
        self.client.try_refresh().map_err(|failed| stopped(&failed))?;
        for operation in &mut self.reclaims {
            operation.phase = self.client.catalog.phase_of(operation);
            if let Phase::Failed(_) = operation.phase {
                return Err(Failure::with_help(Exit::Failed, operation.to_string(), "repeat this command"));
            }
        }
        Ok(())
    }

    /// Lets the catalog check its rules. Returns whether they stay in doubt.
    pub(crate) fn await_verdict(&mut self) -> bool {
        super::rules::await_verdict(&mut self.client);
        self.client.overview.doubt.is_some()
    }

    pub(crate) fn rules_text(&self, common: &CommonArgs) -> String {
        super::doubt::aftermath(&self.client.catalog, &self.client.overview, common)
    }

    pub(crate) fn groups(&self) -> Vec<u64> {
        self.client.catalog.data_groups().map(|(group, _)| group).collect()
    }

    pub(crate) fn replicas(&self) -> u8 {
        self.client.catalog.replicas()
    }

    pub(crate) fn has_node(&self, node: u32) -> bool {
        self.client.catalog.nodes.contains_key(&node)
    }

    pub(crate) fn has_slots(&self, group: u64, slots: &Range<u16>) -> bool {
        self.record(group).is_some_and(|record| record.slots == *slots)
    }

    /// Whether the group is part of no operation.
    pub(crate) fn is_idle(&self, group: u64) -> bool {
        let is_part =
            |operation: &Operation| [operation.change.group(), operation.new_group].contains(&Some(group));
        !self.client.catalog.under_way().any(is_part)
    }

    pub(crate) fn record(&self, group: u64) -> Option<&GroupRecord> {
        self.client.catalog.groups.get(&group)
    }

    /// Submits the changes, and the losses that the catalog does not know. Returns true if nothing was left to say.
    pub(crate) fn tell(&mut self, losses: &mut Losses, changes: Vec<Change>) -> Result<bool, Failure> {
        let CatalogClient { cluster, catalog, overview, .. } = &self.client;
        let empty = self.client.request()?;
        let mut request = empty.clone();
        request.lost_groups = &losses.groups - &overview.lost;
        (request.lost_nodes, request.replicas, request.changes) =
            (losses.nodes.clone(), losses.replicas, changes);
        if request == empty {
            // It may also list a node that is down, and that the configuration of the node that was asked lacks.
            return Ok(cluster.nodes().iter().all(|known| catalog.nodes.contains_key(&known.node)));
        }
        let reply = self.client.ask::<Reply>(&["CATALOG", "SUBMIT", &json!(request).to_string()]);
        match reply.map_err(|failed| stopped(&failed))? {
            Ok(started) => {
                self.reclaims.extend(started);
                (losses.nodes, losses.replicas) = (BTreeSet::new(), None);
            }
            Err(Refusal::Outdated { .. } | Refusal::InProgress { .. }) => {}
            Err(refusal) => return Err(refused(&refusal)),
        }
        Ok(false)
    }
}

fn stopped(failed: &AdminError) -> Failure {
    interrupted(
        failed,
        "the groups are recovered, but its map may be outdated until `logdrive recover` is repeated",
    )
}
