//! A database's life, by the procedures of `docs/operate`. Only the loss of a node may cause errors.
//!
//! Two of the last three nodes run without a restart from the upgrade on, and the third from its first start, so a leak adds up.

use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::json;

use super::run::Run;
use super::upgrade::raise_level;
use super::wear;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::options::{Operation, Options};
use crate::report::{now, require, say, seconds, should_stop, sleep_ms, sleep_until};
use crate::sandbox::Sandbox;
use crate::workloads::rows::{Bulk, start_spans};

const CHECK: &str = "the steps";
/// Restored clusters take the ids below it.
const NEW_CLUSTER: u64 = 4;

type Step = fn(&mut Life) -> Result<()>;

/// Each step begins at this percentage of `--seconds`, or as soon after as it can.
const STEPS: [(u64, &str, Step); 14] = [
    (0, "load half of the rows", |life| life.change_blocks(0..Bulk::BLOCKS / 2, 8, Bulk::load)),
    (9, "back up", Life::back_up),
    (12, "upgrade", Life::upgrade),
    (17, "load the other half", |life| life.change_blocks(Bulk::BLOCKS / 2..Bulk::BLOCKS, 25, Bulk::load)),
    (26, "grow to five nodes", Life::grow),
    (36, "back up", Life::back_up),
    (40, "lose a node", Life::lose_node),
    (49, "change the settings", |life| change_settings(&mut life.run.cluster)),
    (50, "replace the authority and the certificates", Life::change_certificates),
    (52, "verify all rows", Life::verify),
    (55, "delete nine rows in ten", |life| life.change_blocks(0..Bulk::BLOCKS, 59, Bulk::thin)),
    (63, "shrink to three nodes", Life::shrink),
    (76, "back up, and check the histories", |life| life.run.check()),
    (78, "compare with a new cluster", Life::compare),
];

struct Life {
    run: Run,
    bulk: Arc<Bulk>,
    /// A hundredth of `--seconds`.
    percent_ns: u64,
}

pub(super) fn run(options: &'static Options, sandbox: &'static Sandbox) -> Result<()> {
    let old = options.old.as_deref().context("the mode `life` needs --old")?;
    let bulk = Arc::new(Bulk::new(options.bulk_bytes().context("the mode `life` needs --megabytes")?));
    let mut run = Run::start(options, sandbox, old)?;
    run.operator.admin.binary = old.to_owned();
    run.load.start(bulk.clone())?;
    let mut life = Life { run, bulk, percent_ns: options.seconds * 10_000_000 };
    for (percent, name, step) in STEPS {
        while now() < percent * life.percent_ns && !should_stop() {
            life.run.cluster.check_alive();
            sleep_ms(250);
        }
        ensure!(!should_stop(), "the next step would have been to {name}");
        say(format_args!("== {name}"));
        let begun = now();
        require(CHECK, step(&mut life).context(name));
        let (took, slowest) = (seconds(now() - begun), seconds(life.bulk.take_slowest_ns()));
        say(format_args!("that took {took:.1} s, and the slowest request for a bulk row {slowest:.2} s"));
        require(CHECK, wear::footprint(&mut life.run.cluster));
    }
    say("== restore backups");
    life.run.shut_down()
}

impl Life {
    /// Visits the blocks of these turns out of order, at a pace that ends at `percent` of the time.
    fn change_blocks(
        &mut self,
        turns: Range<usize>,
        percent: u64,
        change: fn(&Bulk, &Client, usize) -> Result<()>,
    ) -> Result<()> {
        let (client, begun) = (self.run.cluster.client("bulk changes"), now());
        let turn_ns = (percent * self.percent_ns).saturating_sub(begun) / turns.len() as u64;
        for (done, turn) in (0..).zip(turns).take_while(|_| !should_stop()) {
            sleep_until(begun + done * turn_ns);
            self.run.cluster.check_alive();
            change(&self.bulk, &client, turn * 37 % Bulk::BLOCKS)?;
        }
        Ok(())
    }

    fn back_up(&mut self) -> Result<()> {
        self.run.operator.perform(Operation::Backup, &self.run.cluster.admin.wait()).map(drop)
    }

    fn upgrade(&mut self) -> Result<()> {
        let Run { cluster, operator, .. } = &mut self.run;
        operator.admin.binary = cluster.options.binary.clone();
        for at in cluster.shuffled() {
            restart(cluster, at)?;
            sleep_until(now() + self.percent_ns / 2);
        }
        let (_, level) = cluster.levels(0)?;
        raise_level(&mut self.run, level, None)?;
        self.run.cluster.compare_digests("upgraded");
        start_spans(&mut self.run.load)
    }

    fn grow(&mut self) -> Result<()> {
        let cluster = &mut self.run.cluster;
        for _ in 0..2 {
            let at = cluster.join(1)?;
            let node = &cluster.hosts[at].node;
            command(
                cluster,
                &format!("node add {} --peers {} --clients {}", node.id, node.peers, node.clients),
            )?;
            cluster.insist("status")?;
        }
        wait_for_placement(cluster)?;
        cluster.wait_for_arrival()
    }

    /// A founder dies, and the cluster restores its replicas by itself.
    fn lose_node(&mut self) -> Result<()> {
        let cluster = &mut self.run.cluster;
        let at = cluster.rng.usize(..3);
        let id = cluster.hosts[at].node.id;
        cluster.directory.set_failing(true);
        cluster.retire(at);
        let repaired = wait_for_placement(cluster);
        cluster.directory.set_failing(false);
        require(CHECK, repaired);
        command(cluster, &format!("node remove {id}"))?;
        cluster.insist("status").map(drop)
    }

    /// Links outlast their certificates, so a restart shows that new ones work. That node is the one that leaves later.
    fn change_certificates(&mut self) -> Result<()> {
        let cluster = &mut self.run.cluster;
        cluster.replace_authority()?;
        cluster.insist("status")?;
        restart(cluster, cluster.hosts.len() - 1)
    }

    fn verify(&mut self) -> Result<()> {
        let rows = self.bulk.audit(&self.run.cluster.client("audits"), now())?;
        say(format_args!("all {rows} bulk rows are right"));
        Ok(())
    }

    fn shrink(&mut self) -> Result<()> {
        let cluster = &mut self.run.cluster;
        let at = cluster.hosts.len() - 1;
        let id = cluster.hosts[at].node.id;
        command(cluster, &format!("node drain {id} --replicas {}", cluster.admin.wait()))?;
        command(cluster, &format!("node remove {id}"))?;
        stop(cluster, at);
        cluster.retire(at);
        wait_for_placement(cluster)
    }

    fn compare(&mut self) -> Result<()> {
        let aged = &mut self.run.cluster;
        let (options, mut client) = (aged.options, aged.client("audits"));
        self.run.load.each(|workload| workload.release_feeds(&mut client))?;
        let mut new = Cluster::prepare(options, aged.sandbox, NEW_CLUSTER, options.nodes)?;
        new.bootstrap(&options.binary);
        new.form()?;
        change_settings(&mut new)?;
        let rows = self.bulk.copy(&client, &new.client("audits"))?;
        say(format_args!("a new cluster has the remaining {rows} rows"));
        for cluster in [&mut *aged, &mut new] {
            require(CHECK, wait_for_placement(cluster));
            self.bulk.audit(&cluster.client("audits"), now())?;
        }
        new.compare_digests("the new cluster");
        let compared = wear::compare([aged, &mut new], &self.bulk, self.percent_ns);
        new.shut_down();
        compared
    }
}

/// A planned command must succeed at once. After a violation it is repeated, for the sake of `--keep-going`.
fn command(cluster: &mut Cluster, line: &str) -> Result<()> {
    let attempt = |cluster: &mut Cluster| cluster.admin.run_at(cluster.hosts[0].address(), line)?.success();
    if require(CHECK, attempt(cluster)).is_none() {
        cluster.wait_for(cluster.options.long_patience(), attempt)?;
    }
    say(line);
    Ok(())
}

/// The node then runs the new release.
fn restart(cluster: &mut Cluster, at: usize) -> Result<()> {
    command(cluster, &format!("node can-stop {} {}", cluster.hosts[at].node.id, cluster.admin.wait()))?;
    stop(cluster, at);
    cluster.hosts[at].binary = cluster.options.binary.clone();
    cluster.hosts[at].start();
    cluster.insist("status").map(drop)
}

fn stop(cluster: &mut Cluster, at: usize) {
    let (id, status) = (cluster.hosts[at].node.id, cluster.hosts[at].stop(Signal::TERM));
    require(CHECK, status.filter(|it| it.success()).context(format!("node {id} stopped with {status:?}")));
}

fn change_settings(cluster: &mut Cluster) -> Result<()> {
    cluster.edit_settings(&cluster.all(), |_| {
        vec![
            ("log.writes_in_flight", json!(8)),
            ("log.batch_bytes", json!(512 << 10)),
            ("snapshots.compression", json!("lz4")),
            ("snapshots.transfers", json!(2)),
            ("ranges.tolerance_percent", json!(15)),
        ]
    })
}

/// Waits until the catalog has nothing left to do, and exactly the present nodes have replicas. It gets no help.
fn wait_for_placement(cluster: &mut Cluster) -> Result<()> {
    cluster.wait_for(cluster.options.long_patience(), |cluster| {
        sleep_ms(2000);
        // It exits with 5 while a node is down.
        let overview = cluster.admin.run("node list")?.json;
        for field in ["waits", "running"] {
            ensure!(overview[field].as_array().is_some_and(Vec::is_empty), "{field}: {}", overview[field]);
        }
        let mut voters = Vec::from_iter(cluster.admin.groups()?.into_iter().flat_map(|group| group.voters));
        voters.sort_unstable();
        voters.dedup();
        ensure!(voters == cluster.ids(&cluster.all()), "the replicas are on {voters:?}");
        Ok(())
    })
}
