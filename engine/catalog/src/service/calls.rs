//! The service's calls to its own node.

use std::cell::RefCell;
use std::rc::Rc;

use logdrive::api::Error;
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership};
use logdrive::levels;
use logdrive_shard::{GroupId, Moment};

use super::host::Host;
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

    pub(super) fn spawn(&self, host: &dyn Host, work: impl Future<Output = T> + 'static) {
        let all = self.0.clone();
        host.spawn(Box::pin(async move {
            let result = work.await;
            all.borrow_mut().push(result);
        }));
    }

    pub(super) fn take(&self) -> Vec<T> {
        self.0.take()
    }
}

/// The report of a group, if this node leads it.
pub(super) async fn inspect(
    host: &dyn Host,
    group: GroupId,
    options: &Options,
) -> Result<Option<(GroupReport, Sample)>, Error> {
    let status = host.group_status(group).await?;
    let has_data = !CATALOG_GROUPS.contains(&group.0);
    let mut ownership = None;
    if options.has_slots && has_data {
        ownership = Ownership::decode(&read(host, group, OWNERSHIP_QUERY).await?);
    }
    let Some(mut report) = GroupReport::new(&status, ownership, options) else { return Ok(None) };
    if options.has_keys && has_data {
        let reply = read(host, group, &Probe::Range.encode()).await?;
        let (Probed { range, merges, is_in_place }, _) =
            Probed::read(group.0, &reply).ok_or(Error::QueryFailed)?;
        let is_in_place = is_in_place && host.level() >= levels::MERGES_IN_PLACE;
        (report.record.keys, report.record.merges_in_place) = (range.as_ref().map(Keys::of), is_in_place);
        (report.next, report.merges) = (range.and_then(|range| range.next()).map(|next| next.0), merges);
    }
    // A core counts only once it has been asked.
    let uncounted = Sample { at: Moment(0), bytes: 0, requests: 0 };
    Ok(Some((report, if options.policy.is_some() { sample(host, group).await? } else { uncounted })))
}

pub(super) async fn sample(host: &dyn Host, group: GroupId) -> Result<Sample, Error> {
    let counters = host.group_counters(group).await?;
    Ok(Sample { at: host.now(), bytes: counters.state_bytes, requests: counters.reads + counters.writes })
}

/// Reads this node's replica.
pub(super) async fn read(host: &dyn Host, group: GroupId, request: &[u8]) -> Result<Vec<u8>, Error> {
    host.read(group, LOCAL, request).await
}
