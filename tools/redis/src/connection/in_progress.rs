//! What a connection keeps for a command that takes several steps. `commands` and `scripts` carry the steps out.

use std::rc::Rc;

use crate::allowance::ReplySize;
use crate::memory_charge::Charge;
use crate::resp::reply::Protocol;
use crate::resp::shape::ReplyShape;
use crate::security::User;

/// The commands queued since MULTI.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    /// Encoded commands and queries.
    pub(crate) steps: Vec<Vec<u8>>,
    /// The shape of each command's reply.
    pub(crate) shapes: Vec<ReplyShape>,
    pub(crate) charge: Option<Charge>,
    pub(crate) slot: Option<u16>,
    pub(crate) crosses_slots: bool,
    /// A command could not be queued, so none will be executed.
    pub(crate) has_failed: bool,
}

impl Transaction {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.charge.as_ref().map_or(0, Charge::bytes) as usize
    }

    /// Marks the transaction as failed and discards its commands.
    pub(crate) fn fail(&mut self) {
        *self = Transaction { has_failed: true, ..Transaction::default() };
    }
}

/// Keys that are watched.
#[derive(Debug, Default)]
pub(crate) struct Watched {
    pub(crate) keys: Vec<(Vec<u8>, u64)>,
    pub(crate) charge: Option<Charge>,
    pub(crate) slot: u16,
    /// Keys whose versions have been requested from the engine.
    pub(crate) asked: Vec<Vec<u8>>,
}

impl Watched {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.charge.as_ref().map_or(0, Charge::bytes) as usize
    }

    /// Whether a version lookup is outstanding. Later requests wait for it.
    pub(crate) fn awaits_versions(&self) -> bool {
        !self.asked.is_empty()
    }

    /// Ends the version lookup, whether or not it succeeded.
    pub(crate) fn end_version_lookup(&mut self) {
        self.asked.clear();
    }
}

/// A SCAN or KEYS in progress.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(crate) pattern: Vec<u8>,
    /// The number of keys requested; `None` for KEYS, which returns all.
    pub(crate) count: Option<u32>,
    /// The type filter; empty for any type.
    pub(crate) type_name: Vec<u8>,
    /// The first slot of the group being scanned; `SLOTS` or more at the end.
    pub(crate) slot: u32,
    /// The group has no more keys, and was asked for its slots.
    pub(crate) is_confirming: bool,
    pub(crate) from: u32,
    /// The low bits of the group's count of merges, as of `from`.
    pub(crate) merges: u32,
    /// The group's leader is asked, because the replica here has failed to answer.
    pub(crate) is_forwarded: bool,
    /// The size of a batch that was larger than its allowance.
    pub(crate) batch_size: ReplySize,
    pub(crate) asked: u32,
    /// Keys found, each as a bulk string.
    pub(crate) found: u32,
    pub(crate) keys: Vec<u8>,
    /// The memory charge for the collected keys.
    pub(crate) charge: Option<Charge>,
}

impl Scan {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.keys.capacity()
    }
}

/// A script in progress. It blocks its connection's next request.
#[derive(Debug, Default)]
pub(crate) struct Script {
    /// The encoded request, kept for retries.
    pub(crate) request: Vec<u8>,
    /// The result, once the script has run.
    pub(crate) reply: Vec<u8>,
    /// Held while its writes are in flight.
    pub(crate) writes: Option<Rc<()>>,
}

impl Script {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.request.capacity() + self.reply.capacity()
    }
}

/// A login in progress. It is a barrier, so later requests run with the resulting rights.
pub(crate) struct Login {
    pub(crate) user: User,
    pub(crate) password: Vec<u8>,
    pub(crate) hello: Option<Hello>,
}

/// What HELLO changes if it succeeds.
pub(crate) struct Hello {
    pub(crate) protocol: Protocol,
    pub(crate) name: Option<Vec<u8>>,
}
