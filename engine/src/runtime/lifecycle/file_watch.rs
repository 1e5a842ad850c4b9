//! The thread that checks a running node's files, and keeps the manifest up to date.
//!
//! | lost | response |
//! |---|---|
//! | one of the node's small files | The directory's writer writes it again. |
//! | a snapshot, or their directory | The core writes another from the state in memory. |
//! | a file of a log, or its directory | The node stops. The files are still open, and are copied back for the next start. |
//! | the data directory, or a mount | The node stops. |

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use logdrive_shard::Moment;
use logdrive_wal::{Ledger, Loss};

use super::disks::Ledgers;
use crate::core::{Disks, Fatal};
use crate::ids::CoreId;
use crate::node::CoreFiles;
use crate::runtime::executor::clock;
use crate::runtime::executor::reply::{ReplySender, reply};
use crate::runtime::identity::directory_writer::Recorder;
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::Node;
use crate::snapshot::offline::Scrub;

/// The pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// The most snapshot files of a core that a round looks for, unless one is missing.
const SNAPSHOTS_PER_ROUND: usize = 256;
/// One in this many rounds reads the node's small files. The others only look for them.
const ROUNDS_PER_READING: u64 = 5;
/// How long a shutdown waits for lost snapshots to be written again.
const REWRITE_MAX: Duration = Duration::from_secs(60);
/// How long a node that has lost part of a log waits for that, and then for its cores to stop.
const FAILING_MAX: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(10);

/// Dropping this makes a last round and ends the thread.
pub(super) struct FileWatch {
    /// Asks for [`FileWatch::settle`], or with `None` for the end.
    requests: Sender<Option<ReplySender<()>>>,
    thread: Option<JoinHandle<()>>,
}

impl FileWatch {
    /// `ledgers` is by core.
    pub(super) fn start(node: Arc<Node>, ledgers: Vec<Ledgers>, recorder: Recorder) -> io::Result<FileWatch> {
        let (requests, inbox) = channel();
        let builder = std::thread::Builder::new().name(format!("logdrive-{}-files", node.settings.node));
        let cores = (0..).zip(ledgers).map(|(core, ledgers)| Watched::new(CoreId(core), ledgers)).collect();
        let thread = builder.spawn(move || Watcher { node, cores, recorder }.run(&inbox))?;
        Ok(FileWatch { requests, thread: Some(thread) })
    }

    /// Looks for every file, and waits until lost snapshots are written again. Their state is about to leave memory.
    pub(super) fn settle(&self) {
        let (sender, settled) = reply();
        // The thread has ended if the node has failed.
        let _ = self.requests.send(Some(sender));
        settled.wait_until(clock::now().after(REWRITE_MAX + FAILING_MAX));
    }
}

impl Drop for FileWatch {
    fn drop(&mut self) {
        // As above.
        let _ = self.requests.send(None);
        self.thread.take().map(JoinHandle::join);
    }
}

/// What the manifest should say about a core.
pub(super) fn core_files(node: &Node, core: CoreId, ledgers: &Ledgers) -> CoreFiles {
    CoreFiles { log: *node.log_extent(core), has_snapshots: ledgers.snapshots.after("").is_some() }
}

struct Watcher {
    node: Arc<Node>,
    cores: Vec<Watched>,
    recorder: Recorder,
}

impl Watcher {
    fn run(mut self, requests: &Receiver<Option<ReplySender<()>>>) {
        for round in 1_u64.. {
            let request = requests.recv_timeout(INTERVAL);
            let is_routine = matches!(request, Err(RecvTimeoutError::Timeout));
            let is_last = !is_routine && !matches!(request, Ok(Some(_)));
            if let Some((path, loss)) = self.cores.iter().find_map(Watched::fatal_loss) {
                return self.fail(path, loss, is_routine);
            }
            if is_routine {
                for core in &mut self.cores {
                    core.look_for_snapshots(&self.node, SNAPSHOTS_PER_ROUND);
                    core.scrub(&self.node);
                }
                self.record(round.is_multiple_of(ROUNDS_PER_READING));
            } else if is_last {
                return self.record(true);
            } else if let Err(path) = self.await_snapshots(REWRITE_MAX) {
                self.node.set_fatal(&Fatal::file_lost(path, "damaged".to_owned(), false));
            }
        }
    }

    fn record(&self, reads_files: bool) {
        let cores = self.cores.iter().map(|core| core_files(&self.node, core.id, &core.ledgers));
        self.recorder.keep(cores.collect(), reads_files);
    }

    /// Fails with a directory whose lost snapshots were not written again in time.
    fn await_snapshots(&mut self, limit: Duration) -> Result<(), PathBuf> {
        let until = clock::now().after(limit);
        self.cores.iter_mut().for_each(|core| core.look_for_snapshots(&self.node, usize::MAX));
        for core in self.cores.iter().filter(|core| core.has_lost_snapshots) {
            let is_done = || {
                let (sender, answer) = reply();
                self.node.inbox(core.id).put(InboxItem::ReplacesSnapshots(sender)).is_err()
                    || answer.wait_until(until) == Some(false)
            };
            if !wait_until(until, is_done) {
                let dir = core.ledgers.snapshots.root().display();
                tracing::error!(%dir, "stopping before lost snapshots were written again; their groups will need another member");
                return Err(core.ledgers.snapshots.root().to_owned());
            }
        }
        Ok(())
    }

    /// Stops the node. A program that is already stopping it gets the error from `shutdown`, and no call of its hook.
    fn fail(&mut self, path: PathBuf, loss: Loss, calls_hook: bool) {
        tracing::error!(path = %path.display(), %loss, "the node has lost files that it writes to, and stops");
        let has_snapshots = self.cores.iter().all(Watched::has_snapshot_directory)
            && self.await_snapshots(FAILING_MAX).is_ok();
        self.node.abandon();
        let put_back = |core: &&Watched| {
            let result = core.ledgers.log.put_back();
            result
                .inspect_err(
                    |error| tracing::error!(core = core.id.0, %error, "cannot write the log's files again"),
                )
                .unwrap_or(false)
        };
        let is_put_back = wait_until(clock::now().after(FAILING_MAX), || self.node.have_all_stopped())
            && self.cores.iter().filter(put_back).count() == self.cores.len()
            && has_snapshots;
        self.record(true);
        let fatal = Fatal::file_lost(path, loss.to_string(), is_put_back);
        self.node.set_fatal(&fatal);
        if calls_hook {
            (self.node.settings.hooks.on_fatal)(&fatal);
        }
    }
}

fn wait_until(until: Moment, is_done: impl Fn() -> bool) -> bool {
    while !is_done() {
        if clock::now() >= until {
            return false;
        }
        std::thread::sleep(POLL);
    }
    true
}

/// One core's files.
struct Watched {
    id: CoreId,
    ledgers: Ledgers,
    /// The last snapshot file that was looked for, and the last that the scrub began. They are empty between two passes.
    looked_for: String,
    scrubbed: String,
    scrub: Option<Scrub>,
    /// What the scrub has read beyond its rate.
    scrub_debt_bytes: u64,
    pass_began: Moment,
    has_lost_snapshots: bool,
}

impl Watched {
    fn new(id: CoreId, ledgers: Ledgers) -> Watched {
        let (looked_for, scrubbed, pass_began) = (String::new(), String::new(), clock::now());
        Watched {
            id,
            ledgers,
            looked_for,
            scrubbed,
            scrub: None,
            scrub_debt_bytes: 0,
            pass_began,
            has_lost_snapshots: false,
        }
    }

    /// A loss that the core cannot run with.
    fn fatal_loss(&self) -> Option<(PathBuf, Loss)> {
        let Disks { log, snapshots } = &self.ledgers;
        let directory = |ledger: &Ledger| Some((ledger.root().to_owned(), ledger.check_directory()?));
        directory(log)
            .or_else(|| names(log, "").find_map(|name| Some((log.root().join(&name), log.check(&name)?))))
            .or_else(|| directory(snapshots).filter(|_| !self.has_snapshot_directory()))
    }

    /// Makes a new one if it was deleted.
    fn has_snapshot_directory(&self) -> bool {
        let ledger = &self.ledgers.snapshots;
        ledger.check_directory().is_none() || ledger.renew_directory().unwrap_or(false)
    }

    fn look_for_snapshots(&mut self, node: &Node, count: usize) {
        let ledger = &self.ledgers.snapshots;
        let is_lost = |name: &String| ledger.check(name).is_some();
        if count < usize::MAX {
            let some: Vec<String> = names(ledger, &self.looked_for).take(count).collect();
            self.looked_for = some.get(count - 1).cloned().unwrap_or_default();
            if !some.iter().any(is_lost) {
                return;
            }
        }
        let lost = names(ledger, "").filter(is_lost).collect();
        self.report(node, lost);
    }

    /// Verifies the checksums of the next snapshots, at the rate and interval of the log's scrubber.
    fn scrub(&mut self, node: &Node) {
        let (options, now) = (node.tuning().wal.clone(), clock::now());
        if self.scrubbed.is_empty() {
            if now.since(self.pass_began).as_secs() < options.scrub_interval_s.into() {
                return;
            }
            self.pass_began = now;
        }
        // A slow disk must not delay the other checks.
        let until = now.after(INTERVAL / u32::from(node.settings.cores));
        while self.scrub_debt_bytes < options.scrub_bytes_per_s && clock::now() < until {
            match self.scrub.as_mut().and_then(Iterator::next) {
                Some(Ok(bytes)) => self.scrub_debt_bytes += bytes,
                Some(Err(damage)) => {
                    tracing::error!(%damage, "the scrub found a damaged snapshot");
                    self.scrub = None;
                    self.report(node, vec![self.scrubbed.clone()]);
                }
                None => {
                    let ledger = &self.ledgers.snapshots;
                    self.scrubbed = ledger.after(&self.scrubbed).unwrap_or_default();
                    self.scrub = Scrub::open(ledger.root(), &self.scrubbed);
                    if self.scrubbed.is_empty() {
                        break;
                    }
                }
            }
        }
        self.scrub_debt_bytes = self.scrub_debt_bytes.saturating_sub(options.scrub_bytes_per_s);
    }

    fn report(&mut self, node: &Node, lost: Vec<String>) {
        if !lost.is_empty() {
            self.has_lost_snapshots = true;
            lost.iter().for_each(|name| self.ledgers.snapshots.forget(name));
            // This fails only if the core has stopped.
            let _ = node.inbox(self.id).put(InboxItem::SnapshotsLost(lost));
        }
    }
}

fn names<'a>(ledger: &'a Ledger, after: &str) -> impl Iterator<Item = String> + use<'a> {
    std::iter::successors(ledger.after(after), |name| ledger.after(name))
}
