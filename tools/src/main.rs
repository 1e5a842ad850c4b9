//! `logdrive`: runs nodes, clusters on one machine, and the tools around them.

mod account;
mod allocator;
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
mod secrets;
mod serve;
mod simulate;
mod snapshot;
mod status;
mod upgrade;
mod wal;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use failure::{EXIT_CODES, Exit, Failure};
use logging::start_tracing;

/// Thousands of Raft groups on one shared log per core, spoken to like a Redis Cluster.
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
    /// Say what is wrong with a running cluster, with the evidence and what to do next.
    Doctor(doctor::Args),
    /// Go through a production checklist for a running cluster. (`serve --check` checks a configuration file.)
    Check(doctor::Target),
    /// Show and change groups: leaders and members.
    #[command(subcommand)]
    Group(group::Command),
    /// Add and remove nodes, drain them.
    #[command(subcommand)]
    Node(node::Command),
    /// Upgrade the cluster, once all nodes run this program.
    #[command(subcommand)]
    Cluster(upgrade::Command),
    /// Copy the keys of a running Redis into the cluster.
    Import(import::Args),
    /// Make a certificate authority and certificates for the nodes, or renew them.
    Cert(cert::Args),
    /// Edit the accounts file: users, rights and passwords.
    Account(account::Args),
    /// Look into the logs of a stopped node, without changing anything.
    #[command(subcommand)]
    Wal(wal::Command),
    /// Look into snapshot files, without changing anything.
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Run clusters of production code on a simulated clock, network and disk, with every fault, from one seed.
    Sim(logdrive_tools::sim::cli::Args),
}

fn main() -> ExitCode {
    allocator::tune();
    logdrive_tools::memory::measure_with(allocator::used_bytes);
    failure::install_printer();
    let matches = client::login::add_options(Cli::command()).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if !matches!(cli.command, Command::Sim(_)) {
        // The simulator catches panics of production code: they are its findings.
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
        Command::Cluster(command) => upgrade::run(command),
        Command::Import(args) => import::run(args),
        Command::Cert(args) => cert::run(args),
        Command::Account(args) => account::run(args),
        Command::Wal(command) => wal::run(command),
        Command::Snapshot(command) => snapshot::run(command),
        Command::Sim(args) => simulate::run(args),
    }
}
