//! Requests that wait for a membership change or a leader transfer.

use std::collections::BTreeSet;

use logdrive_shard::{LogIndex, NodeId, TransferEnd};

use super::{PendingChange, PendingTransfer, Requests};
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::ids::PortId;

/// The most unanswered membership changes on a core. A group can have one at a time.
const CHANGES_MAX: usize = 65_536;
/// The most requests on a core that wait for a leader transfer.
const TRANSFERS_MAX: usize = 4096;

impl Requests {
    /// Checks that one more membership change is within the limits.
    pub(crate) fn admit_change(&self) -> Result<(), Error> {
        self.check_limits(0)?;
        if self.changes.len() >= CHANGES_MAX {
            return Err(busy(Busy::CoreRequests));
        }
        Ok(())
    }

    /// Keeps a request that has begun, and whose configuration was appended at `index`. `leaves`: it is a joint one that the leader leaves automatically.
    pub(crate) fn add_change(
        &mut self,
        slot: u32,
        (port, token): (PortId, u64),
        index: LogIndex,
        leaves: bool,
    ) {
        self.changes.push(PendingChange { slot, index, leaves, port, token });
    }

    /// A configuration was appended at `index`. A change that waits to leave its joint configuration ends with this one.
    pub(crate) fn leave_joint(&mut self, slot: u32, index: LogIndex) {
        for change in self.changes.iter_mut().filter(|change| change.slot == slot && change.leaves) {
            (change.index, change.leaves) = (index, false);
        }
    }

    /// The groups with an unanswered membership change.
    pub(crate) fn changing_slots(&self) -> BTreeSet<u32> {
        self.changes.iter().map(|change| change.slot).collect()
    }

    /// Answers the changes of a group up to `applied`.
    pub(super) fn finish_changes(&mut self, slot: u32, applied: LogIndex) {
        self.end_changes(slot, |change| {
            (change.index <= applied && !change.leaves).then_some(Ok(change.index))
        });
    }

    /// Fails the changes whose outcome is unknown after leadership was lost: those after `commit`, and those that have yet to leave
    /// a joint configuration.
    pub(super) fn fail_changes(&mut self, slot: u32, commit: LogIndex) {
        self.end_changes(slot, |change| {
            (change.index > commit || change.leaves).then_some(Err(Error::Indeterminate))
        });
    }

    fn end_changes(
        &mut self,
        slot: u32,
        outcome: impl Fn(&PendingChange) -> Option<Result<LogIndex, Error>>,
    ) {
        self.changes.retain(|change| {
            let Some(result) = outcome(change).filter(|_| change.slot == slot) else { return true };
            self.admission.finish((change.port, change.token), 0, result, &change.index.0.to_le_bytes());
            false
        });
    }

    /// Checks that one more request for a leader transfer is within the limits.
    pub(crate) fn admit_transfer(&self) -> Result<(), Error> {
        self.check_limits(0)?;
        if self.transfers.len() >= TRANSFERS_MAX {
            return Err(busy(Busy::CoreRequests));
        }
        Ok(())
    }

    /// Begins a request that waits for a transfer that the group has accepted.
    pub(crate) fn add_transfer(&mut self, slot: u32, (port, token): (PortId, u64), to: NodeId) {
        self.admission.begin(port, 0);
        self.transfers.push(PendingTransfer { slot, to, port, token });
    }

    /// Answers the requests that wait for the transfer of `slot` to `to`.
    pub(crate) fn end_transfer(&mut self, slot: u32, to: NodeId, end: TransferEnd) {
        self.end_transfers(|wait| (wait.slot, wait.to) == (slot, to), end);
    }

    /// Fails the transfer requests of a group that this node has left. It will not learn who leads.
    pub(crate) fn abandon_transfers(&mut self, slot: u32) {
        self.end_transfers(|wait| wait.slot == slot, TransferEnd::Elsewhere(NodeId::NONE));
    }

    fn end_transfers(&mut self, has_ended: impl Fn(&PendingTransfer) -> bool, end: TransferEnd) {
        self.transfers.retain(|wait| {
            if !has_ended(wait) {
                return true;
            }
            let to = wait.to;
            let result = match end {
                TransferEnd::Done => Ok(LogIndex(0)),
                TransferEnd::TimedOut | TransferEnd::Declined => Err(Error::TransferTimedOut { to }),
                TransferEnd::Elsewhere(leader) => Err(Error::TransferElsewhere { to, leader }),
                _ => Err(Error::TransferCancelled { to }),
            };
            self.admission.finish((wait.port, wait.token), 0, result, &to.0.to_le_bytes());
            false
        });
    }
}
