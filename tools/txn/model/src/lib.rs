//! The protocol of `docs/internals/transactions.md`, for two transactions, two keys and up to three ranges.
//!
//! - **Late messages.** A command that was sent once can run at any later time, any number of times, with its reply lost.
//! - **Dead clients.** No client has to take its next step.
//! - **Clocks.** There are none. Anybody may abort a transaction at any time, and sweep up to any value of the counter.
//! - **Readers.** Each state is read at every start that the counter has given out.
//!
//! Deliberately absent: claims and queues, which only delay or refuse a transaction, and recoveries. So are three
//! shortcuts: a key's own floor, reading through a lock whose outcome is known, and a sweep's skipping of unwritten ranges.

#[cfg(test)]
mod tests;

use stateright::{Model, Property};

/// The two keys are at places 0 and 1, and the outcomes follow them.
const OUTCOMES: usize = 2;

/// A step or check that a model can leave out.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Rule {
    LockBeforeNumber,
    LockChecksVersion,
    LockChecksFloor,
    LockWaits,
    Increment,
    CheckVersions,
    CheckLocks,
    CheckFloor,
    StoreOutcome,
    FirstOutcomeStands,
    OutcomeChecksFloor,
    MissingIsUnknown,
    KeepLocksUntilOutcome,
    UnlockWritesVersion,
    UnlockChecksOwner,
    OthersMayAbort,
    ReadWaits,
    ReadChecksFloor,
    SweepRaisesFloors,
    SweepEndsLocks,
    TombstoneStays,
    SplitCopiesFloor,
    MergeTakesHigherFloor,
}

/// What a transaction does. Both keys are absent at first, so reading both is a scan of an empty span.
#[derive(Clone, Copy)]
pub struct Program {
    pub reads: [bool; 2],
    pub writes: [bool; 2],
    pub deletes: bool,
}

#[derive(Clone, Copy)]
pub struct Protocol {
    pub programs: [Program; 2],
    /// Whether the keys begin with a value instead.
    pub is_filled: bool,
    pub sweepers: usize,
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
pub struct State {
    counter: u8,
    keys: [Key; 2],
    /// Whether each transaction's row says "committed".
    outcomes: [Option<bool>; 2],
    floors: [u8; 3],
    /// Whether a place is in one range with the next.
    joined: [bool; 2],
    clients: [Client; 2],
    /// Each sweeper's floor, and how many steps it has taken.
    sweeps: [(u8, u8); 2],
}

/// The transaction that wrote a value, or 2 for an initial one. `None` is an absent key.
type Value = Option<u8>;

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
struct Key {
    lock: Option<u8>,
    /// By number.
    versions: [Option<Value>; 3],
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq)]
struct Client {
    phase: Phase,
    /// The keys that are done in this phase.
    done: [bool; 2],
    start: u8,
    number: u8,
    seen: [Value; 2],
    /// What anybody has been told. A commit also sends the commands that turn locks into versions.
    has_committed: bool,
    has_aborted: bool,
    /// Somebody has sent the commands that remove its locks.
    is_undone: bool,
    /// The other one had committed when this one began.
    is_later: bool,
}

#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, PartialOrd)]
enum Phase {
    #[default]
    Idle,
    Reading,
    Locking,
    Checking,
    Deciding,
    GaveUp,
}

/// The arguments are a transaction, and then a key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    Request(usize, usize),
    NextPhase(usize),
    GiveUp(usize),
    LateLock(usize, usize),
    Commit(usize),
    Abort(usize),
    Apply(usize, usize),
    Undo(usize, usize),
    Sweep { sweeper: usize },
    Prune { key: usize },
    SplitOrMerge { after: usize },
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

impl Key {
    fn newest(&self, up_to: u8) -> (u8, Value) {
        (0..=up_to).rev().find_map(|at| Some((at, self.versions[at as usize]?))).unwrap_or_default()
    }
}

impl State {
    fn raise(&mut self, place: usize, floor: u8) {
        for other in 0..3 {
            if (other.min(place)..other.max(place)).all(|at| self.joined[at]) {
                self.floors[other] = self.floors[other].max(floor);
            }
        }
    }

    fn is_locked_below(&self, key: usize, number: u8) -> bool {
        self.keys[key].lock.is_some_and(|owner| self.clients[owner as usize].start < number)
    }
}

impl Protocol {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn require(&self, rule: Rule, condition: bool) -> Option<()> {
        require(condition || !self.has(rule))
    }

    fn value_of(&self, txn: usize) -> Value {
        (!self.programs[txn].deletes).then_some(txn as u8)
    }

    fn read(&self, state: &State, key: usize, start: u8) -> Option<Value> {
        self.require(Rule::ReadChecksFloor, start >= state.floors[key])?;
        self.require(Rule::ReadWaits, !state.is_locked_below(key, start))?;
        Some(state.keys[key].newest(start).1)
    }

    fn lock(&self, state: &mut State, txn: usize, key: usize) -> Option<()> {
        let (Client { start, phase, .. }, row) = (state.clients[txn], &mut state.keys[key]);
        require(phase >= Phase::Locking && self.programs[txn].writes[key])?;
        self.require(Rule::LockChecksFloor, start >= state.floors[key])?;
        self.require(Rule::LockChecksVersion, row.newest(2).0 <= start)?;
        self.require(Rule::LockWaits, row.lock.replace(txn as u8).is_none_or(|owner| owner == txn as u8))
    }

    fn is_due(&self, client: &Client, txn: usize, key: usize) -> bool {
        let Program { reads, writes, .. } = self.programs[txn];
        match client.phase {
            _ if client.done[key] => false,
            Phase::Reading => reads[key],
            Phase::Locking => writes[key],
            Phase::Checking => reads[key] && !writes[key],
            _ => false,
        }
    }

    fn request(&self, state: &mut State, txn: usize, key: usize) -> Option<()> {
        let client = state.clients[txn];
        require(self.is_due(&client, txn, key))?;
        state.clients[txn].done[key] = true;
        match client.phase {
            Phase::Reading => self.read(state, key, client.start).map(|it| state.clients[txn].seen[key] = it),
            Phase::Locking => self.lock(state, txn, key),
            _ => {
                self.require(Rule::CheckFloor, client.start >= state.floors[key])?;
                self.require(Rule::CheckVersions, state.keys[key].newest(2).0 <= client.start)?;
                self.require(Rule::CheckLocks, !state.is_locked_below(key, client.number))
            }
        }
    }

    fn next_phase(&self, state: &mut State, txn: usize) -> Option<()> {
        let (is_later, client) = (state.clients[1 - txn].has_committed, &mut state.clients[txn]);
        require((0..2).all(|key| !self.is_due(client, txn, key)))?;
        if client.phase == if self.has(Rule::LockBeforeNumber) { Phase::Locking } else { Phase::Reading } {
            client.number = state.counter + 1;
            state.counter += u8::from(self.has(Rule::Increment));
        }
        client.done = [false; 2];
        client.phase = match client.phase {
            Phase::Idle => {
                (client.start, client.is_later) = (state.counter, is_later);
                Phase::Reading
            }
            Phase::Reading => Phase::Locking,
            Phase::Locking => Phase::Checking,
            Phase::Checking => Phase::Deciding,
            _ => return None,
        };
        Some(())
    }

    /// After a conflict or a timeout, the client removes its locks. It needs no outcome, since only it could commit.
    fn give_up(&self, client: &mut Client) -> Option<()> {
        require(client.phase >= Phase::Locking)?;
        self.require(Rule::KeepLocksUntilOutcome, client.phase != Phase::Deciding)?;
        if client.phase != Phase::Deciding {
            *client =
                Client { phase: Phase::GaveUp, start: client.start, has_aborted: true, ..Client::default() };
        }
        client.is_undone = true;
        Some(())
    }

    fn decide(&self, state: &mut State, txn: usize, commits: bool) {
        let (client, row) = (&mut state.clients[txn], &mut state.outcomes[txn]);
        let is_open = client.start >= state.floors[OUTCOMES] || !self.has(Rule::OutcomeChecksFloor);
        let outcome = row.filter(|_| self.has(Rule::FirstOutcomeStands)).or(is_open.then_some(commits));
        if outcome != Some(true) || self.has(Rule::StoreOutcome) {
            *row = outcome;
        }
        client.has_committed |= outcome == Some(true);
        client.has_aborted |=
            outcome == Some(false) || outcome.is_none() && !self.has(Rule::MissingIsUnknown);
        client.is_undone |= outcome != Some(true);
    }

    fn unlock(&self, state: &mut State, txn: usize, key: usize, applies: bool) -> Option<()> {
        let (client, row) = (state.clients[txn], &mut state.keys[key]);
        require(
            self.programs[txn].writes[key] && if applies { client.has_committed } else { client.is_undone },
        )?;
        let owner = row.lock.take()? as usize;
        let value = self.value_of(owner);
        // Deleting an absent key leaves nothing.
        if applies && self.has(Rule::UnlockWritesVersion) && value.or(row.newest(2).1).is_some() {
            row.versions[client.number as usize] = Some(value);
        }
        self.require(Rule::UnlockChecksOwner, owner == txn)
    }

    /// Range by range, it raises the floor and then waits for the older locks to end. Outcomes go last.
    fn sweep(&self, state: &mut State, sweeper: usize) -> Option<()> {
        let (mut floor, step) = state.sweeps[sweeper];
        let key = usize::from(step > 2);
        match step {
            0 => floor = Some(state.counter).filter(|it| *it > 0)?,
            1 | 3 if self.has(Rule::SweepRaisesFloors) => state.raise(key, floor),
            1 | 3 => {}
            2 | 4 => self.require(Rule::SweepEndsLocks, !state.is_locked_below(key, floor))?,
            _ => {
                state.raise(OUTCOMES, floor);
                for txn in (0..2).filter(|txn| state.clients[*txn].start < floor) {
                    state.outcomes[txn] = None;
                }
            }
        }
        state.sweeps[sweeper] = if step == 5 { (0, 0) } else { (floor, step + 1) };
        Some(())
    }

    fn prune(&self, row: &mut Key, floor: u8) {
        let (number, value) = row.newest(floor);
        row.versions[..number as usize + usize::from(value.is_none())].fill(None);
        if !self.has(Rule::TombstoneStays) && row.newest(2).1.is_none() {
            row.versions[row.newest(2).0 as usize] = None;
        }
    }

    fn split_or_merge(&self, state: &mut State, left: usize) {
        let (splits, lower) = (state.joined[left], state.floors[left].min(state.floors[left + 1]));
        if splits && !self.has(Rule::SplitCopiesFloor) {
            state.floors[left + 1] = 0;
        } else if !splits && !self.has(Rule::MergeTakesHigherFloor) {
            state.floors[left..=left + 1].fill(lower);
        }
        state.joined[left] ^= true;
        state.raise(left, state.floors[left].max(state.floors[left + 1]));
    }

    /// The value after running the committed transactions up to `number`, one at a time.
    fn serial_value(&self, state: &State, key: usize, number: u8) -> Value {
        let writers =
            (0..2).filter(|txn| self.programs[*txn].writes[key]).map(|txn| (txn, state.clients[txn]));
        let last =
            writers.filter(|(_, it)| it.has_committed && it.number <= number).max_by_key(|(_, it)| it.number);
        last.map_or(self.is_filled.then_some(2), |(txn, _)| self.value_of(txn))
    }

    fn is_serializable(&self, state: &State) -> bool {
        state.clients.iter().enumerate().all(|(txn, client)| {
            let is_current =
                |key: usize| client.seen[key] == self.serial_value(state, key, client.number - 1);
            (!client.has_committed || (0..2).filter(|key| self.programs[txn].reads[*key]).all(is_current))
                && (!client.is_later || client.start >= state.clients[1 - txn].number)
        })
    }

    /// A read must be right now, and also after each transaction that still can has committed.
    fn has_true_snapshots(&self, state: &State) -> bool {
        let mut later = *state;
        for txn in (0..2).filter(|txn| state.clients[*txn].number > 0) {
            self.decide(&mut later, txn, true);
        }
        let is_true = |key, start| {
            let truth = [state, &later].map(|it| self.serial_value(it, key, start));
            self.read(state, key, start).is_none_or(|value| truth == [value; 2])
        };
        (0..=state.counter).all(|start| is_true(0, start) && is_true(1, start))
    }

    fn can_end_locks(&self, state: &State) -> bool {
        (0..2).all(|key| {
            let Some(txn) = state.keys[key].lock.map(usize::from) else { return true };
            let help = [Action::Abort(txn), Action::Apply(txn, key), Action::Undo(txn, key)];
            let after =
                help.into_iter().fold(*state, |it, action| self.next_state(&it, action).unwrap_or(it));
            after.keys[key].lock.is_none()
        })
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let key = Key { lock: None, versions: [self.is_filled.then_some(Some(2)), None, None] };
        vec![State { keys: [key; 2], ..State::default() }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        for at in 0..2 {
            actions.extend([NextPhase(at), GiveUp(at), Commit(at), Abort(at)]);
            actions.extend([Prune { key: at }, SplitOrMerge { after: at }]);
            for key in 0..2 {
                actions.extend([Request(at, key), LateLock(at, key), Apply(at, key), Undo(at, key)]);
            }
        }
        actions.extend((0..self.sweepers).map(|sweeper| Sweep { sweeper }));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let state = &mut { *before };
        match action {
            Action::Request(txn, key) => self.request(state, txn, key)?,
            Action::NextPhase(txn) => self.next_phase(state, txn)?,
            Action::GiveUp(txn) => self.give_up(&mut state.clients[txn])?,
            Action::LateLock(txn, key) => self.lock(state, txn, key)?,
            Action::Commit(txn) => {
                require(state.clients[txn].phase == Phase::Deciding)?;
                self.decide(state, txn, true);
            }
            Action::Abort(txn) => {
                require(state.clients[txn].phase >= Phase::Locking && self.has(Rule::OthersMayAbort))?;
                self.decide(state, txn, false);
            }
            Action::Apply(txn, key) => self.unlock(state, txn, key, true)?,
            Action::Undo(txn, key) => self.unlock(state, txn, key, false)?,
            Action::Sweep { sweeper } => self.sweep(state, sweeper)?,
            Action::Prune { key } => self.prune(&mut state.keys[key], state.floors[key]),
            Action::SplitOrMerge { after } => self.split_or_merge(state, after),
        }
        // The sweepers are alike.
        state.sweeps[..self.sweepers].sort_unstable();
        (state != before).then_some(*state)
    }

    fn properties(&self) -> Vec<Property<Protocol>> {
        vec![
            Property::always("commits are strictly serializable", Protocol::is_serializable),
            Property::always("snapshots are true", Protocol::has_true_snapshots),
            Property::always("locks can end without their owner", Protocol::can_end_locks),
            Property::always("all learn the same outcome", |_, state: &State| {
                state.clients.iter().all(|it| !(it.has_committed && it.has_aborted))
            }),
            Property::sometimes("both commit and are swept", |_, state: &State| {
                state.clients.iter().all(|it| it.has_committed) && state.outcomes == [None; 2]
            }),
        ]
    }
}
