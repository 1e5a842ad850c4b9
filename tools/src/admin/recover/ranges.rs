//! The steps of a recovery for key ranges. A survivor runs them, because they need a client of the ranges.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use logdrive::maintenance::{RecoveryPlan, SplitArgument};
use logdrive_catalog::{Key, Keys};
use logdrive_server::admin_json::{Mend, Mended};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{note, printable};
use logdrive_shard::GroupId;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::mend::REPEAT;
use crate::admin::args::CommonArgs;
use crate::admin::client::{Connection, RequestError};
use crate::admin::cluster::{Deadline, words};

/// How long a node tries a group, which is how much later than asked it may answer.
const ATTEMPT_MAX: Duration = Duration::from_secs(5);
/// The node goes on without this command, so it first gets little time. Each repetition gets twice as much.
const FIRST_PATIENCE: Duration = Duration::from_secs(15);

/// Asks the survivors where each child begins.
pub(super) fn split_argument(common: &CommonArgs) -> SplitArgument {
    let (address, timeout) = (common.addr.clone(), Duration::from_millis(common.timeout_ms));
    let known = RefCell::new(BTreeMap::<GroupId, Key>::new());
    Box::new(move |_, child, _| {
        if !known.borrow().contains_key(&child) {
            let key: Option<Key> =
                ask(&address, timeout, Duration::ZERO, &words(&["RANGE", "START"], &[child.0])).ok()?;
            known.borrow_mut().insert(child, key?);
        }
        known.borrow().get(&child).map(|key| key.to_vec())
    })
}

/// Has the catalog drop the lost ranges, and give their keys to new ones if `empties_lost`. Returns the keys whose data is lost.
pub(super) fn mend(
    common: &CommonArgs,
    (lost_nodes, empties_lost): (&[u32], bool),
    recovered: &RecoveryPlan,
    deadline: Deadline,
) -> Result<Vec<Keys>, Failure> {
    let living = recovered.healthy.iter().chain(recovered.groups.iter().map(|planned| &planned.group));
    let mut request = Mend {
        lost_nodes: lost_nodes.to_vec(),
        survivors: recovered.survivors.iter().map(|node| node.0).collect(),
        living: living.map(|group| group.0).collect(),
        without_survivor: recovered.without_survivor.iter().map(|group| group.0).collect(),
        empties_lost,
        patience_ms: 0,
    };
    let (timeout, mut patience, mut lost) =
        (Duration::from_millis(common.timeout_ms), FIRST_PATIENCE, Vec::new());
    loop {
        patience = patience.min(deadline.left());
        request.patience_ms = patience.as_millis() as u64;
        let command = words(&["RANGE", "MEND", &json!(request).to_string()], &[]);
        let mended: Mended = ask(&common.addr, timeout, patience, &command).map_err(|error| {
            Failure::with_help(Exit::Unhealthy, printable(&format!("{}: {error}", common.addr)), REPEAT)
        })?;
        for keys in mended.lost {
            if !lost.contains(&keys) {
                // A repeated command would no longer find those that have a new range.
                note(format_args!("the data of the keys {keys} is lost"));
                lost.push(keys);
            }
        }
        let Some(why) = mended.unfinished else { return Ok(lost) };
        if !deadline.pause() {
            let what = format!("the groups are recovered, but the catalog is not: {}", printable(&why));
            let help = format!(
                "{REPEAT}. If the catalog stays without a leader, run {} first",
                common.command("cluster rebuild-catalog")
            );
            return Err(Failure::with_help(Exit::TimedOut, what, help));
        }
        patience *= 2;
    }
}

fn ask<T: DeserializeOwned>(
    address: &str,
    timeout: Duration,
    patience: Duration,
    words: &[String],
) -> Result<T, RequestError> {
    let mut connection = Connection::open(address, timeout)?;
    connection.set_timeout(timeout.saturating_add(patience + ATTEMPT_MAX))?;
    connection.ask(words)
}
