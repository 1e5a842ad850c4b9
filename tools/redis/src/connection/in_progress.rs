//! What a connection keeps for a command that takes several steps. `commands` and `scripts` carry the steps out.

use std::collections::VecDeque;

use logdrive_port::resp::request::Arguments;
use logdrive_port::security::User;

use crate::allowance::ReplySize;
use crate::memory_charge::Charge;
use crate::resp::reply::Protocol;
use crate::resp::shape::ReplyShape;
use crate::script_turns::ScriptTurn;
use crate::table::Command;

/// The commands queued since MULTI.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    pub(crate) queued: VecDeque<Queued>,
    /// The step of the command that is being queued.
    pub(crate) prepared: Option<Queued>,
    pub(crate) charge: Option<Charge>,
    /// The first key.
    pub(crate) key: Option<Vec<u8>>,
    /// The name of a queued command that no write may follow.
    pub(crate) survey: Option<&'static str>,
    pub(crate) crosses_slots: bool,
    /// A command could not be queued, so none will be executed.
    pub(crate) has_failed: bool,
}

impl Transaction {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.charge.as_ref().map_or(0, Charge::bytes) as usize
    }

    /// The steps, each with the shape of its reply.
    pub(crate) fn steps(&self) -> impl Iterator<Item = (&[u8], ReplyShape)> {
        self.queued.iter().filter_map(|queued| match queued {
            Queued::Step(step, shape) => Some((&step[..], *shape)),
            Queued::Reply(_) | Queued::Call(_) => None,
        })
    }

    /// Marks the transaction as failed and discards its commands.
    pub(crate) fn fail(&mut self) {
        *self = Transaction { has_failed: true, ..Transaction::default() };
    }
}

/// A command of a transaction.
#[derive(Debug)]
pub(crate) enum Queued {
    /// An encoded command, query or script, and the shape of its reply.
    Step(Vec<u8>, ReplyShape),
    /// A reply that is known already.
    Reply(Vec<u8>),
    /// A command that is dispatched later.
    Call(Call),
}

impl Queued {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Queued::Step(bytes, _) | Queued::Reply(bytes) => bytes.len(),
            Queued::Call(call) => call.bytes(),
        }
    }
}

/// A command with a copy of its arguments.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) command: &'static Command,
    data: Vec<u8>,
    spans: Vec<(u32, u32)>,
}

impl Call {
    pub(crate) fn new(command: &'static Command, arguments: Arguments<'_>) -> Call {
        let mut data = Vec::with_capacity(arguments.from(0).map(<[u8]>::len).sum());
        let copy = |argument: &[u8]| {
            data.extend_from_slice(argument);
            ((data.len() - argument.len()) as u32, data.len() as u32)
        };
        let spans = arguments.from(0).map(copy).collect();
        Call { command, data, spans }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.data.len() + size_of_val(&self.spans[..])
    }

    pub(crate) fn arguments(&self) -> Arguments<'_> {
        Arguments::new(&self.data, &self.spans)
    }
}

/// An EXEC that takes more than one request to the engine. It blocks its connection's next request.
#[derive(Debug)]
pub(crate) struct Execution {
    /// What is left to do.
    pub(crate) transaction: Transaction,
    pub(crate) watched: Watched,
    pub(crate) slot: u16,
    pub(crate) stage: Stage,
    /// How many of the commands have been examined for scripts.
    pub(crate) examined: usize,
    /// The answer to its last request.
    pub(crate) answer: Vec<u8>,
    /// EXEC's reply so far.
    pub(crate) reply: Vec<u8>,
    /// The size of the steps' replies.
    pub(crate) steps_bytes: usize,
}

/// What an [`Execution`] waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The connection's earlier requests. Any answer after those is its own.
    Turn,
    Commit,
    /// The commands that run after the commit.
    Calls,
}

impl Execution {
    pub(crate) fn new(transaction: Transaction, watched: Watched, slot: u16) -> Execution {
        let (answer, reply) = (Vec::new(), Vec::new());
        Execution {
            transaction,
            watched,
            slot,
            stage: Stage::Turn,
            examined: 0,
            answer,
            reply,
            steps_bytes: 0,
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let queued = self.transaction.memory_bytes() + self.watched.memory_bytes();
        queued + self.steps_bytes + self.answer.capacity() + self.reply.capacity()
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

    pub(crate) fn versions(&self) -> Vec<(&[u8], u64)> {
        self.keys.iter().map(|(key, version)| (&key[..], *version)).collect()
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
    /// Empty for any key.
    pub(crate) pattern: Vec<u8>,
    /// The client's pattern is empty, and matches only the empty key.
    pub(crate) wants_empty_key: bool,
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
    /// The encoded messages that it publishes once its writes have taken effect.
    pub(crate) publications: Vec<u8>,
    /// Its place among the scripts that write to its slot.
    pub(crate) turn: Option<ScriptTurn>,
}

impl Script {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.request.capacity() + self.reply.capacity() + self.publications.capacity()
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
