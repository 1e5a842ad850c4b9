//! The service's calls to its own node.

use std::cell::RefCell;
use std::rc::Rc;

use logdrive::api::{Completions, Error};
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership};
use logdrive::runtime::{CoreClient, Port};
use logdrive_shard::{GroupId, Moment, NodeId};

use crate::bulletin::GroupReport;
use crate::keys::Keys;
use crate::options::Options;
use crate::probe::{Probe, Probed};
use crate::reporter::Sample;
use crate::{CATALOG_GROUPS, LOCAL};

/// The results of work that runs beside the rounds, so that a slow group holds up no other.
pub(super) struct Results<T>(Rc<RefCell<Vec<T>>>);

impl<T: 'static> Results<T> {
    pub(super) fn new() -> Results<T> {
        Results(Rc::default())
    }

    pub(super) fn spawn(&self, client: &CoreClient, work: impl Future<Output = T> + 'static) {
        let all = self.0.clone();
        client.spawn(async move {
            let result = work.await;
            all.borrow_mut().push(result);
        });
    }

    pub(super) fn take(&self) -> Vec<T> {
        self.0.take()
    }
}

/// The report of a group, if this node leads it.
pub(super) async fn inspect(
    client: &CoreClient,
    group: GroupId,
    options: &Options,
) -> Result<Option<(GroupReport, Sample)>, Error> {
    let status = client.group_status(group).await?;
    let has_data = !CATALOG_GROUPS.contains(&group.0);
    let mut ownership = None;
    if options.has_slots && has_data {
        ownership = Ownership::decode(&read(client, group, OWNERSHIP_QUERY).await?);
    }
    let Some(mut report) = GroupReport::new(&status, ownership, options) else { return Ok(None) };
    if options.has_keys && has_data {
        let reply = read(client, group, &Probe::Range.encode()).await?;
        let (Probed { range, merges }, _) = Probed::read(group.0, &reply).ok_or(Error::QueryFailed)?;
        report.record.keys = range.as_ref().map(Keys::of);
        (report.next, report.merges) = (range.and_then(|range| range.next()).map(|next| next.0), merges);
    }
    // A core counts only once it has been asked.
    let uncounted = Sample { at: Moment(0), bytes: 0, requests: 0 };
    Ok(Some((report, if options.policy.is_some() { sample(client, group).await? } else { uncounted })))
}

pub(super) async fn sample(client: &CoreClient, group: GroupId) -> Result<Sample, Error> {
    let counters = client.group_counters(group).await?;
    Ok(Sample { at: now(client), bytes: counters.state_bytes, requests: counters.reads + counters.writes })
}

/// Reads this node's replica.
pub(super) async fn read(client: &CoreClient, group: GroupId, request: &[u8]) -> Result<Vec<u8>, Error> {
    ask(client, |port| port.read(0, group, LOCAL, request)).await
}

/// Sends one request, and waits for its reply.
pub(super) async fn ask(client: &CoreClient, send: impl FnOnce(&Port)) -> Result<Vec<u8>, Error> {
    let (port, mut answers) = (client.open_port(), Completions::default());
    send(&port);
    port.answers(&mut answers).await;
    let (answer, reply) = answers.iter().next().ok_or(Error::Stopped)?;
    answer.result.map(|_| reply.to_vec())
}

pub(super) fn is_up(client: &CoreClient, node: NodeId) -> bool {
    node == client.node() || client.hears(node)
}

pub(super) fn now(client: &CoreClient) -> Moment {
    Moment(client.now_nanos())
}
