//! `logdrive`: runs nodes and local clusters, and provides the admin tools.

mod account;
mod cert;
mod client;
mod config;
mod dev;
mod diagnosis;
mod doctor;
mod failure;
mod group;
mod import;
mod logging;
mod monitor;
mod node;
mod os;
mod output;
mod placement;
mod secrets;
mod serve;
mod simulate;
mod snapshot;
mod status;
mod time;
mod upgrade;
mod wal;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use logdrive_support::allocator;

use failure::{EXIT_CODES, Exit, Failure};
use logging::start_tracing;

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
    Serve(serve::Args),
    /// Run a cluster of processes on this machine.
    Dev(dev::Args),
    /// Show the nodes of a running cluster, their groups and their logs.
    Status(status::Args),
    /// Diagnose a running cluster: problems, evidence and next steps.
    Doctor(doctor::Args),
    /// Check a running cluster against a production checklist. (`serve --check` checks a configuration file.)
    Check(doctor::Target),
    /// Inspect, create, split, move and remove groups, and change their leaders and members.
    #[command(subcommand)]
    Group(group::Command),
    /// List, add, remove and drain nodes.
    #[command(subcommand)]
    Node(node::Command),
    /// Spread replicas and leaders evenly over nodes and zones, and restore those of nodes that are down.
    ///
    /// Prints the plan with its cost, and applies it. The cluster finishes the moves even if this command is interrupted.
    Rebalance(placement::rebalance::Args),
    /// Upgrade the cluster once all nodes run this version, rebuild its catalog, or correct its time.
    #[command(subcommand)]
    Cluster(upgrade::Command),
    /// Copy the keys of a running Redis into the cluster.
    Import(import::Args),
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
    /// Run the production code on a simulated clock, network and disk, injecting faults from a seed.
    Sim(logdrive_tools::sim::cli::Options),
}

fn main() -> ExitCode {
    allocator::tune();
    logdrive_tools::memory::measure_with(allocator::used_bytes);
    logdrive_tools::memory::count_allocations_with(allocator::allocations);
    failure::install_printer();
    let matches = client::login::add_options(Cli::command()).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if !matches!(cli.command, Command::Sim(_)) {
        // The simulator is exempt: it catches panics and reports them as findings.
        logdrive::runtime::abort_on_panics();
    }
    let result = client::login::configure(&matches).and_then(|()| run(&cli.command));
    let exit = result.unwrap_or_else(|Failure { exit, report }| {
        output::note(format_args!("{report:?}"));
        exit
    });
    exit.into()
}

fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Serve(args) => serve::run(args),
        Command::Dev(args) => dev::run(args),
        Command::Status(args) => status::run(args),
        Command::Doctor(args) => doctor::doctor(args),
        Command::Check(args) => doctor::check(args),
        Command::Group(command) => group::run(command),
        Command::Node(command) => node::run(command),
        Command::Rebalance(args) => placement::rebalance::run(args),
        Command::Cluster(command) => upgrade::run(command),
        Command::Import(args) => import::run(args),
        Command::Cert(args) => cert::run(args),
        Command::Account(args) => account::run(args),
        Command::Wal(command) => wal::run(command),
        Command::Snapshot(command) => snapshot::run(command),
        Command::Sim(args) => simulate::run(args),
    }
}
