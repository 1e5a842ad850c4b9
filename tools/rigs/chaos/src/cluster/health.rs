//! Waits until a cluster works. A wait that runs out is a violation.

use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::admin::Admin;
use super::host::Host;
use super::nodes::Cluster;
use crate::client::{Command, Connection, Reply, command};
use crate::report::{after, require, retry, say, should_stop, violation};

impl Cluster {
    pub(crate) fn check_alive(&mut self) {
        self.hosts.iter_mut().for_each(Host::check_alive);
    }

    /// Repeats `attempt` for at most `time`, and watches the processes meanwhile. A violation ends the wait.
    pub(crate) fn wait_for<T>(
        &mut self,
        time: Duration,
        mut attempt: impl FnMut(&mut Cluster) -> Result<T>,
    ) -> Result<T> {
        retry(time, || {
            self.check_alive();
            match attempt(self) {
                Err(error) if !should_stop() => Err(error),
                result => Ok(result),
            }
        })?
    }

    /// Waits until a new cluster has its catalog, and gives each group its number of replicas.
    pub(crate) fn form(&mut self) -> Result<()> {
        let (time, replicas) = (self.options.long_patience(), self.options.replicas);
        self.wait_for(time, |cluster| {
            cluster.hosts.iter().try_for_each(|host| check_cores(&cluster.admin, host, false))?;
            let line = format!("rebalance --replicas {replicas} {}", cluster.admin.wait());
            cluster.admin.run(&line)?.success()
        })
        .context("the cluster did not form")?;
        Ok(())
    }

    /// Every core of every node answers, hears its peers, and knows a leader of each group. Leaders alone would not show that.
    pub(crate) fn wait_for_cores(&mut self, time: Duration) {
        let is_alone = self.hosts.len() == 1;
        for at in self.all() {
            if require(
                "healthy nodes",
                self.wait_for(time, |cluster| check_cores(&cluster.admin, &cluster.hosts[at], is_alone)),
            )
            .is_none()
            {
                self.hosts[at].save_stacks();
            }
        }
    }

    /// No node lacks data or space, so that the cluster can bear the loss of one.
    pub(crate) fn wait_for_repairs(&mut self) {
        let time = self.options.long_patience();
        self.wait_for_cores(time);
        let is_repaired = |admin: &Admin, host: &Host| {
            let status = status(admin, host)?;
            let is_intact = |core: &Value| {
                core["damaged"] == 0 && core["stopped"] == 0 && core["log_out_of_space"] == false
            };
            ensure!(cores(&status).iter().all(is_intact), "node {}: {}", host.node.id, status["cores"]);
            Ok(())
        };
        require(
            "repairs",
            self.wait_for(time, |cluster| {
                cluster.hosts.iter().try_for_each(|host| is_repaired(&cluster.admin, host))
            }),
        );
    }

    /// Lets a drained node lead again.
    pub(crate) fn end_drain(&mut self, at: usize) {
        let line = format!("node drain {} --undo", self.hosts[at].node.id);
        require("admin commands", self.insist(&line));
    }

    /// Repeats an admin command until it succeeds.
    pub(crate) fn insist(&mut self, line: &str) -> Result<Value> {
        self.wait_for(self.options.long_patience(), |cluster| cluster.admin.run(line)?.success())
    }

    /// Whether a group has stopped on this node.
    pub(crate) fn has_stopped_group(&self, at: usize) -> Result<bool> {
        Ok(cores(&status(&self.admin, &self.hosts[at])?).iter().any(|core| core["stopped"] != 0))
    }

    /// Waits until a node that was started answers or has ended. Returns its status in the latter case.
    pub(crate) fn wait_for_start(&mut self, at: usize) -> Result<Option<ExitStatus>> {
        let host = &mut self.hosts[at];
        retry(self.options.long_patience(), || match host.node.poll_end() {
            None => status(&self.admin, host).map(|_| None),
            ended => Ok(ended),
        })
    }

    /// The catalog has finished what it accepted.
    pub(crate) fn wait_for_operations(&mut self) {
        let has_ended = self.wait_for(self.options.long_patience(), |cluster| {
            let overview = cluster.admin.run("node list")?.success()?;
            let running = overview["running"].as_array().context("`node list` has no field `running`")?;
            ensure!(
                running.is_empty() && overview["queued"] == 0,
                "still under way: {}",
                overview["running"]
            );
            Ok(())
        });
        require("operations end", has_ended);
    }

    /// All replicas of every group have the same state.
    pub(crate) fn compare_digests(&mut self, when: &str) {
        // A group may move or end while it is compared.
        let compared = self.wait_for(self.options.long_patience(), |cluster| {
            let wait = 10 + cluster.options.bulk_patience().as_secs() / 2;
            let answer = cluster.admin.run(&format!("group digest all --wait {wait}"))?;
            let groups = answer.json["groups"].as_array().into_iter().flatten();
            let different: Vec<_> = groups.filter(|group| group["verdict"] == "different").collect();
            if !different.is_empty() {
                violation("digests", format_args!("{when}: {}", serde_json::to_string(&different)?));
                return Ok(());
            }
            let equal = answer.success()?["equal"].as_u64().unwrap_or(0);
            ensure!(equal >= cluster.options.configured_groups(), "only {equal} groups were compared");
            say(format_args!("{when}: the replicas of {equal} groups are equal"));
            Ok(())
        });
        require("digests", compared.context(when.to_owned()));
    }

    /// The feature level in use on a node, and the highest of its build.
    pub(crate) fn levels(&mut self, at: usize) -> Result<(u64, u64)> {
        let status = self
            .wait_for(self.options.long_patience(), |cluster| status(&cluster.admin, &cluster.hosts[at]))?;
        status["level"].as_u64().zip(status["level_max"].as_u64()).context("the status has no feature levels")
    }

    /// Checks the logs, and ends all processes.
    pub(crate) fn shut_down(&mut self) {
        self.check_alive();
        self.hosts.iter_mut().for_each(Host::retire);
    }
}

fn check_cores(admin: &Admin, host: &Host, is_alone: bool) -> Result<()> {
    let status = status(admin, host)?;
    let is_well = |core: &Value| core["leaderless"] == 0 && (is_alone || core["links_alive"] != 0);
    let cores = cores(&status);
    ensure!(!cores.is_empty() && cores.iter().all(is_well), "node {}: {}", host.node.id, status["cores"]);
    Ok(())
}

fn cores(status: &Value) -> &[Value] {
    status["cores"].as_array().map_or(&[], Vec::as_slice)
}

fn status(admin: &Admin, host: &Host) -> Result<Value> {
    if admin.directory.secrets.is_none() {
        return ask(host, command!["LOGDRIVE", "STATUS"]);
    }
    // A `Connection` has no TLS.
    let answer = admin.run_at(host.address(), "status")?;
    let mut reports = answer.json["nodes"].as_array().into_iter().flatten().map(|node| &node["report"]);
    reports.find(|report| report["node"] == host.node.id).cloned().with_context(|| answer.to_string())
}

pub(super) fn ask(host: &Host, question: Command) -> Result<Value> {
    let id = host.node.id;
    let mut connection = Connection::open(host.address()).with_context(|| format!("node {id}"))?;
    let (replies, error) = connection.exchange(&[question], after(Duration::from_secs(5)));
    let [Reply::Text(json)] = &replies[..] else {
        bail!("node {id} gives no status: {replies:?}, {error:?}")
    };
    Ok(serde_json::from_str(json)?)
}
