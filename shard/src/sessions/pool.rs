//! The replies that a group's sessions share [`SESSION_REPLY_BYTES_MAX`] for.
//!
//! When they exceed it, the session that holds the most loses its largest reply. The command is still known to have executed, and no
//! session ends. So a session within its even share never loses anything.
//!
//! Replicas cut the log into different batches, and admit a whole batch before they know its replies. To drop the same replies anyway,
//! the pool follows the log: what an entry releases still counts until the replies to all earlier entries are in.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use super::{REPLY_COST_BYTES, SESSION_REPLY_BYTES_MAX, SessionKey};

/// What the pool has of a command's reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Awaited,
    Kept(ReplyBytes),
    /// Its length.
    Dropped(u64),
}

/// Most replies to writes are short, and need no allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReplyBytes {
    Short(u8, [u8; 22]),
    Long(Box<[u8]>),
}

impl From<&[u8]> for ReplyBytes {
    fn from(reply: &[u8]) -> ReplyBytes {
        let mut short = [0; 22];
        let Some(used) = short.get_mut(..reply.len()) else { return ReplyBytes::Long(reply.into()) };
        used.copy_from_slice(reply);
        ReplyBytes::Short(reply.len() as u8, short)
    }
}

impl std::ops::Deref for ReplyBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            ReplyBytes::Short(len, bytes) => &bytes[..usize::from(*len)],
            ReplyBytes::Long(bytes) => bytes,
        }
    }
}

impl Reply {
    fn cost(&self) -> u64 {
        match self {
            Reply::Kept(reply) => REPLY_COST_BYTES + reply.len() as u64,
            Reply::Awaited | Reply::Dropped(_) => 0,
        }
    }
}

/// One session's part of the pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Share {
    /// By sequence number: the index at which the command executes, and its reply.
    commands: BTreeMap<u64, (u64, Reply)>,
    bytes: u64,
}

/// The entry at `index` frees a session's commands below a sequence number, or all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Release {
    index: u64,
    session: u64,
    below: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplyPool {
    /// By session. None is empty.
    shares: BTreeMap<u64, Share>,
    bytes: u64,
    /// The number of commands whose replies are awaited.
    awaited: usize,
    /// Held back while replies are awaited, in log order.
    releases: VecDeque<Release>,
}

impl ReplyPool {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The index and the reply of a command. A command that was released may still be here.
    pub(super) fn get(&self, session: u64, sequence: u64) -> Option<&(u64, Reply)> {
        self.shares.get(&session)?.commands.get(&sequence)
    }

    /// The highest sequence number of a session's commands.
    pub(super) fn highest(&self, session: u64) -> Option<u64> {
        self.shares.get(&session)?.commands.keys().next_back().copied()
    }

    pub(super) fn commands(&self) -> impl Iterator<Item = (SessionKey, &Reply)> {
        self.shares.iter().flat_map(|(&session, share)| {
            let commands = share.commands.iter();
            commands.map(move |(&sequence, (index, reply))| {
                (SessionKey { session, sequence, index: *index }, reply)
            })
        })
    }

    /// Adds a command that the pool does not have.
    pub(super) fn insert(&mut self, key: SessionKey, reply: Reply) {
        let share = self.shares.entry(key.session).or_default();
        share.bytes += reply.cost();
        self.bytes += reply.cost();
        self.awaited += usize::from(reply == Reply::Awaited);
        share.commands.insert(key.sequence, (key.index, reply));
    }

    /// Takes a reply. Returns false if it was not awaited.
    pub(super) fn executed(&mut self, key: SessionKey, reply: &[u8]) -> bool {
        self.release_up_to(key.index);
        let Some(share) = self.shares.get_mut(&key.session) else { return false };
        let command = share.commands.get_mut(&key.sequence).filter(|command| command.0 == key.index);
        let Some((_, stored @ Reply::Awaited)) = command else { return false };
        let fits = REPLY_COST_BYTES + reply.len() as u64 <= SESSION_REPLY_BYTES_MAX;
        *stored = if fits { Reply::Kept(reply.into()) } else { Reply::Dropped(reply.len() as u64) };
        share.bytes += stored.cost();
        self.bytes += stored.cost();
        self.awaited -= 1;
        self.trim();
        self.release_up_to(key.index);
        true
    }

    /// Drops replies until the rest fit.
    pub(super) fn trim(&mut self) {
        while self.bytes > SESSION_REPLY_BYTES_MAX && self.drop_reply().is_some() {}
    }

    /// Notes that the entry at `index` frees a session's commands below a sequence number, or all of them.
    pub(super) fn release(&mut self, index: u64, session: u64, below: Option<u64>) {
        let release = Release { index, session, below };
        if self.awaited == 0 { self.free(release) } else { self.releases.push_back(release) }
    }

    /// Carries out the releases up to the entry at `index`, and all of them once no reply is awaited.
    fn release_up_to(&mut self, index: u64) {
        while let Some(release) =
            self.releases.pop_front_if(|release| release.index <= index || self.awaited == 0)
        {
            self.free(release);
        }
    }

    fn free(&mut self, Release { session, below, .. }: Release) {
        let Some(share) = self.shares.get_mut(&session) else { return };
        while let Some(first) = share.commands.first_entry() {
            if below.is_some_and(|below| *first.key() >= below) {
                return;
            }
            let (_, reply) = first.remove();
            share.bytes -= reply.cost();
            self.bytes -= reply.cost();
            self.awaited -= usize::from(reply == Reply::Awaited);
        }
        self.shares.remove(&session);
    }

    /// Drops the largest reply of the session that holds the most. Among equals, the oldest goes.
    fn drop_reply(&mut self) -> Option<()> {
        let share = self.shares.values_mut().min_by_key(|share| Reverse(share.bytes))?;
        let (_, reply) = share.commands.values_mut().min_by_key(|(_, reply)| Reverse(reply.cost()))?;
        let cost = reply.cost();
        *reply = Reply::Dropped(cost.checked_sub(REPLY_COST_BYTES)?);
        share.bytes -= cost;
        self.bytes -= cost;
        Some(())
    }
}
