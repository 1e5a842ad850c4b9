//! The simulated state machine: a counter and digest per group, around an inner machine. It records every
//! entry that it applies.

use std::any::Any;
use std::rc::Rc;

use logdrive::api::{ApplyEntry, BadSnapshot, Plan, Replies, Shortage, StateMachine};
use logdrive::core::{DiskFront, ErasedMachine};
use logdrive::kv::KvMachine;
use logdrive_shard::GroupId;

use super::bug::Program;
use super::commands::{
    AppliedLog, CommandCounter, FROM_ENGINE, HEADER, apply_inner, inner_command, inner_entries, inner_part,
    is_from_engine,
};
use super::effects::{Cut, CutLog, Reshape, Step, StepLog};
use super::empty::Empty;
use super::filler::fill;
use super::room::Room;
use super::rows_in_memory::MergingFreely;
use super::tasks::LongTasks;
use crate::plan::inputs::MachineKind;

/// The state of all groups of a core.
pub struct Machine {
    applied: AppliedLog,
    groups: Vec<CommandCounter>,
    ids: Vec<GroupId>,
    inner: ErasedMachine,
    /// Empty unless the inner machine is the key-value one.
    correction_entry: Vec<u8>,
    /// Empty unless its groups are also dynamic. Then the engine expires keys, and reads get the time.
    time_entry: Vec<u8>,
    tasks: Option<LongTasks>,
    /// Without it, no write is refused for lack of room, and writes go on until the log is full.
    room: Option<Room>,
    /// Set if groups are dynamic.
    cuts: Option<CutLog>,
    /// Set if the inner machine is checked against a replay.
    steps: Option<StepLog>,
    /// Bytes that follow the counter in snapshots.
    filler_bytes: u32,
    feeds_replies: bool,
    program: Program,
    /// The machine has panicked and must not be used again.
    is_broken: bool,
}

impl Machine {
    /// A machine that records into `applied`.
    pub fn new(kind: MachineKind, filler_bytes: u32, applied: AppliedLog) -> Machine {
        let (mut inner, mut correction_entry) = (ErasedMachine::new(Empty), Vec::new());
        if kind == MachineKind::Kv {
            inner = ErasedMachine::new(KvMachine::new());
            correction_entry = [&FROM_ENGINE, inner.correction_entry()].concat();
        }
        let (groups, program) = (Vec::new(), Rc::default());
        Machine {
            applied,
            groups,
            ids: Vec::new(),
            inner,
            correction_entry,
            time_entry: Vec::new(),
            tasks: None,
            room: None,
            cuts: None,
            steps: None,
            filler_bytes,
            feeds_replies: false,
            program,
            is_broken: false,
        }
    }

    /// Subjects the machine to `program`'s bug.
    #[must_use]
    pub fn of(mut self, program: &Program) -> Machine {
        self.program = Rc::clone(program);
        self
    }

    /// Holds ranges of keys, and records their splits into `cuts`.
    pub(crate) fn with_ranges(self, cuts: &CutLog) -> Machine {
        Machine { inner: ErasedMachine::new(MergingFreely::default()), cuts: Some(Rc::clone(cuts)), ..self }
    }

    /// Passes on all that concerns the time.
    pub(crate) fn with_time(self) -> Machine {
        let [time_entry, correction_entry] = [self.inner.time_entry(), self.inner.correction_entry()]
            .map(|entry| [&FROM_ENGINE, entry].concat());
        Machine { time_entry, correction_entry, ..self }
    }

    pub(crate) fn with_tasks(self, tasks: Option<LongTasks>) -> Machine {
        Machine { tasks, ..self }
    }

    pub(crate) fn with_room(self, room: Option<Room>) -> Machine {
        Machine { room, ..self }
    }

    /// Holds any machine, and records what it does into `steps`.
    pub(crate) fn with_inner(self, inner: ErasedMachine, steps: &StepLog, cuts: Option<CutLog>) -> Machine {
        Machine { inner, steps: Some(Rc::clone(steps)), cuts, ..self }
    }

    /// Whether change feeds get the replies, whatever the inner machine says.
    pub(crate) fn feeding_replies(self, feeds_replies: bool) -> Machine {
        Machine { feeds_replies, ..self }
    }

    /// The machine of a core whose state is in a store.
    pub(crate) fn in_front_of_store(front: DiskFront) -> Machine {
        Machine {
            inner: ErasedMachine::new(front),
            cuts: Some(Rc::default()),
            room: Some(Room::default()),
            ..Machine::new(MachineKind::Register, 0, Rc::default())
        }
    }

    /// A group's command count and digest.
    pub fn counted(&self, slot: u32) -> (u64, u64) {
        let CommandCounter { count, digest } = self.groups[slot as usize];
        (count, digest)
    }

    /// A group's command count.
    pub fn count(&self, slot: u32) -> u64 {
        self.groups[slot as usize].count
    }

    /// Records a split for the checks.
    fn record_cut(&self, slot: u32, child: GroupId, argument: &[u8]) -> Option<()> {
        self.cuts.as_ref()?.borrow_mut().push(Reshape::Cut(Cut::new(child, argument, self.count(slot))));
        self.record(slot, || Some(Step::Split(child, argument.to_vec())));
        Some(())
    }

    /// Records a step for the replay, if there is one.
    fn record(&self, slot: u32, step: impl FnOnce() -> Option<Step>) {
        if let Some(steps) = &self.steps {
            steps.borrow_mut().extend(step().map(|step| (self.ids[slot as usize], self.count(slot), step)));
        }
    }

    /// The inner machine, if it gets the time.
    fn timed(&self) -> Option<&ErasedMachine> {
        Some(&self.inner).filter(|_| !self.time_entry.is_empty())
    }

    /// The inner machine's part of a read. Except for the key-value machine's, it follows an attempt number, so that it can be empty.
    fn inner_query<'a>(&self, request: &'a [u8]) -> Option<&'a [u8]> {
        if self.cuts.is_some() || self.steps.is_some() {
            inner_part(request)
        } else {
            Some(request).filter(|request| !request.is_empty())
        }
    }
}

/// A frozen state: the counter, and the view of the inner machine.
pub struct View {
    counter: [u8; HEADER],
    digest: u64,
    /// Bytes of counter and filler that were written.
    written: u32,
    inner: Box<dyn Any>,
}

/// A state that is being loaded.
pub struct Loading {
    counter: Vec<u8>,
    /// Bytes of filler received.
    filler: u32,
    inner: Box<dyn Any>,
}

impl StateMachine for Machine {
    type View = View;
    type Loading = Loading;

    // The inner snapshot comes last, so its trailer and its `digest_scheme` are those of the whole.
    logdrive::api::forward_state_machine! {
        to inner,
        except [open forget apply query query_at costly query_cost plan_entry plan_query reads_time next_end
            time_entry time_at correction_entry applied_time set_level digest freeze write_view release
            begin_load load_part finish_load feeds_replies state_bytes may_grow built_bytes_max shortage
            prefetch_queries supports_dynamic_groups add_group supports_splits has_split split split_in_memory
            supports_merges accepts_merge merge entry_moved query_moved]
    }

    fn open(&mut self, groups: &[GroupId]) {
        self.groups = vec![CommandCounter::default(); groups.len()];
        self.ids = groups.to_vec();
        self.inner.open(groups);
    }

    fn forget(&mut self, slot: u32) {
        self.groups[slot as usize] = CommandCounter::default();
        self.inner.forget(slot);
    }

    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        if let Some(at) = entries.iter().position(|entry| is_from_engine(entry.payload)) {
            // It is no command, so only the inner machine sees it.
            self.apply(&entries[..at], replies);
            let entry = inner_entries(&entries[at..=at])[0];
            self.record(entry.slot, || Some(Step::Time(entry.index, entry.payload.to_vec())));
            self.inner.apply(&[entry], &mut Replies::default());
            replies.push(&[]);
            return self.apply(&entries[at + 1..], replies);
        }
        let mut counts = Vec::with_capacity(entries.len());
        for entry in entries {
            if self.program.borrow().strikes(entry.payload) {
                self.is_broken = true;
                self.groups.reverse();
                panic!("a bug of the state machine");
            }
            self.applied.borrow_mut().push(self.groups[entry.slot as usize].count_up(entry));
            counts.push(self.count(entry.slot));
        }
        let inner = &mut self.inner;
        let commands = inner_entries(entries);
        let record = |n: usize, place: u64, step: &dyn Fn() -> Step| {
            if let Some(steps) = &self.steps {
                steps.borrow_mut().push((entries[n].group, place, step()));
            }
        };
        for (n, command) in commands.iter().enumerate() {
            let term = replies.term_at(replies.len() + n);
            record(n, counts[n] - 1, &|| Step::Command(command.index, term, command.payload.to_vec()));
        }
        let (_, answers) =
            apply_inner(&commands, replies, |commands, replies| inner.apply(commands, replies));
        for (n, (entry, &count)) in entries.iter().zip(&counts).enumerate() {
            replies.push_with(|bytes| {
                bytes.extend_from_slice(&count.to_le_bytes());
                bytes.extend_from_slice(answers.get(n));
            });
            record(n, count - 1, &|| Step::Reply(answers.get(n).to_vec()));
            if count == self.groups[entry.slot as usize].count {
                record(n, count, &|| Step::Digest(inner.digest(entry.slot)));
            }
        }
    }

    fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>) {
        assert!(!self.is_broken, "a state machine that panicked is not used again");
        reply.extend_from_slice(&self.groups[slot as usize].count.to_le_bytes());
        if let Some(request) = self.inner_query(request) {
            self.inner.query(slot, request, reply);
        }
    }

    fn query_at(&self, time: u64, slot: u32, request: &[u8], reply: &mut Vec<u8>) -> bool {
        let Some((inner, query)) = self.timed().zip(self.inner_query(request)) else {
            self.query(slot, request, reply);
            return false;
        };
        // The counter.
        self.query(slot, &[], reply);
        self.record(slot, || Step::of_read(request, time));
        inner.query_at(time, slot, query, reply)
    }

    fn costly(&self) -> Option<fn(&[u8]) -> bool> {
        self.tasks.as_ref()?;
        // A time entry that drops the marks of watched keys is costly too.
        Some(|_| true)
    }

    fn query_cost(&self, _: &[u8]) -> u64 {
        self.tasks.is_some().into()
    }

    fn plan_entry(&self, entry: &ApplyEntry<'_>, can_wait: bool) -> Plan {
        let Some(tasks) = &self.tasks else { return Plan::Now(0) };
        let command = inner_entries(&[*entry])[0];
        let inner = Some(&self.inner).filter(|inner| inner.costly().is_some_and(|is| is(command.payload)));
        tasks.plan_entry(inner.map(|inner| inner.plan_entry(&command, can_wait)), entry, can_wait)
    }

    fn plan_query(&self, time: u64, slot: u32, request: &[u8], can_wait: bool) -> Plan {
        let Some(tasks) = &self.tasks else { return Plan::Now(0) };
        self.record(slot, || Step::of_read(request, time));
        let inner =
            self.timed().zip(self.inner_query(request)).filter(|(inner, query)| inner.query_cost(query) > 0);
        let own = inner.map(|(inner, query)| inner.plan_query(time, slot, query, can_wait));
        tasks.plan_query(own, self.count(slot), |reply| self.query_at(time, slot, request, reply) && can_wait)
    }

    fn reads_time(&self) -> bool {
        self.timed().is_some_and(|inner| inner.reads_time())
    }

    fn next_end(&self, behind: Option<(u64, u32)>) -> Option<(u64, u32)> {
        self.timed()?.next_end(behind)
    }

    fn time_entry(&self) -> &[u8] {
        &self.time_entry
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        // Skip the attempt number.
        self.inner.time_at(inner_command(payload)?).map(|at| at + 8)
    }

    fn correction_entry(&self) -> &[u8] {
        &self.correction_entry
    }

    fn applied_time(&self, slot: u32) -> u64 {
        let has_time = self.timed().is_some() || (self.cuts.is_none() && self.steps.is_none());
        if has_time { self.inner.applied_time(slot) } else { 0 }
    }

    fn set_level(&mut self, level: u16) {
        self.inner.set_level(level);
        if !self.time_entry.is_empty() {
            self.time_entry = [&FROM_ENGINE, self.inner.time_entry()].concat();
        }
    }

    fn digest(&self, slot: u32) -> u64 {
        assert!(!self.is_broken, "a state machine that panicked is not used again");
        self.groups[slot as usize].digest ^ self.inner.digest(slot)
    }

    fn freeze(&mut self, slot: u32) -> View {
        assert!(!self.is_broken, "a state machine that panicked is not used again");
        let counter = self.groups[slot as usize];
        View {
            counter: counter.to_bytes(),
            digest: counter.digest,
            written: 0,
            inner: self.inner.freeze(slot),
        }
    }

    fn write_view(&self, view: &mut View, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        let own = HEADER as u32 + self.filler_bytes;
        if view.written < own {
            let end = own.min(view.written.saturating_add(bytes_max.max(HEADER) as u32));
            out.extend_from_slice(view.counter.get(view.written as usize..).unwrap_or_default());
            fill(view.digest, view.written.saturating_sub(HEADER as u32)..end - HEADER as u32, out);
            view.written = end;
            return end == own && self.inner.downcast_ref::<Empty>().is_some();
        }
        self.inner.write_view(&mut view.inner, bytes_max, out)
    }

    fn release(&mut self, view: View) {
        self.inner.release(view.inner);
    }

    fn begin_load(&mut self, slot: u32) -> Loading {
        Loading { counter: Vec::new(), filler: 0, inner: self.inner.begin_load(slot) }
    }

    fn load_part(&mut self, loading: &mut Loading, bytes: &[u8]) -> Result<(), BadSnapshot> {
        let take = bytes.len().min(HEADER - loading.counter.len());
        let (counter, rest) = bytes.split_at(take);
        loading.counter.extend_from_slice(counter);
        let (own, rest) = rest.split_at(rest.len().min((self.filler_bytes - loading.filler) as usize));
        let digest = loading.counter.last_chunk().copied().map_or(0, u64::from_le_bytes);
        let mut expected = Vec::new();
        fill(digest, loading.filler..loading.filler + own.len() as u32, &mut expected);
        if own != expected {
            let same = own.iter().zip(&expected).take_while(|(found, wanted)| found == wanted).count();
            let at = (HEADER + same) as u64 + u64::from(loading.filler);
            return Err(BadSnapshot::Malformed {
                at,
                what: "a filler of another state",
                found: own[same].into(),
            });
        }
        loading.filler += own.len() as u32;
        if rest.is_empty() { Ok(()) } else { self.inner.load_part(&mut loading.inner, rest) }
    }

    fn finish_load(&mut self, slot: u32, loading: Loading) -> Result<(), BadSnapshot> {
        let bytes = loading.counter.len() as u64 + u64::from(loading.filler);
        if loading.filler < self.filler_bytes {
            return Err(BadSnapshot::Truncated { bytes });
        }
        let Ok(counter) = <[u8; HEADER]>::try_from(loading.counter) else {
            return Err(BadSnapshot::Truncated { bytes });
        };
        self.inner.finish_load(slot, loading.inner)?;
        self.groups[slot as usize] = CommandCounter::from_bytes(counter);
        Ok(())
    }

    fn feeds_replies(&self) -> bool {
        self.feeds_replies || self.inner.feeds_replies()
    }

    fn state_bytes(&self, slot: u32) -> u64 {
        HEADER as u64 + u64::from(self.filler_bytes) + self.inner.state_bytes(slot)
    }

    fn may_grow(&self, payload: &[u8]) -> bool {
        self.room.is_some() && inner_command(payload).is_some_and(|command| self.inner.may_grow(command))
    }

    fn built_bytes_max(&self, payload: &[u8], state_bytes: u64) -> u64 {
        inner_command(payload).map_or(0, |command| self.inner.built_bytes_max(command, state_bytes))
    }

    fn shortage(&self) -> Option<Shortage> {
        self.room.as_ref()?.shortage().or_else(|| self.inner.shortage())
    }

    fn prefetch_queries(&self, reads: &mut [(u32, &[u8])]) {
        reads.iter_mut().for_each(|(_, request)| *request = self.inner_query(request).unwrap_or_default());
        self.inner.prefetch_queries(reads);
    }

    fn supports_dynamic_groups(&self) -> bool {
        self.cuts.is_some()
    }

    fn add_group(&mut self, slot: u32, group: GroupId) {
        // A reused slot keeps its counter, so the checks notice if the engine has not called `forget`.
        self.groups.resize(self.groups.len().max(slot as usize + 1), CommandCounter::default());
        self.ids.resize(self.groups.len(), group);
        self.ids[slot as usize] = group;
        self.inner.add_group(slot, group);
    }

    fn supports_splits(&self) -> bool {
        self.cuts.is_some()
    }

    fn has_split(&self) -> bool {
        self.supports_splits() && (self.steps.is_none() || self.inner.has_split())
    }

    /// The child continues the counter and digest of its parent.
    fn split(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Vec<u8>> {
        let CommandCounter { count, digest } = self.groups[slot as usize];
        self.record_cut(slot, child, argument)?;
        let mut state = [count.to_le_bytes(), digest.to_le_bytes()].concat();
        fill(digest, 0..self.filler_bytes, &mut state);
        state.extend(self.inner.split(slot, child, argument)?);
        Some(state)
    }

    fn split_in_memory(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Loading> {
        self.steps.as_ref()?;
        let inner = self.inner.split_in_memory(slot, child, argument)?;
        self.record_cut(slot, child, argument)?;
        let counter = self.groups[slot as usize].to_bytes().to_vec();
        Some(Loading { counter, filler: self.filler_bytes, inner })
    }

    fn supports_merges(&self) -> bool {
        self.cuts.is_some() && self.inner.supports_merges()
    }

    fn accepts_merge(&self, slot: u32, right: GroupId, state: &[u8]) -> bool {
        let state = state.get(HEADER + self.filler_bytes as usize..);
        state.is_some_and(|state| self.inner.accepts_merge(slot, right, state))
    }

    fn merge(&mut self, slot: u32, right: GroupId, state: &[u8]) -> Result<(), BadSnapshot> {
        let inner_state = state.get(HEADER + self.filler_bytes as usize..);
        self.record(slot, || Some(Step::Merge(right, inner_state?.to_vec())));
        let (Some(cuts), Some(counter), Some(rest)) = (&self.cuts, state.first_chunk(), inner_state) else {
            return Err(BadSnapshot::Truncated { bytes: state.len() as u64 });
        };
        self.inner.merge(slot, right, rest)?;
        let groups = (self.ids[slot as usize], right);
        let join = self.groups[slot as usize].join(groups, CommandCounter::from_bytes(*counter));
        cuts.borrow_mut().push(Reshape::Join(join));
        Ok(())
    }

    fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        self.inner.entry_moved(slot, inner_command(payload)?)
    }

    fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
        self.inner.query_moved(slot, self.inner_query(request)?)
    }
}
