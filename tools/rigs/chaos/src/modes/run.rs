//! What all modes share: the start, the order of their events, and the final checks.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use fastrand::Rng;

use super::restore::check_backups;
use crate::cluster::Cluster;
use crate::operator::Operator;
use crate::options::{Operation, Options};
use crate::report::{after, count, now, require, say, should_stop};
use crate::sandbox::Sandbox;
use crate::workloads::{
    Ballast, Expiry, Ledgers, Load, Pipelines, Queues, RandomCommands, Registers, Transactions, rows, tags,
    wait_for_service,
};

pub(super) struct Run {
    pub(super) cluster: Cluster,
    pub(super) operator: Operator,
    pub(super) load: Load,
    /// Only Redis nodes have them.
    pub(super) registers: Option<Arc<Registers>>,
}

impl Run {
    /// Creates a cluster of `binary`, and starts the workloads that every release must pass.
    pub(super) fn start(options: &'static Options, sandbox: &'static Sandbox, binary: &Path) -> Result<Run> {
        let mut cluster = Cluster::prepare(options, sandbox, 1, options.nodes)?;
        cluster.bootstrap(binary);
        cluster.form()?;
        let mut run = Run {
            operator: Operator::new(cluster.admin.fork()),
            load: Load::new(options, &cluster.directory, cluster.rng.fork()),
            registers: None,
            cluster,
        };
        if options.has_rows() {
            let tags = tags(options);
            for tag in tags.iter().step_by(tags.len() / options.groups as usize).skip(1) {
                run.cluster.split(tag)?;
            }
            match options.transactions {
                true => run.load.start(Arc::new(Transactions::new(options)))?,
                false => rows::start(&mut run.load, options)?,
            }
        } else {
            let registers = Arc::new(Registers::new(options, sandbox.directory.clone()));
            run.load.start(Arc::new(Queues::new(options)))?;
            run.load.start(run.registers.insert(registers).clone())?;
            run.load.start(Arc::new(Ledgers::new(options)))?;
            run.load.start(Arc::new(RandomCommands::new(options)))?;
        }
        run.load.start(Arc::new(Ballast::new(options)))?;
        say(format_args!("{} nodes serve {} groups", options.nodes, options.groups));
        Ok(run)
    }

    /// Starts the workloads that release da519fc fails.
    pub(super) fn start_remaining_workloads(&mut self) -> Result<()> {
        if self.cluster.options.has_rows() {
            return Ok(());
        }
        self.load.start(Arc::new(Pipelines::new(self.cluster.options)))?;
        self.load.start(Arc::new(Expiry::new(self.cluster.options)))
    }

    /// Gives a command on a healthy cluster, where it must succeed.
    pub(super) fn operate(&mut self, operation: Operation) {
        let (options, wait) = (self.cluster.options, self.operator.admin.wait());
        // The policy or a rule may get to a group first.
        let time =
            if options.automatic || options.has_rules() { options.long_patience() } else { Duration::ZERO };
        // A transfer then waits in vain for its group or voter, and must leave time for another choice.
        let is_racing = operation == Operation::Transfer && !time.is_zero();
        let wait = if is_racing { format!("--wait {}", time.as_secs() / 6) } else { wait };
        let line = self.cluster.wait_for(time, |_| self.operator.perform(operation, &wait));
        require("planned operations", line).inspect(|line| say(line));
    }

    /// Waits until all nodes work, and all slots take writes.
    pub(super) fn wait_for_service(&mut self) {
        let (patience, mut client) = (self.cluster.options.patience(), self.cluster.client("probes"));
        self.cluster.check_alive();
        require("service", wait_for_service(&mut client, patience));
        self.cluster.wait_for_cores(patience);
    }

    /// Stops the load, and checks the histories, the replicas and the backups.
    pub(super) fn finish(mut self) -> Result<()> {
        self.check()?;
        self.shut_down()
    }

    /// The part of [`Run::finish`] that leaves the cluster running.
    pub(super) fn check(&mut self) -> Result<()> {
        let options = self.cluster.options;
        if !should_stop() {
            self.wait_for_service();
            self.wait_for_answers();
            if options.automatic {
                require("automatic placement", self.count_decisions());
            }
            require("placement", self.cluster.wait_for_arrival());
            self.take_last_backup();
        }
        self.load.stop()?;
        self.load.check();
        if !should_stop() {
            self.cluster.wait_for_operations();
            self.cluster.compare_digests("at the end");
        }
        Ok(())
    }

    /// The rest of it.
    pub(super) fn shut_down(mut self) -> Result<()> {
        self.cluster.shut_down();
        let peak = self.cluster.hosts.iter().map(|host| host.peak_bytes).max().unwrap_or(0);
        say(format_args!("no node has used more than {} MiB", peak >> 20));
        if should_stop() { Ok(()) } else { check_backups(self.cluster, &self.operator.backups, &self.load) }
    }

    /// On a slow machine, a short run can be over before each workload has had an answer.
    pub(super) fn wait_for_answers(&mut self) {
        let answered = self.cluster.wait_for(self.cluster.options.patience(), |_| {
            let names = self.load.unanswered();
            ensure!(names.is_empty(), "no request of {names:?} was answered");
            Ok(())
        });
        require("service", answered);
    }

    fn take_last_backup(&mut self) {
        let (options, wait) = (self.cluster.options, self.operator.admin.wait());
        if options.operations.contains(&Operation::Backup) {
            let taken = self
                .cluster
                .wait_for(options.long_patience(), |_| self.operator.perform(Operation::Backup, &wait));
            require("backups", taken);
        }
    }

    fn count_decisions(&mut self) -> Result<()> {
        self.cluster.wait_for(self.cluster.options.long_patience(), |cluster| {
            let overview = cluster.admin.run("node list")?.success()?;
            let decisions = overview["ranges"]["decisions"].as_array().context("it is not switched on")?;
            ensure!(!decisions.is_empty(), "the policy has decided nothing");
            decisions.iter().for_each(|_| count("policy", "recent decisions"));
            Ok(())
        })
    }
}

/// Deals all `events` in random order, again and again. It ends when the time is over and each has had its turn, or on a violation.
pub(super) fn schedule<T: Copy>(events: &[T], time: Duration, mut rng: Rng) -> impl Iterator<Item = T> {
    let (deadline, count, mut events) = (after(time), events.len(), events.to_vec());
    (0..).take_while(move |turn| count > 0 && (*turn < count || now() < deadline) && !should_stop()).map(
        move |turn| {
            if turn % count == 0 {
                rng.shuffle(&mut events);
            }
            events[turn % count]
        },
    )
}
