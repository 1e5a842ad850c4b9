//! Keeps the age of this node's replicas known, if a cut could part them from their voters.
//!
//! A replica learns its age by asking its leader, which it does only for a bounded read. Once a cut has begun, it is too late to ask. So
//! the service makes such reads itself, at a rate that does not grow with the number of ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use logdrive::api::ReadPolicy;
use logdrive_shard::{GroupId, Moment};

use super::calls::Results;
use super::host::Host;
use crate::CATALOG_GROUPS;
use crate::options::Options;
use crate::probe::Probe;

/// The time between two reads of a replica, unless the node has so many that their shares add up to more.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
const INTERVAL_PER_REPLICA: Duration = Duration::from_millis(10);
const IN_FLIGHT_MAX: usize = 64;

pub(super) struct Ages {
    is_needed: bool,
    /// Each watched group, with its time in `queue`.
    due: BTreeMap<GroupId, Moment>,
    queue: BTreeSet<(Moment, GroupId)>,
    in_flight: usize,
    /// Whether each group still needs watching.
    finished: Results<(GroupId, bool)>,
}

impl Ages {
    pub(super) fn new(options: &Options) -> Ages {
        Ages {
            is_needed: options.has_keys && options.region.is_some(),
            due: BTreeMap::new(),
            queue: BTreeSet::new(),
            in_flight: 0,
            finished: Results::new(),
        }
    }

    /// These groups have a new replica here, a new leader or new members. They go first.
    pub(super) fn on_changed(&mut self, groups: &BTreeSet<GroupId>) {
        if self.is_needed {
            groups.range(..GroupId(CATALOG_GROUPS.start)).for_each(|group| self.schedule(*group, Moment(0)));
        }
    }

    /// Starts the reads that are due. `near` has the nodes of this region, once the cluster's level has regions.
    pub(super) fn poll(&mut self, host: &Rc<dyn Host>, near: &[u32]) {
        let now = host.now();
        let interval = INTERVAL_MIN.max(INTERVAL_PER_REPLICA * (self.due.len() + self.in_flight) as u32);
        for (group, is_watched) in self.finished.take() {
            self.in_flight -= 1;
            if is_watched {
                self.schedule(group, now.after(interval));
            }
        }
        while self.in_flight < IN_FLIGHT_MAX
            && let Some(&(at, group)) = self.queue.first().filter(|(at, _)| *at <= now && !near.is_empty())
        {
            self.queue.remove(&(at, group));
            self.due.remove(&group);
            self.in_flight += 1;
            let (own, near) = (host.clone(), near.to_vec());
            self.finished.spawn(&**host, async move { (group, renew(&*own, group, &near).await) });
        }
    }

    /// An earlier time stands.
    fn schedule(&mut self, group: GroupId, at: Moment) {
        let due = self.due.entry(group).or_insert(at);
        self.queue.remove(&(*due, group));
        *due = at.min(*due);
        self.queue.insert((*due, group));
    }
}

/// Has a replica ask for its age. Returns whether it should do so again.
async fn renew(host: &dyn Host, group: GroupId, near: &[u32]) -> bool {
    let Ok(status) = host.group_status(group).await else { return host.has_replica(group) };
    let members = &status.raft.membership;
    // A replica that waits for its state knows no voters.
    if !members.voters().is_empty() && members.voters().iter().all(|voter| near.contains(&voter.0)) {
        return false;
    }
    if members.contains(host.node()) && host.leader_of(group).is_some() {
        // The replica notes the leader's answer even if the read has given up by then.
        let _ =
            host.read(group, ReadPolicy::Bounded { max_age: Duration::ZERO }, &Probe::Range.encode()).await;
    }
    true
}
