//! `dev`, of `logdrive` and of any other program: a local cluster of real processes, for experiments.

mod layout;
mod node;
mod ports;
mod watch;

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use crate::admin_json::NodeReport;
use crate::base::failure::{Exit, Failure};
use crate::base::os;
use crate::base::output::{note, say};
use crate::base::product::Keyspace;
use crate::base::units;
use crate::config::{DISK_STALL_MS, GROUPS_MAX, Program, StoreEngine};
use layout::Layout;
use node::NodeProcess;
use watch::{LeaderCounts, LeaderWatch};

/// How often the child processes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node gets to stop. Transferring leaders, draining clients and closing the log have shorter limits.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How often startup progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before `--restart` restarts a node.
const RESTART_AFTER: Duration = Duration::from_secs(1);

/// Arguments of `dev`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=7))]
    nodes: u32,
    /// The number of Raft groups, each replicated on all nodes.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=GROUPS_MAX))]
    groups: u64,
    /// Keep the cluster's data in this directory, and reuse it next time.
    ///
    /// By default the data goes into a temporary directory that is removed on exit. It is created in the first of $TMPDIR,
    /// /var/tmp and the current directory that is on a disk.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The first client port; each further node uses the next one. 0 picks free ports.
    #[arg(long, default_value_t = 7001)]
    port: u16,
    /// The number of cores per node. Each is an executor with its own log. `auto` divides the CPUs among the nodes.
    #[arg(long, default_value_t = 1, value_parser = logdrive_config::parse_cores::<64>)]
    cores: u16,
    /// Where the nodes keep their keys. On disk, the data may be larger than memory.
    #[arg(long, value_enum, ignore_case = true, default_value_t)]
    store: StoreEngine,
    /// Raft timing: auto, default, lan, cross-zone or wan.
    #[arg(long, default_value = "default")]
    timing: logdrive_config::Preset,
    /// How long a log write may take before its node loses leadership; 1000 by default. Raise it on a slow disk.
    #[arg(long, value_name = "MS", value_parser = units::millis(DISK_STALL_MS))]
    disk_stall_ms: Option<u64>,
    /// Set any other key of each node's node.toml, as in --set snapshots.at_once=8. May be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<logdrive_config::Setting>,
    /// Restart a node when it dies, instead of only reporting it.
    #[arg(long)]
    restart: bool,
}

/// What the supervisor waits for.
#[derive(Debug)]
enum Event {
    /// A node printed a line.
    Line { node: u32, text: String },
    /// The result of polling all nodes for their status.
    Polled(Vec<Option<NodeReport>>),
}

/// Fits the flags to a program other than the Redis server. Its build may be unoptimised, and so stall.
pub(crate) fn fit_flags(command: clap::Command, program: &Program) -> clap::Command {
    let store = if program.store == Some(StoreEngine::Disk) { "disk" } else { "memory" };
    command
        .mut_arg("groups", |flag| {
            flag.default_value(&*program.groups.to_string().leak())
                .hide(program.product.keyspace == Keyspace::Ranges)
        })
        .mut_arg("store", |flag| flag.default_value(store).hide(true))
        .mut_arg("disk_stall_ms", |flag| {
            flag.default_value("10000").help("How long a log write may take before its node loses leadership")
        })
}

/// Refuses a flag that contradicts the program.
fn check_flags(program: &Program, args: &Args) -> Result<(), Failure> {
    let (what, help) = if program.store.is_some_and(|store| store != args.store) {
        ("decides itself where its state is", "leave out --store")
    } else if program.product.keyspace == Keyspace::Ranges && args.groups > 1 {
        ("has key ranges, which begin as one group", "leave out --groups")
    } else {
        return Ok(());
    };
    Err(Failure::with_help(Exit::Refused, format!("{} {what}", program.name()), help))
}

/// Runs a cluster until Ctrl-C or SIGTERM. Each node is this executable, with `prefix` before `serve`.
pub fn run(program: &Program, args: &Args, prefix: &[OsString]) -> Result<Exit, Failure> {
    check_flags(program, args)?;
    let stop = os::stop_signals().map_err(|error| Failure::io("signal handlers", &error))?;
    let layout = Layout::prepare(program, args)?;
    let fate = if layout.is_temporary() { "removed on exit; use --dir to keep the data" } else { "kept" };
    let groups = match program.product.keyspace {
        Keyspace::Ranges => String::new(),
        Keyspace::Slots | Keyspace::Plain => format!(" with {} groups", args.groups),
    };
    say(format_args!("starting {} nodes{groups} in {} ({fate})", args.nodes, layout.dir.display()));
    let mut supervisor = Supervisor::start(program, args, prefix, layout)?;
    let result = supervisor.supervise(&stop);
    say(format_args!(
        "stopping {} nodes",
        supervisor.nodes.iter().filter(|node| node.ended.is_none()).count()
    ));
    let stopped_well = node::stop_all(&mut supervisor.nodes, STOP_TIMEOUT);
    supervisor.print_waiting_lines();
    result?;
    if stopped_well {
        say("stopped");
        return Ok(Exit::Done);
    }
    Err(Failure::with_help(Exit::Failed, "not all nodes stopped cleanly", "see their messages above"))
}

struct Supervisor<'a> {
    program: &'a Program,
    args: &'a Args,
    prefix: &'a [OsString],
    layout: Layout,
    nodes: Vec<NodeProcess>,
    watch: LeaderWatch,
    sender: Sender<Event>,
    events: Receiver<Event>,
    is_ready: bool,
    /// When to print the next startup progress line.
    waiting_at: Instant,
    /// Scheduled restarts.
    restarts: Vec<(usize, Instant)>,
}

impl<'a> Supervisor<'a> {
    fn start(
        program: &'a Program,
        args: &'a Args,
        prefix: &'a [OsString],
        layout: Layout,
    ) -> Result<Supervisor<'a>, Failure> {
        let (sender, events) = channel();
        let bootstrap = layout.bootstraps();
        let start = |place| NodeProcess::start(prefix, place, bootstrap, &sender);
        let nodes = layout.nodes.iter().map(start).collect::<Result<Vec<_>, _>>()?;
        let addresses = layout.nodes.iter().map(|place| place.address()).collect();
        watch::start(addresses, sender.clone())
            .map_err(|error| Failure::io("the status polling thread", &error))?;
        let watch = LeaderWatch::new(args.groups);
        let waiting_at = os::now() + PROGRESS_INTERVAL;
        Ok(Supervisor {
            program,
            args,
            prefix,
            layout,
            nodes,
            watch,
            sender,
            events,
            is_ready: false,
            waiting_at,
            restarts: Vec::new(),
        })
    }

    /// Runs until a stop signal arrives or no node is left.
    fn supervise(&mut self, stop: &Receiver<&'static str>) -> Result<(), Failure> {
        loop {
            if let Ok(signal) = stop.try_recv() {
                say(format_args!("{signal}"));
                return Ok(());
            }
            match self.events.recv_timeout(POLL_INTERVAL) {
                Ok(Event::Line { node, text }) => note(format_args!("node-{node} | {text}")),
                Ok(Event::Polled(reports)) => self.on_polled(&reports)?,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
            self.look_at_processes()?;
            self.do_what_is_due(os::now())?;
        }
    }

    fn do_what_is_due(&mut self, now: Instant) -> Result<(), Failure> {
        if !self.is_ready && now >= self.waiting_at {
            self.waiting_at = now + PROGRESS_INTERVAL;
            let (led, reached) = (self.watch.led(), self.watch.reached());
            let (nodes, groups) = (self.args.nodes, self.watch.groups());
            say(format_args!(
                "waiting: {reached} of {nodes} nodes answer, {led} of {groups} groups have a leader"
            ));
        }
        let (due, later) = std::mem::take(&mut self.restarts).into_iter().partition(|&(_, at)| at <= now);
        self.restarts = later;
        let due: Vec<(usize, Instant)> = due;
        for (at, _) in due {
            say(format_args!("node {}: restarting", self.nodes[at].place.id));
            self.nodes[at] = NodeProcess::start(self.prefix, &self.layout.nodes[at], false, &self.sender)?;
        }
        Ok(())
    }

    fn on_polled(&mut self, reports: &[Option<NodeReport>]) -> Result<(), Failure> {
        let before = self.watch.reached();
        let reported = self.watch.observe(reports).cloned();
        if self.is_ready && self.watch.reached() > before {
            say(format_args!("a node is back: {} of {} answer", self.watch.reached(), self.args.nodes));
            self.watch.report_next();
        }
        let Some(spread) = reported else { return Ok(()) };
        let all = match self.program.product.keyspace {
            Keyspace::Ranges => "ranges".to_owned(),
            Keyspace::Slots | Keyspace::Plain => format!("{} groups", self.watch.groups()),
        };
        say(format_args!("all {all} have a leader: {}", show_spread(&spread)));
        if !self.is_ready && self.watch.reached() == self.nodes.len() {
            self.layout.set_started()?;
            self.is_ready = true;
            self.print_how_to_connect();
        }
        Ok(())
    }

    fn look_at_processes(&mut self) -> Result<(), Failure> {
        for at in 0..self.nodes.len() {
            if !self.nodes[at].has_just_exited() {
                continue;
            }
            let node = &self.nodes[at];
            let id = node.place.id;
            let how = node.ended.map(|status| status.to_string()).unwrap_or_default();
            if !self.is_ready {
                let exit = exit_of(node.ended.and_then(|status| status.code()));
                let what = format!("node {id} exited before the cluster was ready ({how})");
                self.print_waiting_lines();
                return Err(Failure::with_help(exit, what, "see its messages above"));
            }
            say(format_args!("node {id} (pid {}) exited: {how}", node.pid()));
            self.watch.report_next();
            if self.args.restart {
                self.restarts.push((at, os::now() + RESTART_AFTER));
            } else {
                let (name, config) = (self.program.name(), node.place.config.display());
                say(format_args!("  to restart it: {name} serve --config {config}"));
            }
        }
        if self.restarts.is_empty() && self.nodes.iter().all(|node| node.ended.is_some()) {
            return Err(Failure::with_help(
                Exit::Failed,
                "all nodes have exited",
                "see their messages above",
            ));
        }
        Ok(())
    }

    /// Prints the node output that is still queued.
    fn print_waiting_lines(&mut self) {
        // The reader threads may lag slightly behind the process's exit.
        while let Ok(event) = self.events.recv_timeout(POLL_INTERVAL) {
            match event {
                Event::Line { node, text } => note(format_args!("node-{node} | {text}")),
                Event::Polled(_) => return,
            }
        }
    }

    fn print_how_to_connect(&self) {
        let port = self.layout.nodes[0].clients;
        let addresses: Vec<String> = self.layout.nodes.iter().map(|place| place.address()).collect();
        say("");
        if self.program.product.is_redis() {
            say(format_args!("  redis-cli -c -p {port}"));
            say(format_args!(
                "  redis-benchmark --cluster -p {port} -t set,get -P 16 -c 50 -n 500000 -d 128"
            ));
        }
        say(format_args!("  logdrive status --addr {}", addresses[0]));
        say(format_args!("  status page: http://127.0.0.1:{}/", self.layout.nodes[0].metrics));
        say("");
        say(format_args!("ready: {} (Ctrl-C stops all nodes)", addresses.join(" ")));
    }
}

fn show_spread(spread: &LeaderCounts) -> String {
    let show = |(at, leaders): (usize, &Option<u64>)| match leaders {
        Some(leaders) => format!("node {} leads {leaders}", at + 1),
        None => format!("node {} is unreachable", at + 1),
    };
    spread.iter().enumerate().map(show).collect::<Vec<_>>().join(", ")
}

/// A node's exit code is passed on, so that a script sees why the cluster did not start.
fn exit_of(code: Option<i32>) -> Exit {
    [Exit::Refused, Exit::Directory, Exit::Machine]
        .into_iter()
        .find(|exit| code == Some(*exit as i32))
        .unwrap_or(Exit::Failed)
}
