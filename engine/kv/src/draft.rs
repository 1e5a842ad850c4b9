//! Speculative execution of commands.

mod all_keys;
mod deadlines;
mod transaction;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use super::answer::answer;
use super::codec::AnyCommandView;
use super::digest::mix;
use super::effort::{self, DRAFTED_NANOS_MAX};
use super::keyspace::Step;
use super::pack::unless_read_fails;
use super::query::AnyQueryView;
use super::read_context::ReadContext;
use super::record::Record;
use super::reply::{Failure, Reply};
use super::size_limit::SizeLimit;
use super::table::Table;

/// Reads a key that is not in memory.
type Fetch<'a> = &'a dyn Fn(&[u8]) -> Option<Record>;

/// Answers a query about all keys of a group that is not in memory. Returns whether it has seen an expired key.
type Survey<'a> = &'a dyn Fn(&[u8], &mut Vec<u8>) -> bool;

/// Runs commands on copies of their keys, leaving the group unchanged.
///
/// A program uses a draft to decide what to write. It tries commands, inspects the replies, and proposes the
/// ones it wants as a [transaction](super::AnyCommand::Transaction) that watches [`Draft::watched`]. Copying
/// a key is cheap unless it holds a long string.
pub struct Draft<'a> {
    group: &'a Table,
    fetch: Option<Fetch<'a>>,
    survey: Option<Survey<'a>>,
    /// The time of the read, as the engine gave it.
    read_time: u64,
    copy: Table,
    /// The keys accessed, with their original versions.
    watched: Vec<(Vec<u8>, u64)>,
    known: BTreeSet<Vec<u8>>,
    work: u64,
    work_max: u64,
    saw_expired: bool,
    /// Whether an answer has shown the time or a deadline, here or in a nested draft. `None` if the time is unknown.
    saw_time: Option<Rc<Cell<bool>>>,
    has_failed: bool,
    /// The seed for random choices. It changes with each query.
    seed: u64,
}

impl<'a> Draft<'a> {
    pub(super) fn new(group: &'a Table, time: u64, seed: u64) -> Draft<'a> {
        let mut copy = Table::default();
        copy.is_draft = true;
        // The entry that it leads to is limited.
        copy.begin(group.index() + 1, true);
        copy.set_clock(group.group_clock().advanced(time));
        Draft {
            group,
            fetch: None,
            survey: None,
            read_time: time,
            copy,
            watched: Vec::new(),
            known: BTreeSet::new(),
            work: 0,
            work_max: u64::MAX,
            saw_expired: false,
            saw_time: (time > 0).then(Rc::default),
            has_failed: false,
            seed: mix(seed),
        }
    }

    /// Takes the group's keys from `fetch`.
    pub(super) fn reading_from(self, fetch: Fetch<'a>) -> Draft<'a> {
        Draft { fetch: Some(fetch), ..self }
    }

    /// Runs an encoded command on these keys and appends the reply.
    pub fn command(&mut self, keys: &[&[u8]], payload: &[u8], reply: &mut Vec<u8>) {
        self.take(keys);
        match AnyCommandView::decode(payload) {
            Err(_) | Ok(AnyCommandView::Clear | AnyCommandView::Watch { .. }) => {
                Reply::Failed(Failure::Malformed).encode(reply)
            }
            Ok(command) => {
                if matches!(command, AnyCommandView::Expire { condition, .. } if condition.later || condition.earlier)
                {
                    self.show_time();
                }
                self.run(payload, reply, |copy, reply| copy.execute(command, reply));
            }
        }
    }

    /// Answers an encoded query about these keys.
    pub fn query(&mut self, keys: &[&[u8]], request: &[u8], reply: &mut Vec<u8>) {
        self.take(keys);
        if let Ok(AnyQueryView::End { .. } | AnyQueryView::TimeLeft { .. }) = AnyQueryView::decode(request) {
            self.show_time();
        }
        self.seed = self.seed.wrapping_add(1);
        let seed = self.seed;
        self.run(request, reply, |copy, reply| answer(&ReadContext::new(copy, 0, seed), request, reply));
    }

    /// If the store fails, its error replaces whatever the draft is used for. Until then, every call fails.
    fn run(&mut self, request: &[u8], reply: &mut Vec<u8>, call: impl FnOnce(&mut Table, &mut Vec<u8>)) {
        let start = reply.len();
        let checked = || {
            let nanos = match AnyCommandView::decode(request) {
                Ok(command) => effort::of_command(&self.copy, command),
                Err(_) => Step::decode(request).map_or(0, |step| effort::of_step(&self.copy, step)),
            };
            self.work = self.work.saturating_add(nanos);
            if nanos > DRAFTED_NANOS_MAX || self.work > self.work_max {
                return Reply::Failed(Failure::TooLongForScript).encode(reply);
            }
            call(&mut self.copy, reply);
        };
        self.has_failed = self.has_failed || unless_read_fails(checked).is_none();
        if self.has_failed {
            reply.truncate(start);
            Reply::Failed(Failure::Malformed).encode(reply);
        }
    }

    /// The time at which the commands take effect, in milliseconds since 1970.
    pub fn time(&self) -> u64 {
        self.show_time();
        self.copy.group_clock().time_of_day()
    }

    /// An encoded command that has run here, in a form that has the same effect when it is applied later, except for the deadline that
    /// it sets.
    pub fn pinned(&self, payload: Vec<u8>) -> Vec<u8> {
        super::stream_calls::pin(&payload, self.copy.group_clock()).unwrap_or(payload)
    }

    /// Leaves queries about all keys to `survey`.
    pub(crate) fn surveying(self, survey: Survey<'a>) -> Draft<'a> {
        Draft { survey: Some(survey), ..self }
    }

    /// The keys accessed, with their original versions.
    pub fn watched(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.watched.iter().map(|(key, version)| (&key[..], *version))
    }

    /// Whether a key has been accessed.
    pub fn has(&self, key: &[u8]) -> bool {
        self.known.contains(key)
    }

    /// The string of a key that has been accessed, without copying it again.
    pub fn string(&self, key: &[u8]) -> Option<&[u8]> {
        self.copy.get(key)
    }

    /// Roughly how many nanoseconds the commands and queries so far can have taken. It depends on them and on the data only.
    pub fn work(&self) -> u64 {
        self.work
    }

    /// Allows this much more [work](Draft::work). A command that would exceed it is counted, but fails without running.
    pub fn limit_work(&mut self, nanos: u64) {
        self.work_max = self.work.saturating_add(nanos);
    }

    /// Says whether the entry that the draft leads to is [limited](super::limit_entry), as is assumed. One that is not refuses more.
    pub fn set_limited(&mut self, is_limited: bool) {
        self.copy.begin(self.copy.index(), is_limited);
    }

    /// Adopts the limit that the entry [will carry](super::limit_collections).
    pub fn limit_collections(&mut self, bytes: u64) {
        self.copy.size_limit = SizeLimit(Some(SizeLimit::log2(bytes)));
    }

    /// Whether an accessed key expired between the group's clock and the draft's time.
    pub fn saw_expired(&self) -> bool {
        self.saw_expired
    }

    fn show_time(&self) {
        if let Some(saw_time) = &self.saw_time {
            saw_time.set(true);
        }
    }

    fn take(&mut self, keys: &[&[u8]]) {
        for key in keys {
            if self.has(key) {
                continue;
            }
            self.known.insert(key.to_vec());
            let fetched = self.fetch.and_then(|fetch| fetch(key));
            let record = fetched.as_ref().or_else(|| self.group.record(key));
            self.watched.push((key.to_vec(), record.map_or(0, Record::version)));
            if let Some(record) = record {
                self.saw_expired |= !record.is_live(self.copy.clock());
                self.copy.insert_copy(record);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use logdrive_api::{ApplyEntry, Replies, StateMachine};
    use logdrive_shard::{GroupId, LogIndex};

    use crate::{AnyCommand, AnyQuery, Command, Condition, KvMachine, Operation, Query, Reply};

    fn encoded(command: AnyCommand<'_>) -> Vec<u8> {
        let mut payload = Vec::new();
        command.encode_timed(&mut payload);
        payload
    }

    fn apply(machine: &mut KvMachine, index: u64, payload: &[u8]) -> Vec<u8> {
        let mut replies = Replies::default();
        let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(index), payload };
        machine.apply(&[entry], &mut replies);
        replies.get(0).to_vec()
    }

    #[test]
    fn draft_is_isolated_and_commits_if_keys_are_unchanged() {
        let mut machine = KvMachine::new();
        machine.open(&[GroupId(1)]);
        let push = |element: &[u8]| {
            encoded(AnyCommand::Call { operation: Operation::RPush, arguments: &[b"list", element] })
        };
        apply(&mut machine, 1, &push(b"a"));
        let digest = machine.digest(0);
        let set = Command::Set { key: b"text", value: b"v", condition: Condition::Always, get: false };
        let steps = [push(b"b"), encoded(set.into())];
        let mut draft = machine.draft(0, 0);
        let (mut reply, mut request) = (Vec::new(), Vec::new());
        draft.command(&[b"list"], &steps[0], &mut reply);
        assert_eq!(Reply::decode(&reply), Ok(Reply::Integer(2)));
        draft.command(&[b"text"], &steps[1], &mut Vec::new());
        AnyQuery::Basic(Query::Get { key: b"text" }).encode(&mut request);
        reply.clear();
        draft.query(&[b"text"], &request, &mut reply);
        assert_eq!(Reply::decode(&reply), Ok(Reply::Value(b"v")));
        let watched: Vec<(Vec<u8>, u64)> =
            draft.watched().map(|(key, version)| (key.to_vec(), version)).collect();
        assert_eq!((machine.digest(0), watched.len(), watched[1].1), (digest, 2, 0));

        let watched: Vec<(&[u8], u64)> = watched.iter().map(|(key, version)| (&key[..], *version)).collect();
        let steps: Vec<&[u8]> = steps.iter().map(Vec::as_slice).collect();
        let transaction = encoded(AnyCommand::Transaction { watched: &watched, steps: &steps });
        assert!(matches!(Reply::decode(&apply(&mut machine, 2, &transaction)), Ok(Reply::Values(_))));
        assert_eq!(machine.get(0, b"text"), Some(&b"v"[..]));
        // The first run changed the watched keys.
        assert_eq!(Reply::decode(&apply(&mut machine, 3, &transaction)), Ok(Reply::Nil));
    }
}
