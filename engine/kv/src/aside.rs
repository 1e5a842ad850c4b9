//! Running a long entry or read on a helper thread, so that it holds up only its own group.
//!
//! The thread gets a table with copies of the keys that the request names. Collections are shared and copied on write, so that is
//! quick. For a read, its reply is the answer. An entry is *rehearsed*: applying it then only puts the resulting keys in place. The
//! effect is the same as without a rehearsal, so replicas need not agree on which entries get one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::mpsc::{Receiver, channel};

use logdrive_api::{ApplyEntry, GroupClock, Plan};

use super::answer::answer;
use super::codec::{AnyCommandView, SHORT_BYTES_MAX, allowance};
use super::compression::expanded;
use super::cost::COPIED_BYTES_MAX;
use super::effort::{self, CORE_NANOS_MAX};
use super::entry;
use super::keys::{self, Need};
use super::keyspace::{Size, Step};
use super::operations::Operation;
use super::query::AnyQueryView;
use super::read_context::ReadContext;
use super::record::Record;
use super::reply::is_values;
use super::slots::Ownership;
use super::table::Table;
use super::watches::Watches;

/// A byte of the turn's budget stands for this long.
const NANOS_PER_BYTE: u64 = 4;

/// The rehearsal of each group's next entry, if it has one: by slot, the entry's index and its result.
#[derive(Default)]
pub(super) struct Rehearsals(RefCell<BTreeMap<u32, (u64, Receiver<Rehearsed>)>>);

/// What an entry does.
struct Rehearsed {
    reply: Vec<u8>,
    /// The keys that it may change, as they are afterwards.
    written: Vec<(Vec<u8>, Option<Record>)>,
    watches: Watches,
    is_typed: bool,
    charge: u64,
}

impl Rehearsals {
    /// See `StateMachine::plan_entry`.
    pub(super) fn plan(&self, group: &Table, entry: &ApplyEntry<'_>, can_wait: bool) -> Plan {
        let ApplyEntry { slot, index, payload, .. } = *entry;
        let payload = &*expanded(payload);
        let Ok((time, command)) = AnyCommandView::decode_timed(payload) else { return Plan::Now(0) };
        let is_planned = self.0.borrow().get(&slot).is_some_and(|(planned, _)| *planned == index.0);
        if is_planned || payload.len() <= SHORT_BYTES_MAX && is_always_short(&command) {
            return Plan::Now(0);
        }
        if can_wait {
            return Plan::Later;
        }
        let nanos = effort::of_command(group, command.clone());
        // A copy of a set would answer such a search differently.
        let may_leave = nanos > CORE_NANOS_MAX && (allowance(payload).is_some() || !writes_by_name(&command));
        let copy = may_leave.then(|| Excerpt::of(group, &named_by(command))).flatten();
        let Some(copy) = copy else { return Plan::Now(nanos / NANOS_PER_BYTE) };
        let (payload, (sender, receiver)) = (payload.to_vec(), channel());
        self.0.borrow_mut().insert(slot, (index.0, receiver));
        Plan::Aside(Box::new(move |_| {
            // The group may be gone by now.
            let _ = sender.send(rehearse(copy, (index.0, time), &payload));
        }))
    }

    /// Applies the entry that `group` has begun, if it was rehearsed. Returns whether it was.
    #[inline]
    pub(super) fn finish(&mut self, slot: u32, group: &mut Table, reply: &mut Vec<u8>) -> bool {
        let rehearsal = self.0.get_mut().remove(&slot).filter(|(index, _)| *index == group.index());
        let Some(done) = rehearsal.and_then(|(_, result)| result.try_recv().ok()) else { return false };
        // Putting a key in place would count as a change.
        group.watches = Watches::default();
        for (key, record) in done.written {
            group.remove(&key);
            record.into_iter().for_each(|record| group.insert_record(record));
        }
        group.watches = done.watches;
        if done.is_typed {
            group.set_typed();
        }
        group.add_copied(done.charge);
        reply.extend_from_slice(&done.reply);
        true
    }

    /// Call this when a group's state is replaced.
    pub(super) fn forget(&mut self, slot: u32) {
        self.0.get_mut().remove(&slot);
    }
}

/// Whether a costly command of ordinary length touches one value or one element, whatever the group holds.
fn is_always_short(command: &AnyCommandView<'_>) -> bool {
    use Operation::*;
    match command {
        AnyCommandView::Call { operation: LPop | RPop | SPop | ZPopMin | ZPopMax, arguments } => {
            arguments.clone().nth(1).is_none()
        }
        AnyCommandView::Call { operation, .. } => matches!(operation, LMove | RPopLPush | SetBit),
        AnyCommandView::Transaction { .. } => false,
        _ => true,
    }
}

/// Whether a command removes or stores a range of names.
fn writes_by_name(command: &AnyCommandView<'_>) -> bool {
    match command.clone() {
        AnyCommandView::Call { operation: Operation::ZRangeStore, arguments } => {
            arguments.skip(4).any(|word| word.eq_ignore_ascii_case(b"bylex"))
        }
        AnyCommandView::Call { operation, .. } => operation == Operation::ZRemRangeByLex,
        AnyCommandView::Transaction { steps, .. } => steps
            .filter_map(Step::decode)
            .any(|step| matches!(step, Step::Command(step) if writes_by_name(&step))),
        _ => false,
    }
}

fn rehearse(copy: Excerpt, (index, time): (u64, u64), payload: &[u8]) -> Rehearsed {
    let (mut table, mut reply, allowance) = (copy.into_table(), Vec::new(), allowance(payload));
    let command = AnyCommandView::decode(payload).expect("it was decoded for its plan");
    table.begin_entry(index, time, payload);
    let Ok(()) = entry::execute(&mut table, command.clone(), allowance, &mut reply);
    // A transaction that did not run has not replaced the strings whose values were left out.
    let has_run = !matches!(command, AnyCommandView::Transaction { .. }) || is_values(&reply);
    let written = named_by(command).into_iter().filter(|(_, named)| has_run && named.is_written);
    let written = written.map(|(key, _)| (key.to_vec(), table.record(key).cloned())).collect();
    Rehearsed {
        reply,
        written,
        watches: table.watches.frozen(),
        is_typed: table.is_typed(),
        charge: table.take_copied(),
    }
}

/// See `StateMachine::plan_query`.
pub(super) fn plan_query(group: &Table, (time, seed): (u64, u64), request: &[u8], can_wait: bool) -> Plan {
    let Ok(query @ AnyQueryView::Call { .. }) = AnyQueryView::decode(request) else { return Plan::Now(0) };
    let (nanos, mut named) = (effort::of_step(group, Step::Query(query.clone())), Named::new());
    if nanos <= CORE_NANOS_MAX {
        return Plan::Now(nanos / NANOS_PER_BYTE);
    }
    note_step(&mut named, Step::Query(query));
    let context = ReadContext::plain(group, time, seed);
    named.keys().for_each(|key| _ = context.find(key));
    if can_wait && context.saw_expired() {
        return Plan::Later;
    }
    let Some(copy) = Excerpt::of(group, &named) else { return Plan::Now(nanos / NANOS_PER_BYTE) };
    let request = request.to_vec();
    Plan::Aside(Box::new(move |reply| {
        answer(&ReadContext::plain(&copy.into_table(), time, seed), &request, reply)
    }))
}

type Named<'a> = BTreeMap<&'a [u8], Use>;

/// What a request does with a key.
#[derive(Clone, Copy, Default)]
struct Use {
    is_written: bool,
    /// It may look at the string that the key holds now.
    is_read: bool,
    /// An earlier step has replaced the value.
    is_replaced: bool,
}

fn named_by(command: AnyCommandView<'_>) -> Named<'_> {
    let mut named = Named::new();
    match command {
        AnyCommandView::Transaction { watched, steps } => {
            named.extend(watched.map(|(key, _)| (key, Use { is_read: true, ..Use::default() })));
            steps.filter_map(Step::decode).for_each(|step| note_step(&mut named, step));
        }
        command => note_step(&mut named, Step::Command(command)),
    }
    named
}

fn note_step<'a>(named: &mut Named<'a>, step: Step<'a>) {
    let is_write = !step.is_read();
    let mut note = |key, need| {
        let key: &mut Use = named.entry(key).or_default();
        key.is_written |= is_write && need != Need::Collection;
        key.is_replaced |= need == Need::Replace;
        key.is_read |= !key.is_replaced;
        Ok::<(), Infallible>(())
    };
    let Ok(()) = match step {
        Step::Command(command) => keys::of_command(command, &mut note),
        Step::Query(query) => keys::of_query(query, &mut note),
    };
}

/// The part of a group that a request can see.
struct Excerpt {
    records: Vec<Record>,
    watches: Watches,
    clock: GroupClock,
    ownership: Option<Ownership>,
}

impl Excerpt {
    /// `None` if there are too many strings to copy.
    fn of(group: &Table, named: &Named<'_>) -> Option<Excerpt> {
        let found = || named.iter().filter_map(|(key, named)| Some((group.record(key)?, named.is_read)));
        let strings =
            found().filter(|(_, is_read)| *is_read).map(|(record, _)| Size::of(Some(record)).string);
        let copy = |(record, is_read): (&Record, bool)| match is_read || record.object().is_some() {
            true => record.clone(),
            false => Record::new(record.key(), &[], record.end(), 0, record.order()),
        };
        (strings.sum::<u64>() <= COPIED_BYTES_MAX).then(|| Excerpt {
            records: found().map(copy).collect(),
            watches: group.watches.frozen(),
            clock: group.group_clock(),
            ownership: group.ownership,
        })
    }

    fn into_table(self) -> Table {
        let mut table = Table::default();
        table.set_clock(self.clock);
        table.ownership = self.ownership;
        self.records.into_iter().for_each(|record| table.insert_record(record));
        table.watches = self.watches;
        table
    }
}
