//! Gives the nodes in this process their key ranges and their state, through the library's client.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_lite::future::block_on;
use logdrive::api::{Caller, GroupOperation, Request};
use logdrive::kv::Command;
use logdrive::runtime::{GroupCall, GroupClient};
use logdrive_catalog::RangeClient;
use logdrive_shard::GroupId;

use super::node::{BenchNode, leader_indexes};
use super::placement::Placement;
use crate::cli::RunArgs;
use crate::load::recorder::RunTotals;
use crate::load::{ClientKind, Sampler};
use crate::machine::key_in_range;
use crate::payload::Payloads;
use crate::progress::ProgressDisplay;
use crate::{clock, signals};

/// How long one step may take.
const PATIENCE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);
const OPERATIONS_IN_FLIGHT: usize = 64;
/// The most ranges that the catalog lists at once.
const LISTED_MAX: u64 = 256;
/// The keys and values of one entry. The engine treats entries above 16 KiB as large ones.
const ENTRY_BYTES: u64 = 15 << 10;
const BYTES_IN_FLIGHT: u64 = 8 << 20;
/// What a key and the two lengths add to a value.
const PAIR_BYTES: u64 = 16;
/// The most writes of a load that may fail and be repeated.
const RETRIES_MAX: u32 = 10_000;

/// Splits group 1 into a range for each group of `placement`, spreads their leaders, and waits until the catalog lists them.
pub(super) fn split_ranges(node: &BenchNode, placement: Placement, progress: &ProgressDisplay) -> Result<()> {
    let (Some(ranges), any, groups) = (&node.ranges, node.engine.client(GroupId(1)), placement.groups) else {
        return Ok(());
    };
    progress.status("splitting the key ranges");
    // Each round halves all ranges.
    for step in (0..groups.next_power_of_two().ilog2()).rev().map(|power| 1 << power) {
        let splits = (1 + step..=groups).step_by(2 * step as usize).map(GroupId).map(|child| {
            let argument = key_in_range(child, 0).to_be_bytes().to_vec();
            (GroupId(child.0 - step), GroupOperation::Split { child, argument })
        });
        operate(&any, splits.collect()).context("cannot split the key ranges")?;
    }
    let leaders =
        (1..=groups).map(GroupId).map(|id| (id, GroupOperation::PreferLeader { node: placement.leader(id) }));
    operate(&any, leaders.collect()).context("cannot spread the leaders of the key ranges")?;
    (1..=groups).step_by(LISTED_MAX as usize).try_for_each(|first| await_listed(ranges, first, groups))
}

fn operate(any: &GroupClient, operations: Vec<(GroupId, GroupOperation)>) -> Result<()> {
    for some in operations.chunks(OPERATIONS_IN_FLIGHT) {
        let start = |(group, operation): &(GroupId, GroupOperation)| {
            any.for_group(*group).call(Request::operate(operation.clone()), PATIENCE)
        };
        Vec::from_iter(some.iter().map(start)).into_iter().try_for_each(|call| block_on(call).map(drop))?;
        signals::check()?;
    }
    Ok(())
}

fn await_listed(ranges: &RangeClient, first: u64, groups: u64) -> Result<()> {
    let (start, from) = (clock::now_nanos(), key_in_range(GroupId(first), 0).to_be_bytes());
    loop {
        let listed = block_on(ranges.list_by(&from, clock::deadline(PATIENCE))).unwrap_or_default();
        if listed.iter().map(|range| range.group).eq((first..=groups).take(LISTED_MAX as usize)) {
            return Ok(());
        }
        ensure!(
            clock::since(start) < PATIENCE,
            "the catalog did not list the key ranges within {PATIENCE:?}"
        );
        signals::check()?;
        std::thread::sleep(POLL);
    }
}

/// Writes every key once, many to an entry.
pub(super) fn preload(
    nodes: &[BenchNode],
    arguments: &RunArgs,
    progress: &ProgressDisplay,
) -> Result<RunTotals> {
    let (workload, groups) = (arguments.workload(), arguments.cluster.groups);
    let pair_bytes = u64::from(workload.value.max) + PAIR_BYTES;
    let keys_per_entry = (ENTRY_BYTES / pair_bytes).max(1);
    let depth = (BYTES_IN_FLIGHT / (keys_per_entry * pair_bytes)).max(2) as usize;
    let (mut sampler, leaders) = (Sampler::new(&workload), leader_indexes(nodes, groups));
    let mut payloads = Payloads::new(workload.seed, u16::MAX, workload.value.max as usize);
    let (mut writes, most) = (Writes::default(), workload.key_count.div_ceil(groups));
    for first in (0..most).step_by(keys_per_entry as usize) {
        progress.status(&format!("loading the keys: {} %", first * 100 / most));
        for group in (1..=groups.min(workload.key_count)).map(GroupId) {
            let end = (workload.key_count - (group.0 - 1)).div_ceil(groups).min(first + keys_per_entry);
            let pair = |number| {
                let key = if arguments.load.client == ClientKind::Key {
                    key_in_range(group, number)
                } else {
                    number
                };
                (key.to_be_bytes(), payloads.next()[..sampler.value_bytes() as usize].to_vec())
            };
            let pairs: Vec<_> = (first..end).map(pair).collect();
            let pairs: Vec<_> = pairs.iter().map(|(key, value)| (&key[..], &value[..])).collect();
            if !pairs.is_empty() {
                let mut payload = Vec::new();
                Command::SetMany { pairs: &pairs }.encode(&mut payload);
                writes.start(
                    nodes[leaders[group.0 as usize - 1]].engine.client(group),
                    Request::write(payload),
                );
                writes.await_at_most(depth)?;
            }
        }
    }
    writes.await_at_most(0).map(|()| writes.totals)
}

#[derive(Default)]
struct Writes {
    in_flight: VecDeque<(GroupCall, GroupClient, Request)>,
    retries: u32,
    /// The number of calls in flight that began before the last pause. If they fail, they have waited already.
    paused: usize,
    totals: RunTotals,
}

impl Writes {
    fn start(&mut self, client: GroupClient, request: Request) {
        self.in_flight.push_back((client.call(request.clone(), PATIENCE), client, request));
    }

    fn await_at_most(&mut self, count: usize) -> Result<()> {
        while self.in_flight.len() > count
            && let Some((call, client, request)) = self.in_flight.pop_front()
        {
            let (start, has_paused) = (clock::now_nanos(), self.paused > 0);
            self.paused = self.paused.saturating_sub(1);
            match block_on(call) {
                Ok(_) => self.totals.acknowledged += 1,
                Err(failure) => {
                    self.retries += 1;
                    let has_hope = self.retries <= RETRIES_MAX && clock::since(start) < PATIENCE / 2;
                    let pause = self.totals.refused.count(failure.error).ok().filter(|_| has_hope);
                    let pause = pause.with_context(|| format!("cannot load the keys: {failure}"))?;
                    if !has_paused {
                        std::thread::sleep(pause);
                        self.paused = self.in_flight.len();
                    }
                    self.start(client, request);
                }
            }
            signals::check()?;
        }
        Ok(())
    }
}
