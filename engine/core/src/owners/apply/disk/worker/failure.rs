//! A failed call of the machine, and what the engine can do about it.

use std::error::Error;
use std::{fmt, io};

use logdrive_shard::SnapshotMeta;

use crate::api::DiskFault;

#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct Failure {
    pub(crate) why: String,
    pub(crate) fault: Option<DiskFault>,
    /// The store has lost commits of the group, and this is what remains.
    pub(crate) remainder: Option<Remainder>,
    /// The work began before a recovery, which may have lost a part of it. It can be repeated at once.
    pub(crate) is_interrupted: bool,
}

/// An earlier state of a group.
#[derive(Clone, Debug)]
pub(crate) enum Remainder {
    Empty,
    At(Box<SnapshotMeta>),
}

impl Failure {
    pub(crate) fn new(fault: DiskFault, why: String) -> Failure {
        Failure { why, fault: Some(fault), ..Failure::default() }
    }

    pub(super) fn interrupted() -> Failure {
        Failure { is_interrupted: true, .."the store has recovered meanwhile".to_owned().into() }
    }

    pub(super) fn of(error: Box<dyn Error + Send + Sync>) -> Failure {
        error.downcast().map_or_else(
            |error| {
                let mut chain =
                    std::iter::successors(Some(&*error as &(dyn Error + 'static)), |&error| error.source());
                Failure { why: error.to_string(), fault: chain.find_map(fault_of), ..Failure::default() }
            },
            |failure| *failure,
        )
    }

    /// Whether the store takes no writes, whatever the group or the entry.
    pub(crate) fn is_of_store(&self) -> bool {
        matches!(self.fault, Some(DiskFault::Full | DiskFault::WriteFailed))
    }
}

fn fault_of(error: &(dyn Error + 'static)) -> Option<DiskFault> {
    let is_full =
        |error: &io::Error| matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    error.downcast_ref().copied().or(error.downcast_ref().is_some_and(is_full).then_some(DiskFault::Full))
}

impl From<String> for Failure {
    fn from(why: String) -> Failure {
        Failure { why, ..Failure::default() }
    }
}

/// [`ApplyFailure::disk_fault`](crate::api::ApplyFailure::disk_fault) relies on the fault coming first.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.fault.map(|fault| fault.to_string()) {
            Some(fault) if fault != self.why => write!(f, "{fault}: {}", self.why),
            _ => f.write_str(&self.why),
        }
    }
}

impl Error for Failure {}
