//! Turns the errors of the lower level into the one error type.

use logdrive_formats::api::{CallError, CallOutcome, Error as Reason, Retry, Shortage, Wait};
use logdrive_net::routing::remote::DialFailures;
use logdrive_rows::{Error, ErrorKind};

const LOGIN_ADVICE: &str = "Check the client's account, password and certificate authority";

/// `dials` may explain why no node has answered.
pub(crate) fn of_call(failure: CallError, dials: &DialFailures) -> Error {
    let kind = match failure.error {
        _ if failure.outcome != CallOutcome::NeverRan => ErrorKind::Unknown,
        Reason::Denied => ErrorKind::Denied,
        Reason::PositionLost => ErrorKind::Lost,
        Reason::Unavailable if dials.has_refusal() => ErrorKind::Denied,
        Reason::NoRoom { .. } | Reason::OutOfSpace { .. } => ErrorKind::Full,
        Reason::PayloadTooLarge { .. } | Reason::BadConsumer => ErrorKind::Invalid,
        Reason::NoSuchGroup | Reason::UnknownSession { .. } | Reason::NeedsLevel { .. } => {
            ErrorKind::Unavailable
        }
        reason if reason.retry() == Retry::Never => ErrorKind::Failed,
        _ => ErrorKind::Unavailable,
    };
    let outcome = if kind == ErrorKind::Unknown { "may or may not commit" } else { "did not run" };
    match failure.error {
        Reason::Denied => Error::new(
            kind,
            "the account lacks a right: reads need `read`, writes and feeds need `write`, and loads and splits need `admin`",
        ),
        Reason::NoRoom { shortage: Shortage::Disk, .. } => {
            Error::new(kind, format_args!("{failure}. A node keeps `store.reserve_bytes` of its disk free"))
        }
        Reason::NoSuchGroup if kind == ErrorKind::Unavailable => Error::new(
            kind,
            format_args!(
                "no node has range {}, which had this key. If `logdrive status` lists the key as without a group, its data is lost: \
                 restore a backup, or go on without it by `logdrive recover --empty-lost`",
                failure.group
            ),
        ),
        Reason::Moved { group } if group == failure.group && group.0 == 1 => Error::new(
            kind,
            "this key has moved out of the first range. A cluster that was restored from a state set aside has only that state's \
             keys: see `logdrive recover --dry-run`",
        ),
        Reason::QueryFailed => Error::new(
            kind,
            format_args!(
                "{failure}. The query may also have ended a node: `logdrive status` shows whether one is down. If so, do not repeat it"
            ),
        ),
        // The range may also have lost its majority.
        Reason::Unavailable | Reason::Indeterminate if dials.has_refusal() && dials.has_other_failure() => {
            Error::new(kind, format_args!("cannot log in to {dials}. {LOGIN_ADVICE}. Also, {failure}"))
        }
        Reason::Unavailable | Reason::Indeterminate if dials.has_refusal() => {
            Error::new(kind, format_args!("cannot log in to {dials}. {LOGIN_ADVICE}. The request {outcome}"))
        }
        Reason::Unavailable | Reason::Indeterminate if !dials.is_empty() => {
            Error::new(kind, format_args!("{failure} ({dials})"))
        }
        _ if failure.waited_for == Some(Wait::Turn) => Error::new(
            kind,
            format_args!(
                "group {}: the request {outcome}. It waited behind other calls of this process. `logdrive doctor` shows whether \
                     the cluster holds those up, as with a full disk. If not, make fewer at once, or allow more time",
                failure.group
            ),
        ),
        _ => Error::new(kind, failure),
    }
}

pub(crate) fn of_dials(dials: &DialFailures) -> Error {
    let kind = if dials.has_refusal() { ErrorKind::Denied } else { ErrorKind::Unavailable };
    Error::new(kind, format_args!("cannot connect to {dials}"))
}

pub(crate) fn of_version() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        "the command is unknown, or has a later version than the cluster's machine; upgrade the nodes first. `logdrive status` shows \
         their versions, and any hold. Writes to spans and whole ranges also need feature level 8",
    )
}

#[cfg(test)]
mod tests {
    use logdrive_shard::{GroupId, NodeId};

    use super::*;

    #[test]
    fn queued_call_points_to_the_cluster_and_keeps_its_outcome() {
        for (outcome, kind, words) in [
            (CallOutcome::NeverRan, ErrorKind::Unavailable, "did not run"),
            (CallOutcome::Unknown, ErrorKind::Unknown, "may or may not commit"),
        ] {
            let failure = CallError::with_outcome(GroupId(1), Reason::Unavailable, outcome).after(Wait::Turn);
            let error = of_call(failure, &DialFailures::default());
            let text = error.to_string();
            assert!(error.kind() == kind && text.contains(words) && text.contains("full disk"), "{text}");
        }
    }

    #[test]
    fn full_disk_names_the_reserve() {
        let reason = Reason::NoRoom { node: NodeId(2), shortage: Shortage::Disk };
        let error = of_call(CallError::new(GroupId(1), reason), &DialFailures::default());
        assert!(error.kind() == ErrorKind::Full && error.to_string().contains("store.reserve_bytes"));
    }
}
