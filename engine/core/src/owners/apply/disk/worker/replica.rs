//! One group in the store, and the order of the calls that keep its data and its record in step.

use std::collections::BTreeMap;

use logdrive_api::stopwatch::Work;
use logdrive_shard::{Intent, LogIndex, Membership, Moment, SessionTable, SnapshotMeta};

use super::batch::{Batch, Summary};
use super::failure::{Failure, Remainder};
use super::outcome_journal::OutcomeJournal;
use super::record::{Identity, Record, SESSIONS};
use super::session_journal::SessionJournal;
use super::store::{DiskStore, Handle};
use crate::api::{ApplyEntry, DiskFault, DiskResult, Error, Holdings, MergeRefusal, RecordWrite, Replies};
use crate::mutant;
use crate::owners::machine::merge::{Errand, ErrandResult, Parcel, settle_parcel};
use crate::owners::machine::sessions::{SavedSessions, command_of};
use crate::snapshot::split_outcomes;
use crate::wire::EntryKind;

/// The most bytes of a snapshot that a machine may leave unused while it waits for more.
const UNUSED_BYTES_MAX: usize = 1 << 30;

/// An open group. It travels with the group's job, and is dropped after an error.
pub(crate) struct Replica {
    id: Identity,
    pub(super) handle: Handle,
    pub(super) sessions: SessionJournal,
    outcomes: OutcomeJournal,
    /// Bytes of a snapshot that the machine has not used yet.
    unused: Vec<u8>,
}

/// Gives a group's data another place in the log.
pub(crate) struct Renumbering {
    /// The record is at this index, or at the applied one.
    pub(crate) jump: LogIndex,
    pub(crate) base: SnapshotMeta,
    /// Encoded. They replace all others. A record that moves to `jump` without them is refounded, and loses its sessions.
    pub(crate) outcomes: Option<Vec<u8>>,
}

fn read_record(store: &DiskStore, id: Identity) -> DiskResult<Option<Record>> {
    Ok(id.owner.read(store, Some(id.group))?.remove(&id.group))
}

/// Makes a fork in place durable. Returns whether the store has it: its commit may have failed, or a recovery may have lost it.
pub(super) fn confirm_fork(store: &DiskStore, id: Identity, index: LogIndex) -> DiskResult<bool> {
    store.sync()?;
    Ok(read_record(store, id)?.is_some_and(|record| (record.life, record.index) == (id.life, index)))
}

/// What a starting core must know of a group before its first job: the consumers that hold its log, and the outcomes for their feeds.
/// That job reports any damage.
pub(crate) fn saved_for_feeds(id: Identity, record: &Record) -> SavedSessions {
    let sessions = SessionJournal::read(id, record).ok();
    SavedSessions::of_store(
        sessions.as_ref().and_then(|sessions| sessions.live.table(0)),
        OutcomeJournal::read(record),
    )
}

/// Deletes whatever the store has of a group. The record says so first, and goes last.
pub(crate) fn wipe(store: &DiskStore, id: Identity) -> DiskResult<()> {
    store.machine().discard_damage(id.group, false)?;
    let Some(record) = read_record(store, id)? else { return Ok(()) };
    assert!(
        record.base.is_none() || record.life <= id.life,
        "group {}: life {} must not delete the data of life {}",
        id.group,
        id.life,
        record.life
    );
    store.machine().commit(&mut [], &Identity { life: record.life, ..id }.marker())?;
    store.sync()?;
    store.machine().destroy(id.group)?;
    store.sync()?;
    store.machine().commit(&mut [], &id.deletions(&record))
}

impl Replica {
    /// Opens a group that the core has applied up to `applied`.
    pub(super) fn open(store: &DiskStore, id: Identity, applied: LogIndex) -> DiskResult<Box<Replica>> {
        let mut outcomes = OutcomeJournal::default();
        let sessions = match read_record(store, id)? {
            Some(record) if applied.0 > 0 && (record.life, record.index) == (id.life, applied) => {
                outcomes = OutcomeJournal::of(&record);
                SessionJournal::read(id, &record)?
            }
            Some(record) if applied.0 == 0 && (record.life != id.life || record.base.is_none()) => {
                wipe(store, id)?;
                SessionJournal::new(id, &[])?
            }
            None if applied.0 == 0 => SessionJournal::new(id, &[])?,
            record => {
                let found = record.as_ref().map_or(LogIndex(0), |record| record.index);
                let why = format!(
                    "after an error, the store is at index {found} instead of {applied}: restart this node"
                );
                let base = record.filter(|record| record.life == id.life).and_then(|record| record.base);
                let remainder = base.map_or(Remainder::Empty, |base| Remainder::At(Box::new(base)));
                let remainder = (found < applied).then_some(remainder);
                return Err(Failure { remainder, ..Failure::new(DiskFault::Damaged, why) }.into());
            }
        };
        Ok(Box::new(Replica {
            id,
            handle: store.machine().open(id.group)?,
            sessions,
            outcomes,
            unused: Vec::new(),
        }))
    }

    /// Opens a group, and durably replaces its record. It can be repeated after any failure.
    pub(super) fn renumber(
        store: &DiskStore,
        id: Identity,
        applied: LogIndex,
        task: &Renumbering,
    ) -> DiskResult<Box<Replica>> {
        let old = read_record(store, id)?;
        let has_jumped = old.as_ref().is_some_and(|record| record.index == task.jump);
        let mut replica = Replica::open(store, id, if has_jumped { task.jump } else { applied })?;
        if has_jumped || task.base.index != applied {
            let Renumbering { base, outcomes, .. } = task;
            replica.outcomes = OutcomeJournal::default();
            let mut records = BTreeMap::from_iter(old.iter().flat_map(|record| id.deletions(record)));
            if outcomes.is_none() && base.index == task.jump && !mutant::REFOUNDING_KEEPS_SESSIONS.on() {
                records.extend(replica.first_records(base, &[])?);
            } else {
                // The sessions stay where they are: a full store may have no room for a copy.
                let changes = replica.sessions.changes;
                (SESSIONS..=SESSIONS + changes).for_each(|part| _ = records.remove(&id.key(part)));
                records.extend([
                    id.head(base.index, base.term, changes),
                    id.configuration(base.membership_index, &base.membership.encode()),
                ]);
                records.extend(outcomes.iter().flat_map(|it| replica.outcomes.begin(id, base.index, it)));
            }
            store.machine().commit(&mut [], &Vec::from_iter(records))?;
        }
        store.sync()?;
        Ok(replica)
    }

    /// Empties a group, to be loaded or forked. Its data counts as incomplete until [`Replica::seal`].
    pub(super) fn create(store: &DiskStore, id: Identity) -> DiskResult<Box<Replica>> {
        Replica::empty(store, id, false)
    }

    /// If all its data `comes_with_record` in one commit, the mark need not be durable before that.
    pub(super) fn empty(
        store: &DiskStore,
        id: Identity,
        comes_with_record: bool,
    ) -> DiskResult<Box<Replica>> {
        wipe(store, id)?;
        if !mutant::LOAD_UNMARKED.on() {
            store.machine().commit(&mut [], &id.marker())?;
        }
        if !comes_with_record {
            store.sync()?;
        }
        let (handle, sessions) = (store.machine().open(id.group)?, SessionJournal::new(id, &[])?);
        Ok(Box::new(Replica {
            id,
            handle,
            sessions,
            outcomes: OutcomeJournal::default(),
            unused: Vec::new(),
        }))
    }

    pub(super) fn load(&mut self, store: &DiskStore, bytes: &[u8]) -> DiskResult<()> {
        self.unused.extend_from_slice(bytes);
        let mut rest = &self.unused[..];
        while !rest.is_empty() {
            match store.machine().load(&mut self.handle, rest)? {
                0 => break,
                used => rest = rest.get(used..).ok_or("`load` used more bytes than it was given")?,
            }
        }
        self.unused.drain(..self.unused.len() - rest.len());
        if self.unused.len() > UNUSED_BYTES_MAX {
            return Err("`load` has left a gigabyte unused".into());
        }
        store.machine().commit(&mut [&mut self.handle], &[])
    }

    pub(super) fn finish_load(&mut self, store: &DiskStore) -> DiskResult<()> {
        match std::mem::take(&mut self.unused).len() {
            0 => store.machine().finish_load(&mut self.handle),
            left => Err(format!("`load` did not use the last {left} bytes").into()),
        }
    }

    /// Makes loaded or forked data durable, and then the record that vouches for it.
    pub(super) fn seal(
        &mut self,
        store: &DiskStore,
        base: &SnapshotMeta,
        sessions: Vec<u8>,
    ) -> DiskResult<()> {
        let records = self.first_records(base, &sessions)?;
        store.machine().commit(&mut [&mut self.handle], &[])?;
        store.sync()?;
        store.machine().commit(&mut [], &records)?;
        if mutant::LOAD_UNSYNCED.on() { Ok(()) } else { Ok(store.sync()?) }
    }

    /// Takes the sessions of a state at `base`, and returns the records that vouch for that state.
    pub(super) fn first_records(
        &mut self,
        base: &SnapshotMeta,
        sessions: &[u8],
    ) -> DiskResult<Vec<RecordWrite>> {
        let (sessions, outcomes) = split_outcomes(sessions);
        self.sessions = SessionJournal::new(self.id, sessions)?;
        let mut records = vec![
            self.id.head(base.index, base.term, 0),
            self.id.configuration(base.membership_index, &base.membership.encode()),
            (self.id.key(SESSIONS), Some(sessions.to_vec())),
        ];
        records
            .extend(outcomes.into_iter().flat_map(|bytes| self.outcomes.begin(self.id, base.index, bytes)));
        Ok(records)
    }

    /// Stages the entries after `applied`, fills in their answers, and returns the records to commit with them.
    pub(super) fn apply(
        &mut self,
        store: &DiskStore,
        slot: u32,
        applied: LogIndex,
        batch: &mut Batch,
    ) -> DiskResult<Vec<RecordWrite>> {
        let (machine, id) = (store.machine(), self.id);
        let mut configuration =
            batch.founding.as_ref().map(|founding| id.configuration(LogIndex(0), founding));
        let mut records = Vec::new();
        let (mut entries, mut of_sessions) = (Vec::with_capacity(batch.kinds.len()), Vec::new());
        for (n, &kind) in batch.kinds.iter().enumerate() {
            let (index, payload) = (applied.plus(1 + n as u64), batch.payloads.get(n));
            if let Some(group) =
                command_of(kind, payload).and_then(|command| machine.entry_moved(&self.handle, command))
            {
                self.sessions.live.skip(0, index.0, entries.len(), Error::Moved { group });
                continue;
            }
            let command = match kind {
                EntryKind::Payload => Some(payload),
                EntryKind::Session => {
                    let command = self.sessions.live.admit(0, index.0, payload, entries.len(), Moment(0));
                    of_sessions.reserve(batch.kinds.len() - n);
                    of_sessions.push((index.0, payload, command.map(|_| entries.len())));
                    command
                }
                EntryKind::Config => {
                    // A configuration is alone in its batch.
                    records = self.reshape(store, index, Membership::decode(payload)?.intent())?;
                    configuration = Some(id.configuration(index, payload));
                    None
                }
                EntryKind::Empty => None,
            };
            batch.replies.set_term(entries.len(), batch.payloads.term_at(n));
            entries.extend(command.map(|payload| ApplyEntry { slot, group: id.group, index, payload }));
        }
        let mut replies = std::mem::take(&mut batch.replies);
        if !entries.is_empty() {
            let (applied, nanos) =
                Work::Code.nanos_in(|| machine.apply(&mut self.handle, &entries, &mut replies));
            batch.code_nanos = applied.map(|()| nanos)?;
        }
        if replies.len() != entries.len() {
            return Err(format!("`apply` gave {} replies to {} entries", replies.len(), entries.len()).into());
        }
        batch.executed = entries.len() as u64;
        records.extend(configuration);
        if self.sessions.live.has_unsettled() {
            let mut spare = batch.spare.take().unwrap_or_default();
            batch.replies = std::mem::take(&mut *spare);
            self.settle(&entries, &replies, |index, result, reply, has_effect| {
                batch.results.push((index, result));
                batch.replies.push(reply);
                if !has_effect {
                    batch.replies.mark_without_effect();
                }
            });
            if !of_sessions.is_empty() && !mutant::SESSIONS_UNRECORDED.on() {
                let reply = |n: Option<usize>| n.map_or(&[][..], |n| replies.get(n));
                records.push(
                    self.sessions
                        .save(id, of_sessions.iter().map(|&(index, entry, n)| (index, entry, reply(n)))),
                );
            }
            replies.clear();
            *spare = replies;
            batch.spare = Some(spare);
        } else {
            batch.results.extend(entries.iter().map(|entry| (entry.index.0, Ok(entry.index))));
            batch.replies = replies;
        }
        self.outcomes.save(id, applied, batch, machine.feeds_replies(), &mut records);
        records.push(id.head(
            applied.plus(batch.kinds.len() as u64),
            batch.payloads.term(),
            self.sessions.changes,
        ));
        Ok(records)
    }

    /// Stages the split, merge or refounding that the configuration at `index` may ask for. Returns the records that change with it.
    fn reshape(
        &mut self,
        store: &DiskStore,
        index: LogIndex,
        intent: Option<&Intent>,
    ) -> DiskResult<Vec<RecordWrite>> {
        let machine = store.machine();
        if let Some(Intent::Split { child, argument, reserved_at }) = intent
            && (reserved_at.0 > 0 || machine.accepts_split(&self.handle, argument))
        {
            machine.split(&mut self.handle, *child, argument)?;
        }
        if let Some(Intent::Refound { .. }) = intent {
            machine.refound(&mut self.handle)?;
        }
        let merge = |right, state: &[u8]| machine.merge(&mut self.handle, right, state);
        let has_changed = settle_parcel(&mut self.sessions.live, 0, (index, intent), merge)?;
        Ok(if has_changed { self.sessions.rewrite(self.id) } else { Vec::new() })
    }

    pub(super) fn run_errand(&self, store: &DiskStore, errand: &Errand) -> DiskResult<ErrandResult> {
        match errand {
            Errand::Pack { may_stay } => {
                if *may_stay && let Some(state) = store.machine().state_in_place(&self.handle)? {
                    // After a crash, the other group may reach the merge before this one has applied anything again.
                    store.sync()?;
                    return Ok(Ok(Parcel::encode(&self.sessions.live.encoded(0), &state, true)));
                }
                let mut stream = store.machine().snapshot(&self.handle)?;
                let write = |out: &mut Vec<u8>| {
                    Ok(stream.next().transpose()?.map(|piece| out.extend(piece)).is_none())
                };
                Parcel::pack(&self.sessions.live.encoded(0), write)
            }
            Errand::Judge { right, parcel, may_relink } => {
                // The machine still checks that the bounds meet. The catalog gives a later group a higher id.
                let named = may_relink.then(|| store.machine().key_range(&self.handle)?.next()).flatten();
                let neighbour = named.map_or(*right, |named| named.min(*right));
                let is_accepted =
                    store.machine().accepts_merge(&self.handle, neighbour, Parcel::decode(parcel)?.state);
                Ok(is_accepted.then(Vec::new).ok_or(MergeRefusal::NotNeighbours))
            }
        }
    }

    /// Merges the machine's replies with the answers of the sessions, in log order.
    fn settle(
        &mut self,
        entries: &[ApplyEntry<'_>],
        replies: &Replies,
        mut answer: impl FnMut(u64, Result<LogIndex, Error>, &[u8], bool),
    ) {
        let sessions = &mut self.sessions.live;
        for n in 0..=entries.len() {
            while let Some(known) = sessions.next_before(n) {
                answer(known.index, known.result, known.reply, true);
            }
            if let Some(entry) = entries.get(n) {
                sessions.executed(n, replies.get(n));
                answer(entry.index.0, Ok(entry.index), replies.get(n), replies.has_effect(n));
            }
        }
        sessions.end_batch();
    }

    /// Whether a merge has taken its data. Ask after reading that: the other group's job may take it at any moment.
    pub(super) fn is_hollow(&self, store: &DiskStore) -> bool {
        store.machine().holdings(&self.handle) == Holdings::Absorbed { has_snapshot: false }
    }

    pub(crate) fn session_table(&self) -> Option<&SessionTable> {
        self.sessions.live.table(0)
    }

    pub(super) fn summary(&self, store: &DiskStore) -> Summary {
        Summary {
            state_bytes: store.machine().state_bytes(&self.handle),
            next_expiry: store.machine().next_expiry(&self.handle),
            applied_time: store.machine().applied_time(&self.handle),
            needs_tidying: store.machine().needs_tidying(&self.handle),
        }
    }
}
