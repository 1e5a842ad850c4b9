//! `serve`, `init` and `restore`, for the Redis server and for any other program. Each brings its own [`Launch`] of the engine.

mod budget;
mod check;
pub mod failures;
pub mod init;
mod kept_cores;
mod monitor;
pub mod restore;
mod room;
pub mod running;
mod security;
mod settings;
pub mod store;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use logdrive::core::{CoreId, Fatal};
use logdrive::node::{NodeError, stored_agreement};
use logdrive::runtime::{Engine, Hooks, Service, StartError, StartOptions};
use logdrive_catalog::CatalogService;
use sd_notify::NotifyState;

use self::budget::set_budget;
pub(crate) use self::check::is_locked;
use self::failures::{frontend_failure, start_failure};
use self::monitor::Monitor;
use self::running::{Helpers, Node, notify};
use self::security::Reloader;
use self::settings::{LiveSettings, placement};
use self::store::StoreHooks;
use crate::base::failure::{Exit, Failure};
use crate::base::output::{self, note, say};
use crate::base::units::Bytes;
use crate::base::{logging, os};
use crate::config::{self, Machine, NodeConfig, Program, StoreEngine};
use crate::memory;
use crate::observer::Observer;
use crate::security::Security;

/// File descriptors needed per process and per core, not counting segments and peer connections: listeners, rings and snapshot
/// files.
const OPEN_FILES_BASE: u64 = 64;
const OPEN_FILES_OF_CORE: u64 = 64;

/// A smaller log is recovered too quickly for progress reports to be useful.
const PROGRESS_BYTES_MIN: u64 = 256 << 20;

/// Arguments of `serve`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The node's configuration file.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Start a node of a new cluster for the first time, creating its data directory if needed.
    ///
    /// Without this flag, a missing or empty directory is refused. A node that lost its disk must not return under its old
    /// identity, because it may have acknowledged data that it no longer has.
    #[arg(long)]
    bootstrap: bool,
    /// Start a node that joins an existing cluster for the first time, creating its data directory if needed.
    ///
    /// Register the node first with `logdrive node add`. It belongs to no group until you run `logdrive rebalance`,
    /// or add it with `logdrive group`.
    #[arg(long, conflicts_with = "bootstrap")]
    join: bool,
    /// Start from a copy of the data directory, such as a volume snapshot, together with copies of the other nodes.
    ///
    /// Give all nodes the same NAME, and one that the cluster has not had before, such as the date. They serve nothing until you run
    /// `logdrive recover`, and never again connect to nodes that knew the originals. A later start with the same NAME is an ordinary one.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["bootstrap", "join", "check"], value_parser = clap::builder::NonEmptyStringValueParser::new())]
    from_copies: Option<String>,
    /// If the data directory is empty, wait for `init` or `restore` instead of exiting.
    ///
    /// Meanwhile the node is live and not ready. This is for containers, in which a command can be run only while they run.
    #[arg(long, conflicts_with_all = ["bootstrap", "join", "from_copies"])]
    wait_for_init: bool,
    /// Run the checks of a start with these flags, and exit with its code. This changes nothing, and the node may be running.
    #[arg(long)]
    check: bool,
    /// With --check: check only the file, as on a machine that will not run the node.
    #[arg(long, requires = "check")]
    file_only: bool,
}

/// What a program gets to start the engine with its machine and its service for clients. It gets a second one if the first attempt
/// could not change the number of cores.
pub struct Launch<'a> {
    pub config: &'a NodeConfig,
    pub security: Arc<Security>,
    pub observer: Arc<dyn Observer>,
    pub catalog: CatalogService,
    /// Complete, and with the catalog's service.
    pub options: StartOptions,
}

/// What it has started.
pub struct Launched {
    pub engine: Result<Engine, StartError>,
    pub store: Option<Arc<dyn StoreHooks>>,
}

/// Runs a node until SIGTERM or SIGINT.
pub fn serve(
    program: &Program,
    args: &Args,
    launch: impl FnMut(Launch<'_>) -> Result<Launched, Failure>,
    on_start: impl FnOnce(&Node) -> Result<(), Failure>,
) -> Result<Exit, Failure> {
    let (mut config, warnings) =
        config::load(program, &args.config, if args.file_only { Machine::Any } else { Machine::This })?;
    if !args.check {
        logging::start_queued(config.logging).map_err(|error| Failure::io("the logging threads", &error))?;
    }
    config::warn(warnings);
    #[cfg(target_env = "gnu")]
    if config.store.engine == StoreEngine::Disk {
        store::limit_spare_heap();
    }
    config.frontend.check(&config.resources).map_err(|error| frontend_failure(&error))?;
    if args.file_only {
        say(format_args!(
            "{}: ok\nnot checked: the machine, the data directory and the files under [security]",
            args.config.display()
        ));
        return Ok(Exit::Done);
    }
    if args.wait_for_init && !args.check && !config.has_data() {
        return init::wait(&config);
    }
    (config.engine.bootstrap, config.engine.join) = (args.bootstrap, args.join);
    if args.check {
        let reloader = prepare(&mut config)?;
        if let Some(problem) =
            security::exposure(&reloader.security.policy()).filter(|_| !config.security.insecure)
        {
            note(format_args!(
                "warning: {problem}; --bootstrap and `{} init` refuse this (see docs/operate/security.md)",
                program.name()
            ));
        }
        let options = start_options(&config);
        return check::run(&args.config, config, &options, set_budget);
    }
    let stop = os::stop_signals().map_err(|error| Failure::io("signal handlers", &error))?;
    os::block_stop_signals().map_err(|error| Failure::io("blocking signals", &error))?;
    let (id, groups) = (config.engine.node, config.engine.groups);
    let clients = config.frontend.listen;
    let node = start_node(&args.config, config, args.from_copies.clone(), launch, on_start)?;
    let (peers, cores, pid) = (node.engine.peer_address(), node.engine.cores(), std::process::id());
    // A script that waits for the next line finds the warnings of the start before it.
    logging::flush();
    say(format_args!(
        "ready node={id} clients={clients} peers={peers} groups={groups} cores={cores} pid={pid}"
    ));
    notify(NotifyState::Ready);
    // The signal thread owns the sender and never exits.
    let signal = stop.recv().unwrap_or("the end of the signal thread");
    tracing::info!("{signal}: transferring leadership and stopping");
    node.stop()?;
    say(format_args!("stopped node={id}"));
    Ok(Exit::Done)
}

/// Starts a node in a process that has other things to do.
pub(crate) fn start(
    program: &Program,
    path: &Path,
    launch: impl FnMut(Launch<'_>) -> Result<Launched, Failure>,
    on_start: impl FnOnce(&Node) -> Result<(), Failure>,
) -> Result<Node, Failure> {
    let config = config::load_for_command(program, path, Machine::This)?;
    config.frontend.check(&config.resources).map_err(|error| frontend_failure(&error))?;
    start_node(path, config, None, launch, on_start).inspect(|_| notify(NotifyState::Ready))
}

/// Completes the settings for this machine, and loads the files under `[security]`. Every way to create, check or start a node does this.
fn prepare(config: &mut NodeConfig) -> Result<Reloader, Failure> {
    set_memory(config);
    store::check(config)?;
    check_program(config)?;
    set_budget(config);
    let reloader = Reloader::new(config)?;
    reloader.check_exposure(config)?;
    Ok(reloader)
}

/// Refuses another program's directory before the machine can open files in it.
fn check_program(config: &NodeConfig) -> Result<(), Failure> {
    let (program, dir) = (&config.program, &config.engine.dir);
    program.check(stored_agreement(dir).as_ref()).map_err(|mismatch| {
        start_failure(program, &NodeError::OtherProgram { dir: dir.display().to_string(), mismatch }.into())
    })
}

/// With `executor = "glommio"`, a core would otherwise wait in glommio, which the server's services do not use.
pub fn opted_out(service: Box<Service>) -> Box<Service> {
    Box::new(move |client| {
        client.opt_out_of_glommio();
        service(client)
    })
}

/// The engine's options that come from the configuration.
fn start_options(config: &NodeConfig) -> StartOptions {
    let mut options = StartOptions::default();
    options.glommio = config.executor == logdrive_config::Executor::Glommio;
    options.disk_backend = config.disk_backend;
    options.large_write_percent = config.large_write_percent;
    options.exact_triggers = config.exact_triggers;
    options.compare_interval = config.compare_interval;
    options.sampling.one_in = config.stage_sampling;
    options.auto_timing = config.auto_timing;
    (options.directories, options.log_budgets) = (config.directories.clone(), config.log_budgets.clone());
    options.pin_by_topology = config.auto_cores;
    options.build = config.program.build.clone();
    options
}

fn start_node(
    path: &Path,
    mut config: NodeConfig,
    from_copies: Option<String>,
    mut launch: impl FnMut(Launch<'_>) -> Result<Launched, Failure>,
    on_start: impl FnOnce(&Node) -> Result<(), Failure>,
) -> Result<Node, Failure> {
    let reloader = prepare(&mut config)?;
    if !config.has_data() {
        // A first start that is refused leaves no directory behind.
        Engine::check_directories(&config.engine, &config.directories)
            .map_err(|error| start_failure(&config.program, &error))?;
    }
    let open_files_wanted = reserve_open_files(&mut config);
    config.engine.hooks = hooks();
    let (tls, security) = (reloader.tls.clone(), reloader.security.clone());
    let reloader = reloader.spawn(path.to_owned(), &config)?;
    let catalog = CatalogService::new(placement(&config));
    let (monitor, http) = Monitor::start(&config, open_files_wanted, catalog.clone())?;
    let helpers = Helpers { monitor: monitor.clone(), _http: http, reloader };

    let mut options = start_options(&config);
    options.tls = Some(tls);
    (options.services, options.from_copies) = (vec![opted_out(catalog.service())], from_copies.clone());
    let Launched { engine, store } = launch(Launch {
        config: &config,
        security,
        observer: monitor.clone(),
        catalog: catalog.clone(),
        options,
    })?;
    let engine = match engine {
        Ok(engine) => engine,
        Err(error) => {
            let config = kept_cores::fall_back(path, &config, &error)?;
            tracing::warn!(%error, cores = config.engine.cores, "keeping the data directory's number of cores");
            drop((store, catalog, monitor, helpers));
            return start_node(path, config, from_copies, launch, on_start);
        }
    };
    let node = Node { store, engine, catalog, helpers };
    let store = node.store.as_ref().map(Arc::downgrade);
    node.engine.set_state_room(room::gauge(&config, store.clone()));
    store.clone().map_or(Ok(()), |store| store::keep_reclaiming(&config, store))?;
    let live = LiveSettings::new(
        config.clone(),
        node.engine.tuner(),
        node.catalog.clone(),
        store.clone(),
        monitor.clone(),
    );
    // The thread runs as long as its sender exists.
    let _ = node.helpers.reloader.send(live);
    monitor
        .watch(node.engine.meter(), store)
        .map_err(|error| Failure::io("the monitoring thread", &error))?;
    config::warn(config.listed.warnings(&node.engine.removed_nodes()));
    match on_start(&node) {
        Ok(()) => Ok(node),
        Err(failure) => node.stop().and(Err(failure)),
    }
}

/// Creates a node's empty data directory, after the checks of a first start.
pub fn init(program: &Program, args: &init::Args) -> Result<Exit, Failure> {
    let mut config = config::load_for_command(program, &args.config, Machine::This)?;
    (config.engine.bootstrap, config.engine.join) = (!args.join, args.join);
    prepare(&mut config)?;
    init::run(&config)
}

/// Creates a node's data directory from a backup, with the log that `serve` would give it.
pub fn restore(program: &Program, args: &restore::Args) -> Result<Exit, Failure> {
    let mut config = config::load_for_command(program, &args.config, Machine::This)?;
    // A restore founds a cluster, as a bootstrap does.
    config.engine.bootstrap = true;
    Reloader::new(&config)?.check_exposure(&config)?;
    set_memory(&mut config);
    set_budget(&mut config);
    os::raise_open_files();
    restore::run(args, &config)
}

/// The callbacks through which the engine reports to this process.
fn hooks() -> Hooks {
    let reported = Mutex::new(BTreeMap::new());
    let on_progress = move |core: CoreId, done: u64, total: u64| {
        let tenths = done.saturating_mul(10) / total.max(1);
        // Poisoned only if another core's thread panicked, and then this process is about to end.
        let Ok(mut reported) = reported.lock() else { return };
        if total >= PROGRESS_BYTES_MIN && reported.insert(core, tenths) != Some(tenths) {
            tracing::info!(
                "core {}: recovered {} of {} in this pass (snapshots first, then the log)",
                core.0,
                Bytes(done),
                Bytes(total)
            );
        }
    };
    let on_fatal = |fatal: &Fatal| {
        let help = match fatal {
            Fatal::FileLost { .. } => "see \"Missing files\" in docs/operate/failures.md",
            _ => "acknowledged writes are safe on disk and on the other nodes",
        };
        output::report(&Failure::with_help(Exit::Failed, fatal.to_string(), help));
        std::process::exit(Exit::Failed as i32);
    };
    Hooks { on_fatal: Arc::new(on_fatal), on_progress: Arc::new(on_progress) }
}

/// Sets the default memory limit. All replicas hold the same data, so if one were killed for running out of memory, all would be.
fn set_memory(config: &mut NodeConfig) {
    let limit = &mut config.resources.memory_bytes_max;
    if *limit == 0 {
        // The rest is for allocator overhead, for snapshots built alongside the live state, and for the system.
        *limit = memory::available_bytes().map_or(0, |bytes| bytes / 4 * 3);
    }
}

/// Each log segment and each client takes a file descriptor. A log that cannot open its next segment stops all writes, so clients
/// are refused first. Returns the limit that the log and all clients need together.
fn reserve_open_files(config: &mut NodeConfig) -> u64 {
    let limit = os::raise_open_files();
    let (engine, clients) = (&config.engine, &config.frontend.limits);
    let (cores, wal) = (u64::from(engine.cores), &engine.core.wal);
    let budget = config.log_budgets.iter().copied().fold(wal.budget_bytes, u64::max);
    let segments = budget.div_ceil(wal.segment_bytes) + u64::from(wal.segments_ahead);
    // Enough for peers with an older build, which link every pair of cores.
    let links = engine.nodes.len() as u64 * cores;
    let http = config.monitoring.listen.map_or(0, |_| (monitor::CONNECTIONS_MAX + engine.nodes.len()) as u64);
    let store =
        if config.store.engine == StoreEngine::Disk { logdrive_store::Options::OPEN_FILES } else { 0 };
    let needed = OPEN_FILES_BASE + store + http + cores * (segments + links + OPEN_FILES_OF_CORE);
    // If there are too few for both, each gets half, since the log is not always at its maximum size.
    let reserved = needed.max(config.resources.files_reserved.into()).min(limit / 2);
    config.resources.files_reserved = u32::try_from(reserved).unwrap_or(u32::MAX);
    let wanted = needed + u64::from(clients.connections_max) * cores;
    if limit < wanted {
        let clients = limit - reserved;
        tracing::warn!(
            limit,
            wanted,
            clients,
            "the open file limit restricts how many clients can connect; raise it with `ulimit -n`"
        );
    }
    wanted
}
