//! Losses that only `logdrive recover` ends.
//!
//! A recovery may lose acknowledged writes, so each cause first waits until all members have those up to some time. What a survivor
//! had then must be served afterwards, or be set aside if it has left its group.
//! A range that keeps its majority must lose nothing at all.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use super::aside::{self, LastRows};
use super::processes::end_together;
use crate::cluster::{Cluster, Group, listed};
use crate::operator::Operator;
use crate::options::Operation;
use crate::report::{count, now, say, should_stop, sleep_ms};
use crate::workloads::{Load, cuts, is_among_spans, wait_for_service};

/// For about this long after a recovery, a merge with a recovered range makes a new request id `Unknown`. See
/// "Request ids" in `docs/reference/database.md`.
const IDS_IN_DOUBT_MS: u64 = 7_000;

/// Harms the range of a key, at which it can be split.
pub(super) type Cause = fn(&mut Cluster, &str) -> Result<Loss>;

#[derive(Default)]
pub(super) struct Loss {
    nodes: Vec<u32>,
    /// The range that is emptied although a survivor has it.
    given_up: Option<u64>,
    /// The members of the ranges in `held` had all writes that were acknowledged before this time.
    held_at: u64,
    held: Vec<Group>,
    /// The ranges when the loss came.
    ranges: Vec<Group>,
    last_rows: Option<LastRows>,
}

impl Loss {
    fn prepare(cluster: &mut Cluster) -> Result<Loss> {
        let (held_at, held) = (now(), cluster.wait_for_members()?);
        sleep_ms(cluster.rng.u64(200..1000));
        Ok(Loss { held_at, ranges: held.clone(), held, ..Loss::default() })
    }

    fn strike(mut self, cluster: &mut Cluster, nodes: Vec<u32>) -> Loss {
        let lost = cluster.indexes(&nodes);
        end_together(cluster, &lost, Signal::KILL);
        lost.into_iter().rev().for_each(|at| cluster.retire(at));
        self.nodes = nodes;
        self
    }

    /// The writes to `key` that were acknowledged before this time must be kept.
    fn kept(&self, key: &str) -> u64 {
        let [held, range] = [&self.held, &self.ranges]
            .map(|ranges| ranges.iter().find(|it| it.has(key)).expect("they cover all keys"));
        let survives = |node: &&u32| !self.nodes.contains(node);
        if self.given_up == Some(range.id) {
            0
        } else if range.voters.iter().filter(survives).count() * 2 > range.voters.len() {
            u64::MAX
        } else if range.voters.iter().chain(&range.copies).filter(survives).any(|node| held.is_on(*node)) {
            self.held_at
        } else {
            0
        }
    }
}

pub(super) fn run(
    cluster: &mut Cluster,
    operator: &mut Operator,
    load: &Load,
    cause: Cause,
) -> Result<String> {
    let (options, mut client) = (cluster.options, cluster.client("audits"));
    let cut = cluster.rng.choice(cuts(options)).context("there are no keys")?;
    aside::delete_files(cluster)?;
    let (rules, _) = cluster.wait_for(options.long_patience(), Cluster::rules)?;
    let mut loss = cause(cluster, &cut)?;
    let flags = match loss.given_up {
        Some(group) => format!("--give-up {group}"),
        None => format!("--lost {}", listed(&loss.nodes)),
    };
    let story = format!("{flags}, with the ranges {:?}", loss.ranges);
    let context = || story.clone();
    load.paused(|| {
        count("recoveries", "begun");
        recover(cluster, &flags)?;
        load.each(|workload| workload.reopen(&mut client))?;
        wait_for_service(&mut client, options.long_patience())?;
        sleep_ms(IDS_IN_DOUBT_MS);
        if let Some(rows) = loss.last_rows.take()
            && let Some(key) = rows.find(cluster)?
        {
            loss.given_up = loss.ranges.iter().find(|range| range.has(&key)).map(|range| range.id);
        }
        load.each(|workload| workload.resume(&mut client, &|key| loss.kept(key)))
    })
    .with_context(context)?;
    cluster.wait_for_operations();
    cluster.wait_for_repairs();
    cluster.ranges()?;
    let (kept, is_in_doubt) = cluster.wait_for(options.long_patience(), Cluster::rules)?;
    ensure!(kept == rules || is_in_doubt, "the rules {rules:?} became {kept:?} after {story}");
    ensure!(!should_stop(), "the cluster is not well after {story}");
    operator.perform(Operation::Backup, &cluster.admin.wait()).with_context(context)?;
    count("recoveries", "done");
    regrow(cluster)?;
    Ok(flags)
}

/// Loses a bare majority of the range's voters, or sometimes further nodes. Ranges may then survive only as copies, or not at all.
pub(super) fn lose_majority(cluster: &mut Cluster, cut: &str) -> Result<Loss> {
    let (range, order) = (cluster.range_of(cut)?, cluster.shuffled());
    let mut nodes = cluster.ids(&order);
    nodes.sort_by_key(|node| !range.voters.contains(node));
    let count = range.voters.len() / 2 + 1;
    nodes.truncate(if cluster.chance(60) { count } else { cluster.rng.usize(count..nodes.len()) });
    Ok(Loss::prepare(cluster)?.strike(cluster, nodes))
}

/// While one voter is down, its range splits and one half moves away. It returns as the last member of the other half.
pub(super) fn leave_stale_survivor(cluster: &mut Cluster, cut: &str) -> Result<Loss> {
    let range = cluster.merge(cut)?;
    let (survivor, lost) = spare_one(cluster, &range)?;
    let moves_lower = cluster.chance(75);
    let read = || LastRows::read(&cluster.client("audits"), &range, cut);
    // An automatic split may have ended the range between the cut and its mark.
    let last_rows = (!is_among_spans(cut) && range.has(&format!("{cut}!"))).then(read).transpose()?;
    let (at, mut loss) = (cluster.indexes(&[survivor])[0], Loss::prepare(cluster)?);
    // After SIGKILL, it could lack entries that it has applied.
    cluster.hosts[at].stop(Signal::TERM);
    cluster.directory.remove(survivor);
    cluster.split(cut)?;
    let mut voters = cluster.directory.nodes();
    voters.retain(|node| !lost.contains(node));
    if !voters.is_empty() {
        let first = String::from_utf8_lossy(&range.keys.start);
        let half = if moves_lower { &first } else { cut };
        cluster.move_range(half, &voters)?;
        // If it is still a voter of the parent, the rows must be served.
        loss.last_rows = last_rows.filter(|_| moves_lower);
        say(format_args!(
            "node {survivor} has missed a split at {cut}, and a move of the half from {half:?} on"
        ));
    }
    loss.ranges = cluster.ranges()?;
    let loss = loss.strike(cluster, lost);
    let at = cluster.indexes(&[survivor])[0];
    cluster.hosts[at].start();
    cluster.directory.add(survivor, cluster.hosts[at].address());
    let end = cluster.wait_for_start(at)?;
    ensure!(end.is_none(), "node {survivor} ended with {end:?}:\n{}", cluster.hosts[at].log_tail());
    // It may hear of the move meanwhile.
    sleep_ms(cluster.one_of(&[0, 6000, 12_000]));
    Ok(loss)
}

/// Merges are asked for just before the loss, or after it from a catalog that is on the survivor.
pub(super) fn interrupt_merges(cluster: &mut Cluster, cut: &str) -> Result<Loss> {
    let range = cluster.merge(cut)?;
    let (survivor, lost) = spare_one(cluster, &range)?;
    let mut keys = cuts(cluster.options);
    keys.retain(|key| range.has(key) && !range.starts_at(key));
    let mut merges = Vec::new();
    for key in cluster.rng.choose_multiple(keys, 3) {
        merges.push(format!("group merge {} --wait 0 --timeout-ms 2000", cluster.split(&key)?.id));
    }
    let is_late = cluster.chance(65);
    if is_late {
        cluster.insist(&format!("group move --catalog --to {survivor} --wait 30"))?;
    }
    cluster.wait_for_operations();
    let loss = Loss::prepare(cluster)?;
    let (early, late) = merges.split_at(if is_late { 0 } else { merges.len() });
    let ask = |cluster: &mut Cluster, line: &String| {
        let is_accepted = cluster.admin.run(line)?.code == Some(0);
        count("pending merges", if is_accepted { "accepted" } else { "refused" });
        anyhow::Ok(())
    };
    early.iter().try_for_each(|line| ask(cluster, line))?;
    let loss = loss.strike(cluster, lost);
    late.iter().try_for_each(|line| ask(cluster, line))?;
    Ok(loss)
}

pub(super) fn stop_range(cluster: &mut Cluster, cut: &str) -> Result<Loss> {
    let (range, client) = (cluster.split(cut)?, cluster.client("poison"));
    cluster.wait_for_operations();
    let loss = Loss::prepare(cluster)?;
    cluster.wait_for(cluster.options.long_patience(), |cluster| {
        let outcome = client.write(cut, "panic");
        for at in cluster.indexes(&range.voters) {
            ensure!(cluster.has_stopped_group(at)?, "a voter of {range:?} has not stopped: {outcome:?}");
        }
        Ok(())
    })?;
    Ok(Loss { given_up: Some(range.id), ..loss })
}

/// One voter, and all the others.
fn spare_one(cluster: &mut Cluster, range: &Group) -> Result<(u32, Vec<u32>)> {
    let mut voters = range.voters.clone();
    ensure!(voters.len() > 2, "too few voters are left: {range:?}");
    Ok((voters.swap_remove(cluster.rng.usize(..voters.len())), voters))
}

/// Repeats the command if it fails, as its messages ask. Unchecked writes go on meanwhile.
fn recover(cluster: &mut Cluster, flags: &str) -> Result<()> {
    let line = format!("recover {flags} --yes --empty-lost {}", cluster.admin.wait());
    let (has_ended, mut client) = (AtomicBool::new(false), cluster.client("probes"));
    let report = std::thread::scope(|threads| {
        threads.spawn(|| {
            while !has_ended.load(Ordering::Relaxed) {
                _ = wait_for_service(&mut client, Duration::ZERO);
                sleep_ms(200);
            }
        });
        let report = cluster.wait_for(cluster.options.long_patience(), |cluster| {
            cluster.admin.run(&line)?.success().inspect_err(|error| {
                count("recoveries", "failed attempts");
                say(error);
                sleep_ms(1000);
            })
        });
        has_ended.store(true, Ordering::Relaxed);
        report
    })?;
    Ok(std::fs::write(cluster.sandbox.directory.join("last-recovery.json"), report.to_string())?)
}

/// Adds a node for each lost one.
fn regrow(cluster: &mut Cluster) -> Result<()> {
    let survivor = cluster.hosts[0].address();
    let regions = cluster.options.regions();
    for (region, rank) in (0..cluster.options.nodes).map(|at| (at % regions + 1, at / regions)) {
        if cluster.hosts.iter().filter(|host| host.region == region).count() <= rank as usize {
            let at = cluster.join(region)?;
            let node = &cluster.hosts[at].node;
            let line = format!("node add {} --peers {} --clients {}", node.id, node.peers, node.clients);
            cluster.wait_for(cluster.options.long_patience(), |cluster| {
                cluster.admin.run_at(survivor, &line)?.success()
            })?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(held: &[u32], voters: &[u32], copies: &[u32]) -> u64 {
        let range =
            |voters: &[u32]| vec![Group { voters: voters.into(), copies: copies.into(), ..Group::default() }];
        Loss {
            nodes: vec![1, 2, 3],
            given_up: None,
            last_rows: None,
            held_at: 7,
            held: range(held),
            ranges: range(voters),
        }
        .kept("key")
    }

    #[test]
    fn surviving_majority_keeps_everything() {
        assert_eq!(kept(&[1, 2, 3], &[3, 4, 5], &[]), u64::MAX);
    }

    #[test]
    fn surviving_member_keeps_what_it_held() {
        assert_eq!(kept(&[1, 2, 4], &[1, 2, 4], &[]), 7);
        assert_eq!(kept(&[1, 2, 3], &[1, 2, 3], &[4]), 7);
        assert_eq!(kept(&[1, 2, 4], &[1, 2, 3], &[]), 0);
    }
}
