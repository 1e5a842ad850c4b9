//! The thread that samples the running queries, and [reports](crate::core::queries) the dangerous ones to the peers.
//!
//! It dials them itself, because a query may have stopped the node's only core. Time is counted in samples, so a process that was
//! paused blames no query.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

use futures_lite::FutureExt;
use logdrive_shard::NodeId;

use super::channel::read_from;
use super::dial::greet;
use crate::core::Reader;
use crate::core::queries::{QueryThread, REPORT_INTERVAL, ThreadRole};
use crate::ids::CoreId;
use crate::runtime::base::start_error::StartError;
use crate::runtime::executor::{self, Executor, clock, sleep};
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::identity::handshake_io::{HandshakeFailed, within};
use crate::runtime::shared::node::Node;
use crate::runtime::shared::peer::Peer;
use crate::wire::requests::{Message, VERSION_WITH_CANCELS};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// Less than the silence after which a client leaves a node.
const CORE_BLOCKED_MAX: Duration = Duration::from_millis(300);
/// Nothing delays the kernel's kill for lack of memory, so the report must precede it.
const GROWTH_BYTES_MAX: u64 = 32 << 20;
/// A query is blamed for no more growth than this for each of its own page faults.
const HUGE_PAGE_BYTES: u64 = 2 << 20;
/// How often the withdrawal of a report is tried.
const WITHDRAWALS_MAX: u32 = 10;
/// The longest pause between two dials, in intervals between reports.
const BACKOFF_MAX: usize = 10;
/// A node that stops takes up to this many samples to withdraw its report. Otherwise its peers would blame the query for its end.
const LATE_SAMPLES_MAX: u32 = 25;
const NICEST: i32 = 19;

/// Dropping this ends the thread.
pub(crate) struct QueryWatch {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

struct Watcher {
    node: Arc<Node>,
    authenticator: Arc<Authenticator>,
    /// That of core 0 at the start. Peers compare it only with those of earlier boots.
    log_end: u64,
    /// The hashes of the dangerous queries.
    report: RefCell<Vec<u8>>,
    /// The peers that a task sends it to.
    warned: RefCell<BTreeSet<NodeId>>,
}

/// What the samples of one query have shown.
#[derive(Default)]
struct Seen {
    age: Duration,
    /// Its thread's page faults, and the resident bytes of the process.
    memory: Option<(u64, u64)>,
    grown_bytes: u64,
    danger: Option<&'static str>,
}

impl QueryWatch {
    pub(crate) fn start(
        node: Arc<Node>,
        authenticator: Arc<Authenticator>,
        log_end: u64,
    ) -> Result<QueryWatch, StartError> {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let run = move || {
            let (report, warned) = Default::default();
            let watcher = Rc::new(Watcher { node, authenticator, log_end, report, warned });
            match Executor::new(SAMPLE_INTERVAL, Duration::ZERO) {
                Ok(executor) => executor.block_on(watcher.run(stopped)),
                Err(error) => {
                    tracing::warn!(%error, "cannot watch queries; until a restart, one that ends this node may end another")
                }
            }
        };
        let thread = std::thread::Builder::new().name("query-watch".into()).spawn(run);
        Ok(QueryWatch {
            stop,
            thread: Some(thread.map_err(|error| StartError::Executor { core: 0, error })?),
        })
    }
}

impl Drop for QueryWatch {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // The panic hook has reported a failure.
            let _ = thread.join();
        }
    }
}

impl Watcher {
    async fn run(self: Rc<Watcher>, stopped: Arc<AtomicBool>) {
        let (mut seen, mut late_samples) = (BTreeMap::<_, Seen>::new(), 0);
        while !stopped.load(Relaxed) || (!self.warned.borrow().is_empty() && late_samples < LATE_SAMPLES_MAX)
        {
            late_samples += u32::from(stopped.load(Relaxed));
            self.node.queries.wake_at_next_query();
            sleep(SAMPLE_INTERVAL).await;
            let (mut before, mut report) = (std::mem::take(&mut seen), Vec::new());
            for (thread, (sequence, hash)) in self.node.queries.running() {
                let key = (thread.id, sequence);
                if seen.entry(key).or_insert(before.remove(&key).unwrap_or_default()).sample(&thread) {
                    report.extend(hash.to_le_bytes());
                }
            }
            for peer in if report.is_empty() { Vec::new() } else { self.node.peers() } {
                if self.warned.borrow_mut().insert(peer.node) {
                    executor::current().spawn(self.clone().warn(peer));
                }
            }
            self.report.replace(report);
            if seen.is_empty() && self.warned.borrow().is_empty() && !stopped.load(Relaxed) {
                std::thread::park();
            }
        }
        executor::current().cancel_others();
    }

    async fn warn(self: Rc<Watcher>, peer: Arc<Peer>) {
        let (mut failures, mut withdrawals) = (0, 0);
        while withdrawals < WITHDRAWALS_MAX
            && !self.node.known_nodes.is_removed(peer.node)
            && let Err(error) = self.send_reports(&peer, failures).await
        {
            tracing::debug!(peer = peer.node.0, %error, "cannot report a query to a peer");
            failures += 1;
            withdrawals += u32::from(self.report.borrow().is_empty());
            sleep(REPORT_INTERVAL * failures.min(BACKOFF_MAX) as u32).await;
        }
        self.warned.borrow_mut().remove(&peer.node);
    }

    /// Ends after an empty one. Nothing that the peer says is used, so only its certificate is checked.
    async fn send_reports(&self, peer: &Peer, failures: usize) -> Result<(), HandshakeFailed> {
        let dial = greet(&self.node, (CoreId(0), self.log_end), &self.authenticator, peer, failures);
        let (connection, greeting, _) = within(self.node.settings.runtime.handshake_timeout, dial).await?;
        self.authenticator.authenticate(&connection, peer.node).map_err(HandshakeFailed::Refused)?;
        if greeting.hello.versions.max < VERSION_WITH_CANCELS {
            return Err(HandshakeFailed::Unexpected);
        }
        let send = async {
            loop {
                let (report, mut bytes) = (self.report.borrow().clone(), Vec::new());
                Message::Pulse { now: clock::now() }.encode(&report, &mut bytes);
                connection.write_all(bytes).await?;
                sleep(REPORT_INTERVAL).await;
                if report.is_empty() {
                    return Ok(());
                }
            }
        };
        let receive = async { read_from(&connection, |_| Ok(()), async |_, _| Ok(())).await.map(drop) };
        let result = receive.or(send).await;
        connection.shut();
        result
    }
}

impl Seen {
    /// Returns whether the query is dangerous.
    fn sample(&mut self, thread: &QueryThread) -> bool {
        self.age += SAMPLE_INTERVAL;
        let is_hung = self.age >= Reader::HUNG_AFTER;
        if is_hung && thread.role == ThreadRole::Reader && !thread.is_demoted.swap(true, Relaxed) {
            // Another thread takes its place, so endless loops could otherwise starve the cores.
            // SAFETY: the call takes no pointers (setpriority(2)).
            unsafe { libc::setpriority(libc::PRIO_PROCESS, thread.id as libc::id_t, NICEST) };
        }
        // Hundreds may hang, so those are measured once a second.
        if !is_hung || self.age.subsec_nanos() == 0 {
            let before = std::mem::replace(&mut self.memory, memory_of(thread.id));
            if let Some((old, new)) = before.zip(self.memory) {
                let most = self.grown_bytes + new.0.saturating_sub(old.0) * HUGE_PAGE_BYTES;
                self.grown_bytes = (self.grown_bytes + new.1).saturating_sub(old.1).min(most);
            }
        }
        let dangers = [
            (thread.is_dying.load(Relaxed), "ends the process"),
            (thread.role == ThreadRole::Core && self.age > CORE_BLOCKED_MAX, "blocks a core"),
            (self.grown_bytes >= GROWTH_BYTES_MAX, "takes much memory"),
        ];
        if let Some((_, danger)) = dangers.into_iter().find(|it| it.0)
            && self.danger.replace(danger) != Some(danger)
        {
            tracing::warn!(
                "a query {danger}, so the other nodes refuse it for now; correct the program, or stop the client that sends it"
            );
        }
        self.danger.is_some()
    }
}

/// A thread's minor page faults, and the resident bytes of its process (proc_pid_stat(5)).
fn memory_of(thread: i32) -> Option<(u64, u64)> {
    let stat = std::fs::read_to_string(format!("/proc/self/task/{thread}/stat")).ok()?;
    let field = |number: usize| stat.rsplit_once(") ")?.1.split(' ').nth(number - 3)?.parse::<u64>().ok();
    // SAFETY: the call takes no pointers (sysconf(3)).
    Some((field(10)?, field(24)? * unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as u64))
}
