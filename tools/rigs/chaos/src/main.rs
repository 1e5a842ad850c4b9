//! The process test: real `logdrive` nodes under faults and planned operations, with clients that check what they see.
//!
//! | module | job |
//! |---|---|
//! | `sandbox` | starts this program again in namespaces of its own, and removes what is left when that ends |
//! | `modes` | what a run does, in which order |
//! | `faults`, `operator` | what happens to the cluster: failures, and planned operations |
//! | `cluster` | the nodes with their networks, disks and memory caps, and whether they are healthy |
//! | `workloads` | what the clients send, and the checks of the answers |
//! | `client` | a Redis client that knows whether a request was executed, refused, or has an unknown outcome; and calls of the client of `logdrive-db` |
//!
//! It tests any build through its command line and its clients' port alone. The nodes are Redis servers, or run `../depot.rs` or `../bank.rs` on rows.
//! A seed fixes the random choices, but not how they interleave. `docs/internals/development.md` has the commands.

mod client;
mod cluster;
mod faults;
mod modes;
mod operator;
mod options;
mod report;
mod sandbox;
mod workloads;

use std::process::ExitCode;

use options::Options;
use sandbox::Sandbox;

const VIOLATION: u8 = 1;
/// The test could not run. Code 2 is for an invalid command line.
const NOT_RUN: u8 = 3;

fn main() -> ExitCode {
    if workloads::run_as_victim().is_some() {
        return ExitCode::SUCCESS;
    }
    let options: &'static Options = Box::leak(Box::new(Options::read()));
    let code = match Sandbox::current() {
        None => sandbox::run_inside(options),
        Some(sandbox) => run(options, Box::leak(Box::new(sandbox))),
    };
    ExitCode::from(code.unwrap_or_else(|error| {
        eprintln!("logdrive-chaos: {error:#}");
        NOT_RUN
    }))
}

fn run(options: &'static Options, sandbox: &'static Sandbox) -> anyhow::Result<u8> {
    report::begin(options.keep_going);
    let has_passed = modes::run(options, sandbox)?;
    Ok(if has_passed { 0 } else { VIOLATION })
}
