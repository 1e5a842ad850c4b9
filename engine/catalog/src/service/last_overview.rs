//! What a region still knows of the catalog while it hears no leader of it, so that a diagnosis can name the rules that a cut affects.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use logdrive_shard::{GroupId, Moment};

use super::calls::read;
use super::host::Host;
use super::shared::Shared;
use crate::bulletin::Overview;
use crate::directory::Directory;
use crate::lock;
use crate::operation::Phase;
use crate::query::{Excerpt, Query};
use crate::rule::RuleOverview;

/// A replica may still be applying its log, so it is read again.
const READ_INTERVAL: Duration = Duration::from_secs(3);

pub(super) struct LastOverview {
    /// When to read this node's replica of the catalog: never, once a leader has been heard.
    read_at: Moment,
}

impl LastOverview {
    pub(super) fn new() -> LastOverview {
        LastOverview { read_at: Moment(0) }
    }

    /// Keeps the overview that a new directory has lost.
    pub(super) fn on_directory(&mut self, shared: &Shared, before: &Directory, after: &Directory) {
        if before.overview.is_some() && after.overview.is_none() && !after.near.is_empty() {
            lock(&shared.last_overview).clone_from(&before.overview);
            self.read_at = Moment::NEVER;
        }
    }

    /// A node that has started during a cut has only its own replica to go by.
    pub(super) fn poll(&mut self, host: &Rc<dyn Host>, shared: &Arc<Shared>, directory: &Directory) {
        let is_due =
            directory.overview.is_none() && !directory.unheard.is_empty() && self.read_at <= host.now();
        let Some(group) = directory.catalog.map(GroupId).filter(|it| is_due && host.has_replica(*it)) else {
            return;
        };
        self.read_at = host.now().after(READ_INTERVAL);
        let (own, shared) = (host.clone(), shared.clone());
        host.spawn(Box::pin(async move {
            let reply = read(&*own, group, &Query::Excerpt.encode()).await.unwrap_or_default();
            if let Ok(excerpt) = serde_json::from_slice(&reply) {
                *lock(&shared.last_overview) = Some(outline(excerpt));
            }
        }));
    }
}

/// The rules, ranges and operations. The rest takes a leader.
fn outline(Excerpt { catalog, ranges, .. }: Excerpt) -> Overview {
    Overview {
        rules: catalog.rules().iter().map(|rule| RuleOverview::new(rule, catalog.has_keys)).collect(),
        running: catalog.under_way().filter(|operation| operation.phase != Phase::Queued).cloned().collect(),
        ranges: catalog.has_keys.then_some(ranges),
        ..Overview::default()
    }
}
