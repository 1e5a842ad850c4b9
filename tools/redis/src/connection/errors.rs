//! Error replies for requests that are redirected, refused or failed by the engine.

use logdrive::api::{DiskFault, Error, Shortage};

use crate::backend::Backend;
use crate::context::CoreContext;
use crate::pipeline::RetryReason;

pub(crate) fn moved<B: Backend>(context: &CoreContext<B>, slot: u16, leader: usize) -> String {
    context.counters().moved.add(1);
    let node = &context.topology.nodes()[leader];
    format!("MOVED {slot} {}:{}", node.host, node.port)
}

/// The error for a request that was never appended, and timed out or could not be parked.
pub(super) fn refusal<B: Backend>(context: &CoreContext<B>, reason: RetryReason) -> String {
    match reason {
        RetryReason::NoLeader | RetryReason::Split | RetryReason::Merge => {
            context.counters().cluster_down.add(1);
            "CLUSTERDOWN Hash slot not served".to_owned()
        }
        RetryReason::Busy => {
            context.counters().busy.add(1);
            "BUSY the node is overloaded; nothing was written, try again later".to_owned()
        }
        RetryReason::LogFull => error_text(context, &context.full_log.error()),
    }
}

/// The reply for an engine error that is neither redirected nor retried.
pub(super) fn error_text<B: Backend>(context: &CoreContext<B>, error: &Error) -> String {
    match error {
        Error::Indeterminate | Error::Timeout => {
            context.counters().indeterminate.add(1);
            format!("INDETERMINATE {error}")
        }
        Error::NoRoom { shortage: Shortage::Memory, .. } => {
            context.counters().out_of_memory.add(1);
            format!("OOM command not allowed when used memory > 'maxmemory': {error}")
        }
        Error::OutOfSpace { .. } | Error::NoRoom { .. } => {
            context.counters().out_of_space.add(1);
            format!("OUTOFSPACE {error}")
        }
        // The details name the node's files, and are in its log and status.
        Error::ApplyFailed(failure) if failure.disk_fault() == Some(DiskFault::Full) => {
            context.counters().out_of_space.add(1);
            "OUTOFSPACE the store's disk is full; nothing was written. Service resumes when there is space"
                .to_owned()
        }
        Error::ApplyFailed(failure) if failure.is_in_store() => format!(
            "ERR the store has failed for group {} on this node; nothing was written. See `logdrive doctor`",
            failure.group
        ),
        Error::Stopped | Error::LeftOut => format!("CLUSTERDOWN {error}"),
        Error::NotLeader { .. } | Error::GroupCorrupt => refusal(context, RetryReason::NoLeader),
        Error::Busy { .. } => refusal(context, RetryReason::Busy),
        _ => format!("ERR {error}"),
    }
}
