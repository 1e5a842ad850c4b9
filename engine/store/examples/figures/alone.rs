//! The store without Raft. All writes in flight form one sorted batch, which is synced before the next begins.

use std::collections::BTreeMap;
use std::time::Instant;

use logdrive::api::DiskResult;
use logdrive_store::Tree;

use crate::workload::Workload;
use crate::{Phase, finish};

pub(crate) fn run(workload: &Workload) -> DiskResult<()> {
    let tree = Tree::open(&workload.options())?;
    let (started, mut done) = (Instant::now(), 0);
    while workload.includes(done, started.elapsed()) {
        let requests = (done..done + workload.args.in_flight).map(|n| workload.request(n));
        let batch: BTreeMap<_, _> = requests.map(|(_, key, value)| (key, value)).collect();
        if workload.phase == Phase::AloneReading {
            batch.keys().try_for_each(|key| tree.get(key).map(drop))?;
        }
        tree.write(&batch.iter().map(|(key, value)| (&key[..], Some(*value))).collect::<Vec<_>>())?;
        tree.sync()?;
        done += workload.args.in_flight;
    }
    finish(done as f64 / started.elapsed().as_secs_f64(), "")
}
