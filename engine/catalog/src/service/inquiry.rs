//! The reads that a [doubt](crate::doubt) calls for: of this node's replicas of earlier catalogs, and on the leader of all ranges.

use std::rc::Rc;
use std::time::Duration;

use logdrive_shard::{GroupId, Moment};
use serde::de::DeserializeOwned;

use super::calls::{Results, read};
use super::host::Host;
use crate::CATALOG_GROUPS;
use crate::agent::Agent;
use crate::doubt::{Disputes, Heritage, Life};
use crate::query::{Excerpt, Query};

const INTERVAL: Duration = Duration::from_millis(500);
const SLICE_PAUSE: Duration = Duration::from_millis(20);

struct Found {
    began: Moment,
    heritage: Option<Heritage>,
    /// The life that has asked, unless a replica could not be read.
    life: Option<Life>,
    disputes: Option<Disputes>,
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

    /// `marks` are those of the key ranges that this node leads.
    pub(super) fn poll(&mut self, host: &Rc<dyn Host>, agent: &mut Agent, marks: u64) {
        for Found { began, heritage, life, disputes } in self.found.take() {
            self.due = host.now().after(INTERVAL);
            heritage.into_iter().for_each(|heritage| agent.on_heritage(heritage));
            life.into_iter().for_each(|life| agent.testify(life, marks));
            disputes.into_iter().for_each(|disputes| agent.on_disputes(began, disputes));
        }
        let directory = agent.directory();
        let doubt = directory.overview.as_ref().and_then(|it| it.doubt.as_ref());
        let Some((catalog, doubt)) = directory.catalog.zip(doubt).filter(|_| self.due <= host.now()) else {
            return;
        };
        let (own, leads, began, life) = (host.clone(), agent.led_catalog().is_some(), host.now(), doubt.life);
        self.due = Moment::NEVER;
        self.found.spawn(&**host, async move {
            let disputes = if leads { disputes(&*own, catalog).await } else { None };
            let (heritage, is_sure) = heritage(&*own, catalog).await;
            Found { began, heritage, life: life.filter(|_| is_sure), disputes }
        });
    }
}

/// Also returns whether all later replicas could be read.
async fn heritage(host: &dyn Host, successor: u64) -> (Option<Heritage>, bool) {
    let mut is_sure = true;
    for group in (CATALOG_GROUPS.start..successor).rev().filter(|group| host.has_replica(GroupId(*group))) {
        let excerpt: Option<Excerpt> = ask(host, group, Query::Excerpt).await;
        is_sure &= excerpt.is_some();
        if let Some(heritage) = excerpt.and_then(|excerpt| excerpt.catalog.heritage(group)) {
            return (Some(heritage), is_sure);
        }
    }
    (None, is_sure)
}

/// Stops at the first slice that has any.
async fn disputes(host: &dyn Host, catalog: u64) -> Option<Disputes> {
    let (mut first, mut marks) = (0, 0);
    loop {
        let mut found: Disputes = ask(host, catalog, Query::Disputes(first)).await?;
        found.marks = found.marks.wrapping_add(marks);
        let Some(next) = found.next.filter(|_| found.reasons.is_empty()) else { return Some(found) };
        (first, marks) = (next, found.marks);
        host.sleep(SLICE_PAUSE).await;
    }
}

async fn ask<T: DeserializeOwned>(host: &dyn Host, group: u64, query: Query) -> Option<T> {
    serde_json::from_slice(&read(host, GroupId(group), &query.encode()).await.ok()?).ok()
}
