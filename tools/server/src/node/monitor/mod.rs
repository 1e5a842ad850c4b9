//! A node's monitoring: metrics, probes, the status page, and the report that `doctor` and `check` read.
//!
//! [`Monitor::start`] opens the HTTP port before the engine starts, so that probes are answered during log recovery.
//! [`Monitor::watch`] then samples the engine once a second without visiting groups. Groups are surveyed only on request.
//!
//! - `collect`, `window`, `host`: gather the node's [report](crate::diagnosis::report).
//! - `http`: the bounded server, and the client that asks other nodes; `routes`: what it serves.
//! - `metrics`, `exposition`: the Prometheus series and their text format.
//! - `alarms`: warnings that the node logs on its own initiative.
//! - `page`: the data of the status page.
//! - `readiness`: whether the running node does its work.
//!
//! [`crate::diagnosis`] interprets the reports.

mod alarms;
mod collect;
mod exposition;
mod host;
mod http;
mod metrics;
mod page;
mod readiness;
mod routes;
mod stages;
mod window;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use logdrive::runtime::{Meter, Reading, Scope};
use logdrive_catalog::{CATALOG_GROUPS, CatalogService};

use super::store::StoreHooks;
use crate::base::failure::{Exit, Failure};
use crate::base::os;
use crate::base::product::Keyspace;
use crate::config::NodeConfig;
use crate::diagnosis::report::{Report, Setting};
use crate::diagnosis::{self, Cluster, Node};
use crate::observer::{ClientMeter, ClientStats, Observer, PendingReport};
use crate::{disk_space, written};
use alarms::Alarms;
use collect::Measured;
pub(super) use exposition::ProgramMetric;
pub(crate) use http::{CONNECTIONS_MAX, Listening};
pub(super) use page::fetch as fetch_report;
use readiness::Readiness;
use window::{CALM_AFTER, Counts, WINDOW, Window};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the snapshots are searched for states that were set aside. There may be thousands.
const LISTING_INTERVAL: Duration = Duration::from_secs(3);
/// Short enough that two surveys fit into the timeout of a scrape.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between surveys, however many HTTP clients ask.
const SURVEY_PAUSE: Duration = Duration::from_millis(100);
/// A node with a core that has been silent for this long is not ready.
const NOT_READY_AFTER: Duration = Duration::from_secs(5);
/// After this long it is not live either, and should be restarted.
const NOT_LIVE_AFTER: Duration = Duration::from_secs(60);
/// The reports that may wait for their thread. A core prepares any further one itself.
const REPORTS_WAITING_MAX: usize = 16;

/// The monitoring of one node.
#[derive(Debug)]
pub(crate) struct Monitor {
    started: Instant,
    commit: &'static str,
    node: u32,
    cores: u16,
    dir: PathBuf,
    /// The HTTP addresses of the nodes.
    addresses: BTreeMap<u32, String>,
    catalog: CatalogService,
    engine: OnceLock<Meter>,
    clients: OnceLock<ClientMeter>,
    program_metrics: Mutex<Vec<ProgramMetric>>,
    /// Cores take this lock too: it is never held across a system call.
    state: Mutex<State>,
    survey: Coalesced<Reading>,
    cluster: Coalesced<Cluster>,
    readiness: Arc<Readiness>,
    reports: SyncSender<ReportRequest>,
}

/// A `LOGDRIVE REPORT`. Its cost grows with the groups and the peers, so it has a thread.
struct ReportRequest {
    reading: Reading,
    hides_keys: bool,
    reply: oneshot::Sender<Vec<u8>>,
}

#[derive(Debug)]
struct State {
    phase: Phase,
    /// The configuration and the host: what a report starts from.
    base: Report,
    in_force: Arc<BTreeMap<String, Setting>>,
    window: Window,
    /// By peer.
    warnings: BTreeMap<u32, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Starting,
    /// Holds the last time that all cores answered.
    Running(Instant),
    /// As `Running`, but its peers refuse it because it was removed from the cluster.
    Removed(Instant),
    Stopping,
}

impl Phase {
    fn liveness(self, now: Instant) -> Result<(), &'static str> {
        match self {
            Phase::Running(answered) | Phase::Removed(answered) if now - answered > NOT_LIVE_AFTER => {
                Err("a core has not answered for a minute")
            }
            _ => Ok(()),
        }
    }

    fn readiness(self, now: Instant) -> Result<(), &'static str> {
        match self {
            Phase::Starting => Err("starting: the node is reading its log and snapshots"),
            Phase::Running(answered) if now - answered > NOT_READY_AFTER => Err("a core does not answer"),
            Phase::Running(_) => Ok(()),
            Phase::Removed(_) => Err("removed: the node is no longer part of the cluster; stop it"),
            Phase::Stopping => Err("stopping: the node is transferring leadership"),
        }
    }
}

impl Monitor {
    pub(super) fn program_metrics(&self) -> MutexGuard<'_, Vec<ProgramMetric>> {
        self.program_metrics.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the HTTP port, if the node has one.
    pub(crate) fn start(
        config: &NodeConfig,
        open_files_wanted: u64,
        catalog: CatalogService,
    ) -> Result<(Arc<Monitor>, Option<Listening>), Failure> {
        let (started, base) = (os::now(), collect::configured(config, open_files_wanted));
        let (reports, requests) = sync_channel(REPORTS_WAITING_MAX);
        let monitor = Arc::new(Monitor {
            started,
            commit: config.program.commit,
            node: config.engine.node.0,
            cores: config.engine.cores,
            dir: config.engine.dir.clone(),
            addresses: config.monitoring.addresses.clone(),
            catalog,
            engine: OnceLock::new(),
            clients: OnceLock::new(),
            program_metrics: Mutex::default(),
            state: Mutex::new(State {
                phase: Phase::Starting,
                base,
                in_force: Arc::default(),
                window: Window::new(started),
                warnings: BTreeMap::new(),
            }),
            survey: Coalesced::default(),
            cluster: Coalesced::default(),
            readiness: Arc::default(),
            reports,
        });
        monitor.keep_answering(requests).map_err(|error| Failure::io("the thread for reports", &error))?;
        monitor.refresh_host();
        let Some(address) = config.monitoring.listen else { return Ok((monitor, None)) };
        let routes = Arc::new(routes::Routes::new(monitor.clone()));
        let listening = serve(address, move |target| routes.respond(target))?;
        tracing::info!("metrics and the status page are at http://{address}/");
        Ok((monitor, Some(listening)))
    }

    /// Samples the running engine until [`Monitor::stopping`].
    pub(crate) fn watch(
        self: &Arc<Monitor>,
        meter: Meter,
        store: Option<Weak<dyn StoreHooks>>,
    ) -> io::Result<()> {
        // The Redis server's machine reports these figures as they change.
        let store = store.filter(|_| !lock(&self.state).base.product.is_redis());
        let (monitor, meter) = (self.clone(), self.engine.get_or_init(|| meter).clone());
        self.refresh_host();
        lock(&self.state).phase = Phase::Running(os::now());
        let sample = move || {
            let mut alarms = Alarms::default();
            while monitor.phase() != Phase::Stopping {
                monitor.sample(&meter.measure(Scope::Cores, NOT_READY_AFTER), &mut alarms);
                std::thread::sleep(SAMPLE_INTERVAL);
                monitor.refresh_host();
                if let Some(store) = store.as_ref().and_then(Weak::upgrade) {
                    written::set_store_bytes(store.written_bytes());
                    disk_space::set_damaged_files(store.damage_count());
                }
            }
        };
        // A disk that hangs must not hold up the samples, which the probes rely on.
        let weak = Arc::downgrade(self);
        std::thread::Builder::new().name("set-aside".to_owned()).spawn(move || {
            while let Some(monitor) = weak.upgrade().filter(|it| it.phase() != Phase::Stopping) {
                let files = host::aside_files(&monitor.dir, monitor.cores);
                lock(&monitor.state).base.set_aside = files;
                drop(monitor);
                std::thread::sleep(LISTING_INTERVAL);
            }
        })?;
        std::thread::Builder::new().name("monitor".to_owned()).spawn(sample).map(drop)
    }

    /// Reports these settings from now on.
    pub(crate) fn set_settings(&self, config: &NodeConfig, in_force: BTreeMap<String, Setting>) {
        let Report { settings, storage, .. } = collect::configured(config, 0);
        let mut state = lock(&self.state);
        (state.base.settings, state.base.storage, state.in_force) = (settings, storage, Arc::new(in_force));
    }

    fn in_force(&self) -> Arc<BTreeMap<String, Setting>> {
        lock(&self.state).in_force.clone()
    }

    /// Marks the node as not ready because it is about to stop.
    pub(crate) fn stopping(&self) {
        lock(&self.state).phase = Phase::Stopping;
    }

    /// Starts a thread that ends when the monitor is dropped.
    fn keep_answering(self: &Arc<Monitor>, requests: Receiver<ReportRequest>) -> io::Result<()> {
        let monitor = Arc::downgrade(self);
        let answer = move || {
            while let (Ok(request), Some(monitor)) = (requests.recv(), monitor.upgrade()) {
                monitor.answer(request);
            }
        };
        std::thread::Builder::new().name("reports".to_owned()).spawn(answer).map(drop)
    }

    fn answer(&self, request: ReportRequest) {
        let mut report = self.report(&request.reading, &self.client_stats());
        report.in_force = BTreeMap::clone(&self.in_force());
        if request.hides_keys {
            report.hide_keys();
        }
        // The client may have gone.
        let _ = request.reply.send(json(&report));
    }

    fn phase(&self) -> Phase {
        lock(&self.state).phase
    }

    /// The answer of `/ready`. A caller that has just made a survey passes it.
    fn readiness(self: &Arc<Monitor>, survey: Option<Arc<Reading>>) -> Result<(), String> {
        self.phase().readiness(os::now())?;
        let monitor = self.clone();
        self.readiness.get(move |review| {
            let Some(reading) = survey.or_else(|| monitor.survey()) else { return };
            review.update(&monitor.public_report(&reading), || {
                let cluster = page::cluster(&monitor, &reading);
                cluster
                    .nodes
                    .iter()
                    .filter(|it| it.node != monitor.node)
                    .filter_map(Node::report)
                    .cloned()
                    .collect()
            });
        })
    }

    fn refresh_host(&self) {
        let mut host = lock(&self.state).base.host.clone();
        host::refresh(&mut host);
        lock(&self.state).base.host = host;
    }

    fn sample(&self, reading: &Reading, alarms: &mut Alarms) {
        let (now, clients) = (os::now(), self.client_stats());
        let report = self.report(reading, &clients);
        if report.cores_silent > 0 {
            return;
        }
        let warnings = diagnosis::timing_warnings(&report);
        alarms.log_timing(now, &warnings);
        alarms.log_majority(&report);
        let mut state = lock(&self.state);
        state.warnings = warnings;
        state.window.push(now, Counts::new(reading, &clients));
        if let Phase::Running(_) | Phase::Removed(_) = state.phase {
            state.phase =
                if report.removed.contains(&report.node) { Phase::Removed(now) } else { Phase::Running(now) };
        }
    }

    fn client_stats(&self) -> ClientStats {
        self.clients.get().and_then(ClientMeter::read).unwrap_or_default()
    }

    /// A reading with all groups; `None` while the engine starts.
    fn survey(&self) -> Option<Arc<Reading>> {
        let meter = self.engine.get()?;
        Some(self.survey.get(|| meter.measure(Scope::Groups, SURVEY_TIMEOUT)))
    }

    /// The report for the HTTP port, which has no login: without keys, or messages that may quote a file or an entry.
    fn public_report(&self, reading: &Reading) -> Report {
        let mut report = self.report(reading, &self.client_stats());
        report.hide_keys();
        report.groups.stopped_at.truncate(1);
        for message in report.groups.stopped_at.iter_mut().chain(&mut report.security.reload_error) {
            "its log has the reason".clone_into(message);
        }
        report
    }

    fn report(&self, reading: &Reading, clients: &ClientStats) -> Report {
        let (now, total) = (os::now(), Counts::new(reading, clients));
        let state = lock(&self.state);
        let (mut report, (recent, period)) = (state.base.clone(), state.window.growth(now, WINDOW, &total));
        let (latest, _) = state.window.growth(now, CALM_AFTER, &total);
        report.stopping = state.phase == Phase::Stopping;
        drop(state);
        let directory = self.catalog.directory();
        let (keyspace, cores) =
            (report.product.keyspace, reading.cores.iter().map(|core| &core.survey.status));
        report.groups.total = keyspace.count_groups(report.groups.total, cores, &directory);
        (report.has_catalog, report.placement) = (directory.catalog.is_some(), directory.overview.clone());
        report.last_placement = self.catalog.last_overview();
        for drive in &mut report.host.drives {
            let statuses = reading.cores.iter().map(|core| &core.survey.status);
            let own = statuses.filter(|status| drive.logs.contains(&status.core));
            drive.log_used_bytes = own.map(|status| status.log_used_bytes).sum();
        }
        report.uptime_s = (now - self.started).as_secs();
        report.cores_silent = self.cores - reading.cores.len() as u16;
        report.security = clients.security.clone();
        Measured { reading, total, recent, latest, period, connections: clients.connections }
            .fill(&mut report);
        for peer in &mut report.peers {
            peer.region = directory.regions.get(&peer.node).cloned();
            peer.leading += directory
                .remote_leaders
                .range(..CATALOG_GROUPS.start)
                .filter(|(_, leader)| **leader == peer.node)
                .count() as u64;
            // The directory does not list the leaders of key ranges.
            if let Some(listed) =
                directory.overview.as_ref().and_then(|overview| overview.nodes.get(&peer.node))
                && keyspace == Keyspace::Ranges
                && peer.in_contact
            {
                peer.leading = peer.leading.max(listed.leaders);
            }
        }
        report
    }
}

/// Opens the HTTP port of a node that cannot start yet: it is live, and not ready for this reason.
pub(super) fn answer_probes(config: &NodeConfig, reason: String) -> Result<Option<Listening>, Failure> {
    let respond = move |target: &str| match target.split('?').next().map(|path| path.trim_end_matches('/')) {
        Some("/live") => http::Response::text("200 OK", "live"),
        _ => http::Response::text("503 Service Unavailable", &reason),
    };
    config.monitoring.listen.map(|address| serve(address, respond)).transpose()
}

fn serve(
    address: SocketAddr,
    respond: impl Fn(&str) -> http::Response + Clone + Send + 'static,
) -> Result<Listening, Failure> {
    let listener = TcpListener::bind(address);
    listener
        .and_then(|listener| http::serve(listener, respond))
        .map_err(|error| listen_failure(address, &error))
}

pub(super) fn listen_failure(address: SocketAddr, error: &io::Error) -> Failure {
    let help = "stop the process that is using the address, or set `metrics` to another address";
    Failure::with_help(Exit::Machine, format!("cannot listen for metrics on {address}: {error}"), help)
}

impl Observer for Monitor {
    fn attach(&self, clients: ClientMeter) {
        self.clients.get_or_init(|| clients);
    }

    fn report_json(&self, reading: &Reading) -> Vec<u8> {
        json(&self.report(reading, &self.client_stats()))
    }

    fn request_report(&self, reading: Reading, hides_keys: bool) -> PendingReport {
        let (reply, answer) = oneshot::channel();
        if let Err(TrySendError::Full(request) | TrySendError::Disconnected(request)) =
            self.reports.try_send(ReportRequest { reading, hides_keys, reply })
        {
            self.answer(request);
        }
        Box::pin(async {
            answer.await.map_err(|_| "ERR the report has failed: see the node's log".to_owned())
        })
    }

    fn warnings(&self) -> Vec<String> {
        lock(&self.state).warnings.values().cloned().collect()
    }
}

/// A value that is expensive to compute. Concurrent callers share one result, which is never older than their call.
#[derive(Debug)]
struct Coalesced<T>(Mutex<Option<Made<T>>>);

impl<T> Default for Coalesced<T> {
    fn default() -> Self {
        Coalesced(Mutex::new(None))
    }
}

#[derive(Debug)]
struct Made<T> {
    began: Instant,
    ended: Instant,
    value: Arc<T>,
}

impl<T> Coalesced<T> {
    fn get(&self, make: impl FnOnce() -> T) -> Arc<T> {
        let asked = os::now();
        let mut last = lock(&self.0);
        if let Some(last) = &*last {
            if last.began >= asked {
                return last.value.clone();
            }
            std::thread::sleep(last.ended + SURVEY_PAUSE - os::now());
        }
        let (began, value) = (os::now(), Arc::new(make()));
        last.insert(Made { began, ended: os::now(), value }).value.clone()
    }
}

fn json(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("numbers and strings always serialize")
}

/// A panic ends the process, so no lock is ever found poisoned.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn liveness_fails_only_after_long_core_silence() {
        let start = os::now();
        let probe = |phase: Phase, seconds| {
            let now = start + Duration::from_secs(seconds);
            (phase.liveness(now).is_ok(), phase.readiness(now).is_ok())
        };
        assert_eq!([Phase::Starting, Phase::Stopping].map(|phase| probe(phase, 3_600)), [(true, false); 2]);
        assert_eq!(
            [1, 10, 61].map(|silence| probe(Phase::Running(start), silence)),
            [(true, true), (true, false), (false, false)]
        );
    }
}
