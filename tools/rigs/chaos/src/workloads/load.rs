//! Runs the clients of the workloads, each on its own thread.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use fastrand::Rng;

use crate::client::{Client, Directory};
use crate::options::Options;
use crate::report::{counted, require, violation};

/// By key: a recovery must keep the writes that were acknowledged before this time.
pub(crate) type Kept<'a> = &'a dyn Fn(&str) -> u64;

pub(crate) trait Workload: Send + Sync {
    /// Names its counts and its violations.
    fn name(&self) -> &'static str;

    /// The number of its clients, and how many times `--rest-ms` each rests between two steps.
    fn pace(&self) -> (usize, u64);

    fn prepare(&self, _client: &mut Client) -> Result<()> {
        Ok(())
    }

    /// One step of the client with this number. An error is a violation.
    fn step(&self, client: &mut Client, number: usize) -> Result<()>;

    /// Writes much at once, just before a power cut. Returns a key of that place.
    fn burst(&self, _client: &mut Client) -> Result<Option<String>> {
        Ok(None)
    }

    /// Checks the history against the final state, once all clients have stopped. An error is a violation.
    fn check(&self, _client: &mut Client) -> Result<()> {
        Ok(())
    }

    /// Ends its feeds after the final check, so that they hold no log.
    fn release_feeds(&self, _client: &mut Client) -> Result<()> {
        Ok(())
    }

    /// Does what the operator must do after a recovery, before anything is served.
    fn reopen(&self, _client: &mut Client) -> Result<()> {
        Ok(())
    }

    /// Checks what a recovery has left, and goes on from there. No client has made a step since before the recovery.
    fn resume(&self, _client: &mut Client, _kept: Kept<'_>) -> Result<()> {
        Ok(())
    }

    /// Checks a cluster that was restored from a backup, which was taken `during` that time. Returns how many writes it has found.
    fn check_restored(&self, _client: &mut Client, _during: &Range<u64>) -> Result<usize> {
        Ok(0)
    }

    /// Causes a violation. It fails until the workload has achieved something to undo.
    fn sabotage(&self, _client: &mut Client) -> Result<()> {
        Ok(())
    }
}

pub(crate) struct Load {
    options: &'static Options,
    directory: Directory,
    rng: Rng,
    workloads: Vec<Arc<dyn Workload>>,
    threads: Vec<JoinHandle<()>>,
    /// Each step holds it for reading.
    gate: Arc<RwLock<()>>,
    has_ended: Arc<AtomicBool>,
}

impl Load {
    pub(crate) fn new(options: &'static Options, directory: &Directory, rng: Rng) -> Load {
        let (directory, gate, has_ended) = (directory.clone(), Arc::default(), Arc::default());
        Load { options, directory, rng, workloads: Vec::new(), threads: Vec::new(), gate, has_ended }
    }

    pub(crate) fn start(&mut self, workload: Arc<dyn Workload>) -> Result<()> {
        workload.prepare(&mut self.client("set-up"))?;
        let (clients, rests) = workload.pace();
        let rest_us = self.options.rest_ms * rests * 1000;
        for number in 0..clients {
            let (workload, gate, has_ended) = (workload.clone(), self.gate.clone(), self.has_ended.clone());
            let mut client = self.client(workload.name());
            self.threads.push(std::thread::spawn(move || {
                while !has_ended.load(Ordering::Relaxed) {
                    let entered = gate.read();
                    require(workload.name(), workload.step(&mut client, number));
                    drop(entered);
                    std::thread::sleep(Duration::from_micros(client.rng.u64(rest_us / 2..rest_us * 3 / 2)));
                }
            }));
        }
        self.workloads.push(workload);
        Ok(())
    }

    /// Runs `during` while no client is in a step.
    pub(crate) fn paused<T>(&self, during: impl FnOnce() -> T) -> T {
        let _closed = self.gate.write().unwrap_or_else(PoisonError::into_inner);
        during()
    }

    /// The workloads that have had no answer yet. They would pass their checks without showing anything.
    pub(crate) fn unanswered(&self) -> Vec<&'static str> {
        self.workloads
            .iter()
            .map(|workload| workload.name())
            .filter(|name| counted(name, "done") == 0)
            .collect()
    }

    pub(crate) fn stop(&mut self) -> Result<()> {
        self.has_ended.store(true, Ordering::Relaxed);
        self.threads
            .drain(..)
            .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a client has panicked")))
    }

    /// Runs each workload's final check.
    pub(crate) fn check(&mut self) {
        for name in self.unanswered() {
            violation("service", format_args!("no request of {name} was answered"));
        }
        let mut client = self.client("final reads");
        for workload in &self.workloads {
            require(workload.name(), workload.check(&mut client));
        }
    }

    /// Calls `visit` for each workload, up to the first error.
    pub(crate) fn each<T>(&self, mut visit: impl FnMut(&dyn Workload) -> Result<T>) -> Result<Vec<T>> {
        self.workloads.iter().map(|workload| visit(&**workload).context(workload.name())).collect()
    }

    fn client(&mut self, name: &'static str) -> Client {
        Client::new(name, self.options, &self.directory, self.rng.fork())
    }
}
