//! How a command ends: exit codes, and errors that say what happened, where, and what to do.

use std::fmt;
use std::process::ExitCode;

use miette::{Diagnostic, MietteHandlerOpts, Report};

/// The exit codes. Scripts rely on these numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Success.
    Done = 0,
    /// The command failed while running.
    Failed = 1,
    /// The command line or the configuration is invalid. Nothing was started. clap uses this code too.
    Refused = 2,
    /// The data directory was refused: locked, foreign, wiped, or damaged. Nothing was changed in it.
    Directory = 3,
    /// The machine lacks a requirement: io_uring, locked memory or a free address.
    Machine = 4,
    /// A problem was found: unreachable nodes, groups without a leader, or a damaged log or snapshot.
    Unhealthy = 5,
    /// A group's configuration does not match `--expect`, or another operator came first.
    Mismatch = 6,
    /// Timed out; the operation may still complete.
    TimedOut = 7,
}

/// Printed below `--help`.
pub const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  the command failed while running (the message says why)
  2  invalid command line or configuration; nothing was started
  3  the data directory was refused (locked, foreign, wiped or damaged); it was not changed
  4  the machine lacks a requirement (io_uring, locked memory or a free address)
  5  a problem was found (unreachable nodes, groups without a leader or damaged files)
  6  a group's configuration does not match --expect, or another operator came first; nothing was changed
  7  timed out; the operation may still complete";

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

/// A failed command's exit code and error report.
#[derive(Debug)]
pub struct Failure {
    /// The exit code.
    pub exit: Exit,
    /// What to print.
    pub report: Report,
}

impl Failure {
    /// A failure with a diagnostic of its own.
    pub fn new(exit: Exit, diagnostic: impl Diagnostic + Send + Sync + 'static) -> Failure {
        Failure { exit, report: Report::new(diagnostic) }
    }

    /// A failure with a plain message: what happened and where, and what to do about it.
    pub fn with_help(exit: Exit, what: impl Into<String>, help: impl Into<String>) -> Failure {
        Failure::new(exit, PlainError { what: what.into(), help: help.into() })
    }

    /// An operation on a path or address failed.
    pub fn io(what: impl fmt::Display, error: &std::io::Error) -> Failure {
        Failure::with_help(Exit::Failed, format!("{what}: {error}"), "")
    }
}

/// Why a node did not start or stop. Its text says what happened, where, and what to do.
pub struct Error {
    exit: Exit,
    text: String,
}

impl Error {
    /// The code with which `logdrive` would exit.
    pub fn exit_code(&self) -> ExitCode {
        self.exit.into()
    }
}

#[doc(hidden)]
impl From<Failure> for Error {
    fn from(Failure { exit, report }: Failure) -> Error {
        let whole: &dyn Diagnostic = report.as_ref();
        let line = |part: &dyn Diagnostic| {
            part.help().map_or_else(|| part.to_string(), |help| format!("{part}; {help}"))
        };
        let lines = [whole].into_iter().chain(whole.related().into_iter().flatten()).map(line);
        Error { exit, text: Vec::from_iter(lines).join("\n") }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// As `Display`, because that is what a `main` that returns it prints.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Error {}

/// A failure without a source location.
#[derive(Debug)]
struct PlainError {
    what: String,
    help: String,
}

impl fmt::Display for PlainError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)
    }
}

impl std::error::Error for PlainError {}

impl Diagnostic for PlainError {
    fn help<'a>(&'a self) -> Option<Box<dyn fmt::Display + 'a>> {
        (!self.help.is_empty()).then(|| Box::new(&self.help) as Box<dyn fmt::Display>)
    }
}

/// Configures how reports are printed. Lines are not wrapped, so that messages stay greppable.
pub fn install_printer() {
    // This fails only if a hook is already installed, which then does the printing.
    let _ = miette::set_hook(Box::new(|_| Box::new(MietteHandlerOpts::new().wrap_lines(false).build())));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_exit_code_is_documented() {
        for exit in [
            Exit::Done,
            Exit::Failed,
            Exit::Refused,
            Exit::Directory,
            Exit::Machine,
            Exit::Unhealthy,
            Exit::Mismatch,
            Exit::TimedOut,
        ] {
            let line = format!("\n  {}  ", exit as u8);
            assert!(EXIT_CODES.contains(&line), "{exit:?} is missing from the help");
        }
    }
}
