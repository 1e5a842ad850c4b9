//! Applying a range's entries, and answering its queries.

use logdrive_api::stopwatch::Work;
use logdrive_api::{ApplyEntry, COSTLY_PER_CALL_MAX, DiskResult, Replies};
use xxhash_rust::xxh3::xxh3_64;

use crate::bounds::Bounds;
use crate::clear::TOMBSTONES_MAX;
use crate::layout::{Lane, PREFIX_BYTES, id_key};
use crate::numbers::Numbers;
use crate::parts::{self, Outcome};
use crate::plain::put_page;
use crate::range::{BATCH_BYTES_MAX, RangeHandle};
use crate::rows::{Partitions, Rows, RowsMut, check_bound};
use crate::store::Store;
use crate::trial::{check_rejection, unmark};
use crate::view::Staged;
use crate::wire::spans::{Ask, CUT, SpanQuery, SpanWrite};
use crate::wire::{self, Command, Entry, Query, RowRef, put_reply};
use crate::{Error, ErrorKind, Machine, RequestId};

/// A user's machine on a store.
pub(crate) struct Executor<'a, M> {
    pub(crate) machine: &'a M,
    pub(crate) partitions: Partitions<'a>,
    pub(crate) store: &'a dyn Store,
    /// The most rows of a span that are deleted one by one.
    pub(crate) tombstones_max: usize,
}

/// Fails if data needs a later version of the machine.
pub(crate) fn check_version<M: Machine>(version: u32) -> DiskResult<()> {
    if version <= M::VERSION {
        return Ok(());
    }
    let known = M::VERSION;
    Err(format!(
        "the range needs version {version} of the machine, but this program has {known}; upgrade this node"
    )
    .into())
}

impl<M: Machine> Executor<'_, M> {
    /// Fails if the batch takes too much memory. As after any failure, the engine then applies its entries one at a time.
    pub(crate) fn apply_all(
        &self,
        range: &mut RangeHandle,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        for (done, entry) in entries.iter().enumerate() {
            if done >= COSTLY_PER_CALL_MAX as usize
                && (range.is_overstaged() || replies.cost() > BATCH_BYTES_MAX as u64)
            {
                return Err(format!(
                    "the writes or replies of {done} commands take too much memory, so their batch is applied one command at a \
                     time; to avoid the delay, return true for such commands from `Machine::is_costly`"
                )
                .into());
            }
            self.apply(range, entry, replies)?;
        }
        Ok(())
    }

    /// Stages an entry whose key is in the range, and pushes its reply.
    pub(crate) fn apply(
        &self,
        range: &mut RangeHandle,
        entry: &ApplyEntry<'_>,
        replies: &mut Replies,
    ) -> DiskResult<()> {
        let (time, decoded) = Entry::decode(entry.payload).unzip();
        (range.header.index, range.unsaved.header) = (entry.index.0, true);
        range.header.advance(time.unwrap_or(0));
        let mut has_effect = false;
        let result = match decoded {
            Some(entry) if entry.key().is_some_and(|key| !range.header.keys.contains(key)) => {
                Err(misrouted())
            }
            Some(Entry::Command(command)) => {
                return self.command(range, command, replies, |range| self.run(range, command, None));
            }
            Some(Entry::Span(write)) => {
                return self
                    .command(range, Command::of_span(write), replies, |range| self.run_span(range, write));
            }
            Some(Entry::Load(_)) if M::WHOLE_RANGE => Err(bypass("loads")),
            Some(Entry::Load(rows)) => match checked_rows(rows) {
                Ok(rows) => self.load(range, &rows, &mut has_effect)?,
                Err(error) => Err(error),
            },
            Some(Entry::Time) => Ok(Vec::new()),
            Some(Entry::Correction) => {
                range.header.time = time.filter(|time| *time > 0).unwrap_or(range.header.time);
                Ok(Vec::new())
            }
            Some(Entry::Refused) => Err(too_new()),
            // The leader knew this kind, so other replicas apply the entry.
            Some(Entry::Later) => {
                return Err(
                    "the entry is of a kind that only a later logdrive knows; upgrade this node".into()
                );
            }
            None => Err(malformed()),
        };
        push(replies, &result, has_effect);
        Ok(())
    }

    /// Calls `run`, unless the command's id forbids that.
    fn command(
        &self,
        range: &mut RangeHandle,
        command: Command<'_>,
        replies: &mut Replies,
        run: impl FnOnce(&mut RangeHandle) -> Outcome,
    ) -> DiskResult<()> {
        // The leader knew this version, so other replicas run the command.
        check_version::<M>(unmark::<M>(command).0.version)?;
        if let Err(error) = Error::check_size("a key", command.key.len(), wire::KEY_BYTES_MAX) {
            push(replies, &Err(error), false);
            return Ok(());
        }
        let Some(id) = command.id else {
            let result = run(range)?;
            push(replies, &result, result.is_ok());
            return Ok(());
        };
        let stored_key =
            Lane::Ids.stored_key(range.extents.id_space_of(command.key), &id_key(command.key, id));
        let is_expired = id.time_ms() < range.header.expired_below;
        let known = if is_expired { None } else { range.view(self.store).get(&stored_key)? };
        let hash = xxh3_64(command.body).to_le_bytes();
        match known.as_deref().map(|row| row.strip_prefix(&hash)) {
            Some(Some(reply)) => {
                replies.push(reply);
                replies.mark_without_effect();
            }
            Some(None) => {
                let reused = Error::invalid(format_args!(
                    "request {id} has run with another command; use a new id for each"
                ));
                push(replies, &Err(reused), false);
            }
            None => match check_new_id(range, id) {
                Ok(()) => {
                    let result = run(range)?;
                    push(replies, &result, result.is_ok());
                    range.stage_id(stored_key, [&hash, replies.get(replies.len() - 1)].concat());
                }
                Err(error) => push(replies, &Err(error), false),
            },
        }
        Ok(())
    }

    fn run_span(&self, range: &mut RangeHandle, write: SpanWrite<'_>) -> Outcome {
        let bounds = write.bounds;
        if let Some(Err(error)) = bounds.end.map(check_bound) {
            return Ok(Err(error));
        }
        if bounds.overlap(Bounds::of(&range.header.keys)) != Some(bounds) {
            return Ok(Err(Error::new(ErrorKind::Unavailable, CUT)));
        }
        match write.command {
            Some(_) => self.run(range, Command::of_span(write), Some(bounds)),
            None if M::WHOLE_RANGE => Ok(Err(bypass("deletes of spans"))),
            // The entry proves the feature level, even if this node has yet to hear of it.
            None => range
                .delete_span(self.store, bounds, self.tombstones_max.min(TOMBSTONES_MAX))
                .map(|()| Ok(Vec::new())),
        }
    }

    /// What a request for a key, or for a part that begins there, may reach.
    fn rows<'r>(
        &'r self,
        range: &'r RangeHandle,
        (key, part): (&'r [u8], Option<Bounds<'r>>),
        time: u64,
        spare: Staged,
    ) -> Rows<'r> {
        let header = &range.header;
        let mut rows = Rows::new((range.view(self.store), &header.keys), self.partitions, key, time, spare);
        rows.wide = part.or(M::WHOLE_RANGE.then(|| Bounds::of(&header.keys)));
        rows.numbers = M::WHOLE_RANGE.then(|| header.numbers.as_deref().unwrap_or(&Numbers::ZERO));
        rows
    }

    fn run(&self, range: &mut RangeHandle, command: Command<'_>, part: Option<Bounds<'_>>) -> Outcome {
        let (command, leader_outcome) = unmark::<M>(command);
        range.header.version = range.header.version.max(command.version);
        let spare = std::mem::take(&mut range.spare);
        let mut rows = RowsMut(self.rows(range, (command.key, part), range.header.time, spare));
        let result = Work::Code.time(|| match part {
            Some(_) => self.machine.apply_span(command.body, &mut rows),
            None => self.machine.apply(command.key, command.body, &mut rows),
        });
        let result = checked_reply(result, wire::COMMAND_REPLY_BYTES_MAX);
        let (numbers, deleted) = (rows.0.new_numbers.take(), rows.0.deleted.take());
        let mut written = rows.0.finish()?;
        if result.is_ok() {
            range.header.numbers = numbers.or(range.header.numbers.take());
            for (from, end) in deleted.iter().flat_map(|it| &it.spans) {
                range.delete_span(self.store, Bounds { from, end: end.as_deref() }, self.tombstones_max)?;
            }
            if deleted.is_some() {
                let view = range.view(self.store);
                written = written
                    .into_iter()
                    .map(|(key, value)| (view.stored_key(&key[PREFIX_BYTES..]), value))
                    .collect();
            }
            range.stage_all(self.store, &mut written)?;
            range.spare = written;
        } else if let Some(outcome) = leader_outcome {
            check_rejection(self.machine, command, part, outcome)?;
        }
        Ok(result)
    }

    /// Stages all rows or none, so that a change feed can take them from the entry.
    fn load(&self, range: &mut RangeHandle, rows: &[RowRef<'_>], has_effect: &mut bool) -> Outcome {
        let (Some((first, _)), Some((last, _))) = (rows.first(), rows.last()) else {
            return Ok(Ok(Vec::new()));
        };
        if !range.header.keys.contains(last) {
            let inside = rows.partition_point(|(key, _)| range.header.keys.contains(key));
            return Ok(Ok((inside as u32).to_le_bytes().to_vec()));
        }
        let (view, mut new) = (range.view(self.store), Vec::with_capacity(rows.len()));
        let end = Some([last, &[0][..]].concat());
        let is_vacant = view.scan(first.to_vec(), end, false, None).next().transpose()?.is_none();
        for &(key, value) in rows {
            let stored_key = view.stored_key(key);
            match if is_vacant { None } else { view.get(&stored_key)? } {
                None => new.push((stored_key, value)),
                Some(old) if old == value => {}
                Some(_) => {
                    let key = key.escape_ascii();
                    return Ok(Err(Error::rejected(format_args!(
                        "cannot load \"{key}\", which has another value; delete it first, or leave it out"
                    ))));
                }
            }
        }
        *has_effect = !new.is_empty();
        range.stage_loaded(new);
        Ok(Ok(Vec::new()))
    }

    /// Appends the reply to a query at `time`, which is 0 if unknown. Returns whether it depends on a time that no entry has reached.
    pub(crate) fn query(
        &self,
        range: &RangeHandle,
        time: u64,
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        let mut is_early = false;
        let result = match checked_query(request) {
            Err(error) => Err(error),
            Ok((key, _)) if range.moved(key).is_some() => Err(misrouted()),
            Ok((_, Query::OfMachine { version, .. } | Query::Span(SpanQuery { version, .. })))
                if version > M::VERSION =>
            {
                Err(too_new())
            }
            Ok((key, Query::OfMachine { body, .. })) => {
                self.ask(range, (key, None), body, time, &mut is_early)?
            }
            Ok((_, Query::Span(query))) => self.part(range, query, time, &mut is_early)?,
            Ok((from, Query::Scan { end, rows_max, bytes_max })) => {
                let (start, limits) = (reply.len(), (rows_max, bytes_max));
                Work::Reading.time(|| put_page((range, self.store), (from, end), limits, reply))?;
                if range.absorbed_by().is_none() {
                    return self.store.check(range.id).map(|()| false);
                }
                reply.truncate(start);
                Err(misrouted())
            }
            Ok((_, Query::Time)) if time == 0 => Err(Error::new(
                ErrorKind::Unavailable,
                "the node knows too few clocks to tell the time; try again",
            )),
            // An id of this time must be above those that a recovery may have lost, and not too far ahead.
            Ok((_, Query::Time)) => {
                let (now, header) = (time.max(range.header.time), &range.header);
                is_early = header.is_refounded;
                match is_early || header.lost_below >= now.saturating_add(RequestId::AHEAD_MS_MAX) {
                    true => Err(Error::new(
                        ErrorKind::Unavailable,
                        "the range has just been recovered; try again",
                    )),
                    false => Ok(now.max(header.lost_below).to_le_bytes().to_vec()),
                }
            }
        };
        self.store.check(range.id)?;
        wire::move_reply(reply, if range.absorbed_by().is_some() { Err(misrouted()) } else { result });
        Ok(is_early)
    }

    /// Has the machine answer a query.
    fn ask(
        &self,
        range: &RangeHandle,
        (key, part): (&[u8], Option<Bounds<'_>>),
        body: &[u8],
        time: u64,
        is_early: &mut bool,
    ) -> Outcome {
        let rows = self.rows(range, (key, part), time.max(range.header.time), Staged::default());
        let result = Work::Code.time(|| match part {
            Some(_) => self.machine.query_span(body, &rows),
            None => self.machine.query(key, body, &rows),
        });
        *is_early = rows.has_read_time.get() && time > range.header.time;
        rows.finish()?;
        Ok(checked_reply(result, wire::QUERY_REPLY_BYTES_MAX))
    }

    fn part(&self, range: &RangeHandle, query: SpanQuery<'_>, time: u64, is_early: &mut bool) -> Outcome {
        if query.ask == Ask::FeedBounds {
            return Ok(if M::WHOLE_RANGE {
                Err(bypass("feeds"))
            } else {
                Ok(parts::widened(self.partitions, query.bounds))
            });
        }
        if matches!(query.ask, Ask::LastKeys | Ask::LastRows)
            && range.header.keys.end().is_some_and(|own| query.bounds.end.is_none_or(|end| own < end))
        {
            return Ok(Err(Error::invalid(wire::NOT_LAST_RANGE)));
        }
        let Some(bounds) = query.bounds.overlap(Bounds::of(&range.header.keys)) else {
            return Ok(Err(malformed()));
        };
        parts::answer(
            (range.view(self.store), range.header.index),
            self.partitions,
            SpanQuery { bounds, ..query },
            |part| self.ask(range, (part.from, Some(part)), query.body, time, is_early),
        )
    }
}

fn push(replies: &mut Replies, result: &Result<Vec<u8>, Error>, has_effect: bool) {
    replies.push_with(|out| put_reply(out, result));
    if !has_effect {
        replies.mark_without_effect();
    }
}

/// Fails unless the range can be sure that an id which it does not have has never run, and can be remembered.
fn check_new_id(range: &RangeHandle, id: RequestId) -> Result<(), Error> {
    let (header, time) = (&range.header, id.time_ms());
    let why = if time < header.expired_below {
        "is too old to tell whether it has run; read the data to find out"
    } else if time < header.lost_below || header.is_refounded {
        "may have run before a recovery or restore; read the data to find out"
    } else if time >= header.time.saturating_add(RequestId::AHEAD_MS_MAX) {
        "is ahead of the cluster's time; make ids from that time, or set the clock"
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::Unknown, format_args!("request {id} {why}")))
}

fn checked_query(request: &[u8]) -> Result<(&[u8], Query<'_>), Error> {
    let (key, query) = Query::decode(request).ok_or_else(malformed)?;
    match query {
        Query::Scan { end, .. } if wire::is_get(key, end) => check_queried_key(key)?,
        Query::Scan { end, .. } => [key].into_iter().chain(end).try_for_each(check_bound)?,
        Query::Span(SpanQuery { ask: Ask::FeedBounds, .. }) => {}
        Query::Span(SpanQuery { bounds, .. }) => {
            [bounds.from].into_iter().chain(bounds.end).try_for_each(check_bound)?
        }
        _ => check_queried_key(key)?,
    }
    Ok((key, query))
}

fn check_queried_key(key: &[u8]) -> Result<(), Error> {
    let (bytes, bytes_max) = (key.len(), wire::KEY_BYTES_MAX);
    if bytes <= bytes_max {
        return Ok(());
    }
    Err(Error::invalid(format_args!(
        "a key of {bytes} bytes is over the limit of {bytes_max}; use a shorter key"
    )))
}

fn checked_rows(bytes: &[u8]) -> Result<Vec<RowRef<'_>>, Error> {
    let rows = wire::decode_rows(bytes).ok_or_else(malformed)?;
    for (key, value) in &rows {
        Error::check_size("a key", key.len(), wire::KEY_BYTES_MAX)?;
        Error::check_size("a value", value.len(), wire::VALUE_BYTES_MAX)?;
    }
    match rows.array_windows().find(|[lower, upper]| lower.0 >= upper.0) {
        Some([_, (key, _)]) => Err(Error::invalid(format_args!(
            "cannot load \"{}\" out of order; sort the rows, each key once",
            key.escape_ascii()
        ))),
        None => Ok(rows),
    }
}

/// Any error of the machine has undone the request, so none may say that it can be repeated or may have run.
fn checked_reply(result: Result<Vec<u8>, Error>, bytes_max: usize) -> Result<Vec<u8>, Error> {
    match result {
        Ok(reply) => Error::check_size("a reply", reply.len(), bytes_max).map(|()| reply),
        Err(error) if matches!(error.kind(), ErrorKind::Rejected | ErrorKind::Invalid) => Err(error),
        Err(error) => Err(Error::rejected(error)),
    }
}

fn malformed() -> Error {
    Error::invalid(wire::MALFORMED)
}

fn bypass(what: &str) -> Error {
    Error::invalid(format_args!(
        "this machine has no {what}, because its commands reach whole ranges; use its own client"
    ))
}

fn misrouted() -> Error {
    Error::new(ErrorKind::Unavailable, "the key is in another range; try again")
}

fn too_new() -> Error {
    Error::new(ErrorKind::Unavailable, wire::TOO_NEW)
}
