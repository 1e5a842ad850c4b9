//! The reads that a [doubt](crate::doubt) calls for: of this node's replicas of earlier catalogs, and on the leader of all ranges.

use std::rc::Rc;
use std::time::Duration;

use logdrive_shard::{GroupId, Moment};
use serde::de::DeserializeOwned;

use super::calls::{Results, read};
use super::host::Host;
use crate::CATALOG_GROUPS;
use crate::agent::Agent;
use crate::doubt::{Disputes, Heritage};
use crate::query::{Excerpt, Query};

const INTERVAL: Duration = Duration::from_millis(500);
const SLICE_PAUSE: Duration = Duration::from_millis(20);

struct Found {
    began: Moment,
    heritage: Option<Heritage>,
    reasons: Option<Vec<String>>,
}

pub(super) struct Inquiry {
    /// `NEVER` while one runs.
    due: Moment,
    found: Results<Found>,
}

impl Inquiry {
    pub(super) fn new() -> Inquiry {
        Inquiry { due: Moment(0), found: Results::new() }
    }

    pub(super) fn poll(&mut self, host: &Rc<dyn Host>, agent: &mut Agent) {
        for Found { began, heritage, reasons } in self.found.take() {
            self.due = host.now().after(INTERVAL);
            heritage.into_iter().for_each(|heritage| agent.on_heritage(heritage));
            reasons.into_iter().for_each(|reasons| agent.on_disputes(began, reasons));
        }
        let directory = agent.directory();
        let is_due =
            directory.overview.as_ref().is_some_and(|it| it.doubt.is_some()) && self.due <= host.now();
        let Some(catalog) = directory.catalog.filter(|_| is_due) else { return };
        let (own, leads, began) = (host.clone(), agent.led_catalog().is_some(), host.now());
        self.due = Moment::NEVER;
        self.found.spawn(&**host, async move {
            let reasons = if leads { disputes(&*own, catalog).await } else { None };
            Found { began, reasons, heritage: heritage(&*own, catalog).await }
        });
    }
}

async fn heritage(host: &dyn Host, successor: u64) -> Option<Heritage> {
    for group in (CATALOG_GROUPS.start..successor).rev().filter(|group| host.has_replica(GroupId(*group))) {
        let excerpt: Option<Excerpt> = ask(host, group, Query::Excerpt).await;
        if let Some(heritage) = excerpt.and_then(|excerpt| excerpt.catalog.heritage(group)) {
            return Some(heritage);
        }
    }
    None
}

/// Stops at the first slice that has any.
async fn disputes(host: &dyn Host, catalog: u64) -> Option<Vec<String>> {
    let mut first = 0;
    loop {
        let Disputes { reasons, next } = ask(host, catalog, Query::Disputes(first)).await?;
        let Some(next) = next.filter(|_| reasons.is_empty()) else { return Some(reasons) };
        first = next;
        host.sleep(SLICE_PAUSE).await;
    }
}

async fn ask<T: DeserializeOwned>(host: &dyn Host, group: u64, query: Query) -> Option<T> {
    serde_json::from_slice(&read(host, GroupId(group), &query.encode()).await.ok()?).ok()
}
