//! Creating a cluster, choosing its nodes for a fault, and cutting and healing its network.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use fastrand::Rng;

use super::admin::Admin;
use super::config;
use super::host::Host;
use super::network::Filter;
use crate::client::{Client, Directory};
use crate::options::Options;
use crate::sandbox::Sandbox;

pub(crate) struct Cluster {
    /// The present members. Faults name them by their index here.
    pub(crate) hosts: Vec<Host>,
    pub(crate) admin: Admin,
    pub(crate) directory: Directory,
    pub(crate) rng: Rng,
    pub(crate) options: &'static Options,
    pub(crate) sandbox: &'static Sandbox,
    /// The highest node id so far.
    last_id: u32,
    id: u64,
    files: PathBuf,
}

impl Cluster {
    /// The machines and configurations of a cluster, with nothing started. Its `id` must be new in this run.
    pub(crate) fn prepare(
        options: &'static Options,
        sandbox: &'static Sandbox,
        id: u64,
        nodes: u32,
    ) -> Result<Cluster> {
        let mut rng = Rng::with_seed(options.seed ^ id << 56);
        let files = sandbox.directory.join(format!("cluster-{id}"));
        fs::create_dir(&files)?;
        let directory = Directory::new(options.bulk_bytes().map(|_| files.clone()));
        let admin = Admin {
            binary: options.binary.clone(),
            rng: rng.fork(),
            directory: directory.clone(),
            options,
            sandbox,
        };
        let mut cluster =
            Cluster { hosts: Vec::new(), admin, directory, rng, options, sandbox, last_id: 0, id, files };
        (0..nodes).try_for_each(|at| cluster.create_host(at % options.regions() + 1))?;
        cluster.all().into_iter().try_for_each(|at| cluster.configure(at))?;
        cluster.all().into_iter().try_for_each(|at| cluster.secure(at))?;
        Ok(cluster)
    }

    /// Starts all nodes for the first time, with `binary`.
    pub(crate) fn bootstrap(&mut self, binary: &Path) {
        for host in &mut self.hosts {
            host.binary = binary.to_owned();
            host.start_with(&["--bootstrap"]);
        }
    }

    /// Starts all nodes for the first time, from the backup that these arguments of `restore` name.
    pub(crate) fn restore(&mut self, backup: &str) -> Result<()> {
        for host in &self.hosts {
            let config = host.node.config.strip_prefix(&self.sandbox.directory)?.display();
            self.admin.run_offline(&format!("restore {backup} --config ../{config}"))?.success()?;
        }
        self.hosts.iter_mut().for_each(Host::start);
        Ok(())
    }

    /// Starts a new node that the others do not know yet, and returns its index.
    pub(crate) fn join(&mut self, region: u32) -> Result<usize> {
        self.create_host(region)?;
        let at = self.hosts.len() - 1;
        self.configure(at)?;
        self.secure(at)?;
        self.hosts[at].start_with(&["--join"]);
        Ok(at)
    }

    /// Ends a node for good. The indexes behind it change.
    pub(crate) fn retire(&mut self, at: usize) {
        let mut host = self.hosts.remove(at);
        self.directory.remove(host.node.id);
        host.retire();
    }

    fn create_host(&mut self, region: u32) -> Result<()> {
        self.last_id += 1;
        let host =
            Host::create(self.options, self.sandbox, &self.files, (self.last_id, region), self.rng.fork())?;
        self.directory.add(host.node.id, host.address());
        self.hosts.push(host);
        Ok(())
    }

    /// Writes a node's configuration for its next start.
    pub(crate) fn configure(&mut self, at: usize) -> Result<()> {
        let host = &self.hosts[at];
        let text = config::text(self.options, self.sandbox, self.id, host, &self.hosts, &mut self.rng);

        fs::write(&host.node.config, text)
            .with_context(|| format!("cannot write {}", host.node.config.display()))
    }

    pub(crate) fn client(&mut self, name: &'static str) -> Client {
        Client::new(name, self.options, &self.directory, self.rng.fork())
    }

    pub(crate) fn chance(&mut self, percent: u32) -> bool {
        self.rng.u32(..100) < percent
    }

    pub(crate) fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.usize(..choices.len())]
    }

    pub(crate) fn all(&self) -> Vec<usize> {
        (0..self.hosts.len()).collect()
    }

    pub(crate) fn any(&mut self) -> usize {
        self.rng.usize(..self.hosts.len())
    }

    pub(crate) fn any_but(&mut self, at: usize) -> usize {
        (at + self.rng.usize(1..self.hosts.len())) % self.hosts.len()
    }

    /// Mostly one node, and otherwise up to a majority.
    pub(crate) fn some(&mut self) -> Vec<usize> {
        let count = if self.chance(70) { 1 } else { self.rng.usize(1..=self.hosts.len() / 2 + 1) };
        self.shuffled()[..count].to_vec()
    }

    /// All nodes with this chance, and otherwise some.
    pub(crate) fn all_or_some(&mut self, percent: u32) -> Vec<usize> {
        let some = self.some();
        if self.chance(percent) { self.all() } else { some }
    }

    pub(crate) fn shuffled(&mut self) -> Vec<usize> {
        let mut all = self.all();
        self.rng.shuffle(&mut all);
        all
    }

    /// Mostly the node that leads the most groups.
    pub(crate) fn leader(&mut self) -> usize {
        let (any, groups) = (self.any(), self.admin.groups().unwrap_or_default());
        let led = |at: &usize| groups.iter().filter(|group| group.leader == self.hosts[*at].node.id).count();
        let busiest = self.all().into_iter().max_by_key(led);
        busiest.filter(|_| self.chance(70)).unwrap_or(any)
    }

    pub(crate) fn ids(&self, nodes: &[usize]) -> Vec<u32> {
        nodes.iter().map(|at| self.hosts[*at].node.id).collect()
    }

    pub(crate) fn indexes(&self, ids: &[u32]) -> Vec<usize> {
        self.all().into_iter().filter(|at| ids.contains(&self.hosts[*at].node.id)).collect()
    }

    pub(crate) fn each(&mut self, nodes: &[usize], mut act: impl FnMut(&mut Host)) {
        nodes.iter().for_each(|at| act(&mut self.hosts[*at]));
    }

    /// From the next [`Cluster::apply_filters`] on, `deaf` does not hear `speaker`.
    pub(crate) fn mute(&mut self, speaker: usize, deaf: usize) {
        if speaker != deaf {
            let ip = self.hosts[speaker].network.ip;
            self.hosts[deaf].network.filter.peers.insert(ip);
        }
    }

    /// Cuts these nodes off from the others, in both directions.
    pub(crate) fn isolate(&mut self, side: &[usize]) -> Result<()> {
        for other in self.all().into_iter().filter(|other| !side.contains(other)) {
            for &at in side {
                self.mute(at, other);
                self.mute(other, at);
            }
        }
        self.apply_filters()
    }

    pub(crate) fn apply_filters(&mut self) -> Result<()> {
        self.hosts.iter_mut().try_for_each(|host| host.network.apply())
    }

    pub(crate) fn clear_filters(&mut self) {
        self.hosts.iter_mut().for_each(|host| host.network.filter = Filter::default());
    }

    pub(crate) fn heal(&mut self) -> Result<()> {
        self.clear_filters();
        self.apply_filters()
    }
}
