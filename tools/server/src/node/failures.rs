//! The exit codes and advice for a node that does not start.

use logdrive::core::OpenError;
use logdrive::node::NodeError;
use logdrive::runtime::StartError;

use crate::base::failure::{Exit, Failure};
use crate::config::Program;
use crate::limits::FrontDoorError;

/// The exit code and advice for a frontend that fails to start.
pub fn frontend_failure(error: &FrontDoorError) -> Failure {
    let (exit, help) = match error {
        FrontDoorError::Listen { .. } => {
            (Exit::Machine, "stop that process, or set another port under [[nodes]] and [listen]")
        }
        _ => (Exit::Refused, "change the configuration"),
    };
    Failure::with_help(exit, error.to_string(), help)
}

/// The exit code and advice for an engine that fails to start.
pub fn start_failure(program: &Program, error: &StartError) -> Failure {
    let (exit, help) = match error {
        StartError::Settings(_) => (Exit::Refused, "change the configuration"),
        StartError::IoUring { .. } | StartError::Memlock { .. } => {
            (Exit::Machine, "with disk_backend = \"auto\", the node runs without io_uring")
        }
        StartError::Executor { .. } => {
            (Exit::Machine, "docs/operate/deployment.md lists the system requirements")
        }
        StartError::Listen { .. } => (
            Exit::Machine,
            "stop the process that is using the address, or set another one under [[nodes]] and [listen]",
        ),
        StartError::Log { error: OpenError::Store { why }, dir, .. } => {
            let help = "docs/operate/store.md says how to refill a store, also one that is a mount point";
            return Failure::with_help(Exit::Directory, format!("{}: {why}", dir.display()), help);
        }
        StartError::Log { error: OpenError::Log(logdrive_wal::OpenError::Options { .. }), .. } => (
            Exit::Directory,
            "use a larger file system, of which the log takes a tenth, or change `budget_bytes` or `segment_bytes` under [log]",
        ),
        StartError::Log { .. } => {
            (Exit::Directory, "`logdrive wal verify` shows the state of a log without changing it")
        }
        StartError::Node(node) if matches!(**node, NodeError::NotBootstrapped { .. }) => {
            let help = format!(
                "only before the first start: run `{} init`, or pass --bootstrap; for an existing cluster, use --join with a number that no node has had",
                program.name()
            );
            return Failure::with_help(Exit::Directory, error.to_string(), help);
        }
        StartError::Cores { .. } => (Exit::Directory, "docs/operate/operations.md describes the change"),
        StartError::Drive(_) | StartError::Move { .. } => {
            (Exit::Directory, "the data is unchanged; see \"Several drives\" in docs/operate/deployment.md")
        }
        StartError::CoresUnfinished { .. } => {
            (Exit::Failed, "docs/operate/operations.md describes the change")
        }
        _ => (Exit::Directory, "nothing was changed in the directory"),
    };
    Failure::with_help(exit, error.to_string(), help)
}
