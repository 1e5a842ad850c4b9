//! The kinds of run.

mod control;
mod faults;
mod life;
mod planned;
mod restore;
mod run;
mod upgrade;
mod wear;

use anyhow::Result;

use crate::cluster::{create_switch, describe_cap};
use crate::options::{Mode, Options, name};
use crate::report::{print_summary, say, violated};
use crate::sandbox::Sandbox;

/// Returns whether the run has passed.
pub(crate) fn run(options: &'static Options, sandbox: &'static Sandbox) -> Result<bool> {
    sandbox.prepare(options)?;
    create_switch()?;
    say(format_args!("{}, seed {}; {}", name(options.mode), options.seed, describe_cap(options, sandbox)));
    let result = match options.mode {
        Mode::Faults => faults::run(options, sandbox),
        Mode::Planned => planned::run(options, sandbox),
        Mode::Upgrade => upgrade::run(options, sandbox),
        Mode::Life => life::run(options, sandbox),
        Mode::Control => control::run(options, sandbox),
    };
    print_summary();
    let expected: &[&str] = if options.mode == Mode::Control { control::checks(options) } else { &[] };
    match result {
        // A violation can leave the cluster unfit for the rest of the run.
        Err(error) if expected.is_empty() && !violated().is_empty() => {
            say(format_args!("ended early: {error:#}"))
        }
        result => result?,
    }
    let has_passed = violated() == expected;
    if !has_passed && !expected.is_empty() {
        println!("these checks, and no others, should have found violations: {}", expected.join(", "));
    }
    println!(
        "{}, seed {}: {}",
        name(options.mode),
        options.seed,
        if has_passed { "passed" } else { "FAILED" }
    );
    Ok(has_passed)
}
