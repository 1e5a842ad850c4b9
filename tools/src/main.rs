//! `logdrive`: runs nodes and local clusters, and provides the admin tools.
//!
//! `server`, `admin` and `offline` hold the commands, and import nothing from each other. What they share is in
//! `logdrive-server`: `base`, the configuration file in `config`, and the reports and findings in `diagnosis`.
//!
//! No request passes through this package, so it is built without optimisation. Code that runs for each request, and any use of the
//! engine with a state machine as its type argument, belongs in `logdrive-redis`.

mod admin;
#[cfg(not(all(feature = "import", feature = "sim")))]
mod left_out;
mod offline;
mod server;
mod version;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use logdrive_server::base::failure::{self, EXIT_CODES, Exit, Failure};
use logdrive_server::base::output;
use logdrive_server::dev;
use logdrive_support::allocator;

use admin::{client, doctor, group, node, placement, recover, status, upgrade};
use offline::{account, cert, manual, snapshot, wal};

/// Thousands of Raft groups on one shared log per core, behind a Redis Cluster interface.
#[derive(Debug, Parser)]
#[command(name = "logdrive", version, after_help = EXIT_CODES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one node until SIGTERM or Ctrl-C.
    Serve(logdrive_server::node::Args),
    /// Create a node's data directory, once: for a new cluster, or to join an existing one.
    ///
    /// Run it on each node, as the user that runs the node. `serve` then never needs --bootstrap or --join. Never run it for a node
    /// that has lost its data, unless that node has a new number and you pass --join.
    Init(logdrive_server::node::init::Args),
    /// Run a cluster of processes on this machine.
    Dev(dev::Args),
    /// Show the nodes of a running cluster, their groups and their logs.
    Status(status::Args),
    /// Diagnose a running cluster: problems, evidence and next steps.
    Doctor(doctor::Args),
    /// Check a running cluster against a production checklist. (`serve --check` checks a configuration file.)
    Check(doctor::Target),
    /// Show each node's settings in force, where they come from, and the edits that wait for a restart.
    ///
    /// Exits with 5 if a node does not tell its settings, or could not reload its files.
    Settings(admin::settings::Args),
    /// List the slowest requests of the last five minutes, and where their time went.
    ///
    /// Keys need the read right. Exits with 5 if a node does not answer.
    Slow(admin::slow::Args),
    /// Inspect, create, split, move and remove groups, and change their leaders and members.
    #[command(subcommand)]
    Group(group::Command),
    /// List, add, remove and drain nodes, and ask whether one can be stopped.
    #[command(subcommand)]
    Node(node::Command),
    /// Spread replicas and leaders evenly over nodes and zones, and restore those of nodes that are down.
    ///
    /// Prints the plan with its cost, and applies it. The cluster finishes the moves even if this command is interrupted.
    Rebalance(placement::rebalance::Args),
    /// Give spans of keys or slots a home region and copies in others, and list those rules.
    #[command(subcommand)]
    Rule(placement::rules::Command),
    /// List the change feeds with their lag, or release one that nobody reads.
    #[command(subcommand)]
    Feed(admin::feed::Command),
    /// Upgrade the cluster once all nodes run this version, rebuild its catalog, or correct its time.
    #[command(subcommand)]
    Cluster(upgrade::Command),
    /// Back up a running cluster into a directory, or list, verify and prune the backups there.
    Backup(Backup),
    /// Bring back the groups that have lost their majority for good, or start a cluster from copies of its directories.
    ///
    /// Prints a plan, and asks before it changes anything. Each such group continues from its best survivor, so writes that only the
    /// lost nodes had are gone. If it is interrupted, repeat it. Exits with 5 if it is refused, or if some data stays down.
    Recover(recover::Args),
    /// Create a node of a new cluster from a backup. Run it on each node, and then `serve`.
    ///
    /// It needs no running cluster, and never overwrites data. If it is interrupted, run it again.
    Restore(logdrive_server::node::restore::Args),
    /// Copy the keys of a running Redis into the cluster.
    #[cfg(feature = "import")]
    Import(admin::import::Args),
    /// Not in this build: it lacks the feature `import`.
    #[cfg(not(feature = "import"))]
    Import(left_out::Args),
    /// Create or renew a certificate authority and node certificates.
    Cert(cert::Args),
    /// Edit the accounts file: users, rights and passwords.
    Account(account::Args),
    /// Inspect the logs of a stopped node (read-only).
    #[command(subcommand)]
    Wal(wal::Command),
    /// Inspect snapshot files (read-only).
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Print the completion script for a shell.
    Completions(manual::CompletionsArgs),
    /// Write the manual pages of all commands into a directory.
    Man(manual::ManArgs),
    /// Run the production code on a simulated clock, network and disk, injecting faults from a seed.
    #[cfg(feature = "sim")]
    Sim(logdrive_sim::cli::Options),
    /// Not in this build: it lacks the feature `sim`.
    #[cfg(not(feature = "sim"))]
    Sim(left_out::Args),
}

/// `backup DIR` talks to a cluster, and the subcommands only to the directory.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    arg_required_else_help = true
)]
struct Backup {
    #[command(subcommand)]
    command: Option<offline::backup::Command>,
    #[command(flatten)]
    args: admin::backup::Args,
}

fn main() -> ExitCode {
    allocator::tune();
    logdrive_server::memory::measure_with(allocator::used_bytes);
    logdrive_server::memory::count_allocations_with(allocator::allocations);
    failure::install_printer();
    let matches = definition().get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if !matches!(cli.command, Command::Sim(_)) {
        // The simulator is exempt: it catches panics and reports them as findings.
        logdrive::runtime::abort_on_panics();
    }
    let result = client::login::configure(&matches).and_then(|()| run(&cli.command));
    let exit = result.unwrap_or_else(|failure| {
        output::report(&failure);
        failure.exit
    });
    exit.into()
}

fn definition() -> clap::Command {
    let version: &'static str = version::long().leak();
    client::login::add_options(Cli::command().long_version(version))
}

fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Serve(args) => server::run(args),
        Command::Init(args) => logdrive_server::node::init(&server::program(), args),
        Command::Dev(args) => dev::run(&server::program(), args, &[]),
        Command::Status(args) => status::run(args),
        Command::Doctor(args) => doctor::doctor(args),
        Command::Check(args) => doctor::check(args),
        Command::Settings(args) => admin::settings::run(args),
        Command::Slow(args) => admin::slow::run(args),
        Command::Group(command) => group::run(command),
        Command::Node(command) => node::run(command),
        Command::Rebalance(args) => placement::rebalance::run(args),
        Command::Rule(command) => placement::rules::run(command),
        Command::Feed(command) => admin::feed::run(command),
        Command::Recover(args) => recover::run(args),
        Command::Cluster(command) => upgrade::run(command),
        Command::Backup(Backup { command: Some(command), .. }) => offline::backup::run(command),
        Command::Backup(Backup { args, .. }) => admin::backup::run(args),
        Command::Restore(args) => logdrive_server::node::restore(&server::program(), args),
        #[cfg(feature = "import")]
        Command::Import(args) => admin::import::run(args),
        #[cfg(not(feature = "import"))]
        Command::Import(args) => left_out::run("import", args),
        Command::Cert(args) => cert::run(args),
        Command::Account(args) => account::run(args),
        Command::Wal(command) => wal::run(command),
        Command::Snapshot(command) => snapshot::run(command),
        Command::Completions(args) => manual::completions(args, definition()),
        Command::Man(args) => manual::man(args, definition()),
        #[cfg(feature = "sim")]
        Command::Sim(args) => offline::simulate::run(args),
        #[cfg(not(feature = "sim"))]
        Command::Sim(args) => left_out::run("sim", args),
    }
}
