//! Benchmarks for logdrive: a cluster under load, and the log, snapshots and disk in isolation.
//!
//! Every result records its conditions: the machine, the disk's raw speed, whether writes are durable, the revision and other
//! load on the machine. It also includes a check that the acknowledged writes are present.
//!
//! This library is the body of the `logdrive-bench` binary. Cargo compiles a library beside the engine, but a binary only after it.

mod benchmark;
mod child;
mod cli;
mod clock;
mod compare;
mod directory;
mod disk;
mod disk_probe;
mod environment;
mod etcd;
mod failover;
mod format;
mod hosts;
mod latency;
mod load;
mod machine;
mod memory_cap;
mod output;
mod overload;
mod payload;
mod process;
mod programs;
mod progress;
mod report;
mod results;
mod run;
mod signals;
mod slow_disk;
mod snapshot;
mod space;
mod stats;
mod store;
mod study;
mod terminal;
mod tune;
mod usage;
mod versus;
mod wal;
mod ycsb;

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use tracing_subscriber::EnvFilter;

use cli::{Cli, Command};

/// Exit code of a benchmark whose final data check failed.
const CHECK_FAILED: u8 = 2;
/// Exit code of `compare --fail-if-worse`.
const WORSE: u8 = 3;

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    // The allocator of the `logdrive` binary, so that the figures apply to real nodes.
    logdrive_support::allocator::tune();
    if std::env::args_os().nth(1).is_some_and(|command| command == run::database::keeper::SLEEPER_COMMAND) {
        return overload::run_node();
    }
    if std::env::args_os().nth(1).is_some_and(|command| command == run::database::keeper::NODE_COMMAND) {
        return ycsb::run_node();
    }
    if std::env::args_os().nth(1).is_some_and(|command| command == run::database::keeper::BANK_COMMAND) {
        let server = logdrive_txn::server(logdrive_txn::RETENTION);
        return server.into_lower().run_from(std::env::args_os().skip(1).collect());
    }
    logdrive::runtime::abort_on_panics();
    // Nodes in processes of their own are killed and cut off on purpose, and would warn about that.
    let level =
        if std::env::args_os().nth(1).is_some_and(|command| command == "node") { "error" } else { "warn" };
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(level)))
        .with_ansi(false)
        .with_writer(|| terminal::StderrLog)
        .init();
    let code = execute().unwrap_or_else(|error| {
        terminal::error(&format!("logdrive-bench: {error:#}"));
        if error.is::<report::CheckFailed>() { CHECK_FAILED } else { 1 }
    });
    hosts::disconnect();
    directory::remove_temporary();
    ExitCode::from(signals::exit_code().filter(|_| code != CHECK_FAILED).unwrap_or(code))
}

/// Returns the exit code.
fn execute() -> Result<u8> {
    let variants = cli::sweep::expand(cli::resolve_alias(std::env::args_os().collect()))?;
    signals::install()?;
    let check_passed = match &Cli::parse_from(&variants[0].arguments).command {
        Command::Run(_) => run::run(&mut variants.into_iter().filter_map(plan).collect::<Result<Vec<_>>>()?),
        Command::Load(arguments) => run::load(arguments.clone().resolve(words(&variants[0]))?).map(|()| true),
        Command::Store(arguments) => store::run(arguments).map(|()| true),
        Command::StoreAlone { words } => store::run_alone(words).map(|()| true),
        Command::Keeper => run::database::keeper::run().map(|()| true),
        Command::Compare(arguments) => {
            let is_worse = compare::run(arguments)? == stats::Verdict::Worse;
            return Ok(if is_worse && arguments.fail_if_worse { WORSE } else { 0 });
        }
        Command::Tune(arguments) => tune::run(arguments).map(|()| true),
        Command::Report(arguments) => results::report(arguments).map(|()| true),
        Command::Failover(arguments) => failover::run(arguments).map(|()| true),
        Command::Versus(arguments) => versus::run(arguments).map(|()| true),
        Command::Study(arguments) => study::run(arguments).map(|()| true),
        Command::Ycsb(arguments) => ycsb::run(arguments),
        Command::Overload(arguments) => overload::run(arguments).map(|()| true),
        Command::Wal(arguments) => wal::run(arguments),
        Command::WalSweep(arguments) => wal::run_sweep(arguments),
        Command::WalSoak(arguments) => wal::run_soak(arguments),
        Command::WalRecovery(arguments) => wal::run_recovery(arguments),
        Command::Snapshot(arguments) => snapshot::run(arguments),
        Command::Disk(arguments) => disk_probe::run(arguments).map(|()| true),
        Command::Generator => load::generator::run().map(|()| true),
        Command::Worker(arguments) => run::worker::run(arguments).map(|()| true),
        Command::Node(arguments) => run::process::node::run(arguments).map(|()| true),
        Command::Agent { remove_program } => hosts::agent::run(*remove_program).map(|()| true),
    }?;
    Ok(if check_passed { 0 } else { CHECK_FAILED })
}

fn plan(variant: cli::sweep::Variant) -> Option<Result<run::PointPlan>> {
    let Command::Run(arguments) = Cli::parse_from(&variant.arguments).command else { return None };
    Some(
        arguments
            .resolve(words(&variant))
            .map(|arguments| run::PointPlan { arguments, choices: variant.choices }),
    )
}

fn words(variant: &cli::sweep::Variant) -> Vec<String> {
    variant.arguments.iter().skip(2).map(|word| word.to_string_lossy().into_owned()).collect()
}
