//! An ordered session: many commands in flight, which apply in the order of their calls.
//!
//! A group executes such a command only if it has executed the one before, or the client says that it has that one's answer
//! (`logdrive_shard::SessionTable`). So the client may send early and often. When a command is refused, it sends that one and all later
//! ones again. Only the oldest command can fail for good.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use logdrive_shard::{GroupId, ORDERED_FIRST, SESSION_WINDOW};

use super::{Answer, Busy, CallError, CallOutcome, Caller, Error, Request, SessionCall};

/// The most commands without a result.
const QUEUED_MAX: usize = 1 << 16;
const WINDOW_MAX: usize = SESSION_WINDOW as usize;

type CallResult = Result<Answer, CallError>;

/// An ordered session with one group. Its commands apply in the order of the calls to [`Pipeline::propose`], each once, through
/// elections, moves and splits. Up to 64 are in flight, and the others wait.
///
/// Once a command fails, no later one runs unless that one did, and the pipeline takes no more: open a new one. The exception is
/// [`CallOutcome::Ran`].
///
/// After a split the order also holds between the halves, which costs a round trip whenever the next command is for the other one. A
/// pipeline that was opened after the split is unknown to the child. It needs feature level 6.
pub struct Pipeline<C: Caller> {
    shared: Arc<Shared<C>>,
}

/// The result of a command of a [`Pipeline`]. Polling any of these drives all its commands. Dropping one does not withdraw the command.
pub struct Pipelined<C: Caller> {
    shared: Arc<Shared<C>>,
    sequence: u64,
}

struct Shared<C: Caller> {
    commands: Mutex<Commands<C>>,
    waiters: Arc<Waiters>,
}

/// The waker of all calls in flight. It wakes everybody, since any one task may have stopped polling.
#[derive(Default)]
struct Waiters {
    by_sequence: Mutex<BTreeMap<u64, Waker>>,
    has_news: AtomicBool,
}

struct Commands<C: Caller> {
    caller: C,
    patience: Duration,
    group: GroupId,
    session: u64,
    next: u64,
    /// Consecutive, from the oldest without a result.
    queue: VecDeque<Command<C::Call>>,
    /// For each `Pipelined` that exists.
    results: BTreeMap<u64, Option<CallResult>>,
    /// How many commands may be in flight. A refusal halves it, so that few are sent in vain.
    window: usize,
    /// Counts the attempts and their ends.
    events: u64,
    has_failed: bool,
}

struct Command<F> {
    sequence: u64,
    payload: Vec<u8>,
    attempt: Option<F>,
    /// The events of its last attempt and of its result; 0 before them.
    sent: u64,
    ended: u64,
    /// It was the oldest when it was last sent, so that attempt decides.
    is_decisive: bool,
    /// An earlier attempt may have run.
    is_in_doubt: bool,
    result: Option<CallResult>,
}

impl<C: Caller> Pipeline<C> {
    /// Opens a pipeline to the caller's group. A command is retried for `patience` once all earlier ones have ended.
    pub async fn open(caller: C, patience: Duration) -> Result<Pipeline<C>, CallError> {
        let opened = caller.call(Request::open_session(), patience).await?;
        let session = opened.session().ok_or(CallError::new(opened.group, Error::SessionFormat))?.id();
        let commands = Commands {
            caller,
            patience,
            group: opened.group,
            session,
            next: ORDERED_FIRST,
            queue: VecDeque::new(),
            results: BTreeMap::new(),
            window: WINDOW_MAX,
            events: 0,
            has_failed: false,
        };
        Ok(Pipeline { shared: Arc::new(Shared { commands: Mutex::new(commands), waiters: Arc::default() }) })
    }

    /// Takes the next command, and sends it at once if it can. Results come in order.
    ///
    /// With 65,536 commands unanswered, it fails with `Busy`, which ends the pipeline like any failure.
    pub fn propose(&self, payload: Vec<u8>) -> Pipelined<C> {
        let sequence = lock(&self.shared.commands).push(payload);
        self.shared.drive();
        Pipelined { shared: self.shared.clone(), sequence }
    }

    /// Closes the session. Wait for all results first. A pipeline that is only dropped expires like any session.
    pub fn close(self) -> C::Call {
        let commands = lock(&self.shared.commands);
        commands.caller.call(Request::close_session(commands.session), commands.patience)
    }
}

impl<C: Caller> Shared<C> {
    fn drive(&self) {
        let waker = Waker::from(self.waiters.clone());
        let has_results = lock(&self.commands).drive(&mut Context::from_waker(&waker));
        if has_results {
            self.waiters.wake_all();
        }
    }
}

impl<C: Caller> Commands<C> {
    fn push(&mut self, payload: Vec<u8>) -> u64 {
        let sequence = self.next;
        self.next += 1;
        let refusal = match self.has_failed {
            true => Some(Error::PredecessorFailed),
            false => (self.queue.len() == QUEUED_MAX)
                .then_some(Error::Busy { why: Busy::Queue, retry_after: Duration::ZERO }),
        };
        self.results.insert(sequence, refusal.map(|error| Err(CallError::new(self.group, error))));
        self.has_failed = refusal.is_some();
        if !self.has_failed {
            self.queue.push_back(Command {
                sequence,
                payload,
                attempt: None,
                sent: 0,
                ended: 0,
                is_decisive: false,
                is_in_doubt: false,
                result: None,
            });
        }
        sequence
    }

    /// Takes the answers that have arrived, and sends what follows from them. Returns whether there are new results.
    fn drive(&mut self, context: &mut Context<'_>) -> bool {
        let queued = self.queue.len();
        loop {
            self.take_answers(context);
            self.deliver();
            if !self.send() {
                return self.queue.len() < queued;
            }
        }
    }

    fn take_answers(&mut self, context: &mut Context<'_>) {
        for command in self.queue.iter_mut().take(WINDOW_MAX) {
            let Some(Poll::Ready(result)) = command.attempt.as_mut().map(|call| Pin::new(call).poll(context))
            else {
                continue;
            };
            command.attempt = None;
            match result {
                Err(failure) if failure.outcome != CallOutcome::Ran => {
                    command.is_in_doubt |= failure.outcome == CallOutcome::Unknown;
                    let outcome = if command.is_in_doubt { CallOutcome::Unknown } else { failure.outcome };
                    command.result = command.is_decisive.then_some(Err(CallError { outcome, ..failure }));
                    self.window = self.window.div_ceil(2);
                }
                result => {
                    self.events += 1;
                    (command.result, command.ended) = (Some(result), self.events);
                    self.window = WINDOW_MAX.min(self.window + 1);
                }
            }
        }
    }

    fn deliver(&mut self) {
        while let Some(Command { sequence, result: Some(result), .. }) =
            self.queue.pop_front_if(|first| first.result.is_some())
        {
            match result.as_ref().err().map(|failure| failure.outcome) {
                None | Some(CallOutcome::Ran) => {}
                Some(outcome) => self.fail_rest(outcome == CallOutcome::Unknown),
            }
            self.set_result(sequence, result);
        }
    }

    /// Ends the commands behind a failed one. Each `may_run` only if all before it may.
    fn fail_rest(&mut self, mut may_run: bool) {
        self.has_failed = true;
        for Command { sequence, attempt, is_in_doubt, result, .. } in std::mem::take(&mut self.queue) {
            may_run &= attempt.is_some() || is_in_doubt || result.is_some();
            let error = if may_run { Error::Indeterminate } else { Error::PredecessorFailed };
            self.set_result(sequence, result.unwrap_or(Err(CallError::new(self.group, error))));
        }
    }

    fn set_result(&mut self, sequence: u64, result: CallResult) {
        if let Some(place) = self.results.get_mut(&sequence) {
            *place = Some(result);
        }
    }

    /// Sends commands in order, up to the first that would be refused. Returns whether it sent any.
    fn send(&mut self) -> bool {
        let Some(answered_below) = self.queue.front().map(|first| first.sequence) else { return false };
        let (events, mut before) = (self.events, None::<(u64, u64)>);
        for command in self.queue.iter_mut().take(self.window) {
            if command.attempt.is_some() && before.is_some_and(|(sent, _)| sent > command.sent) {
                // It has overtaken its predecessor.
                break;
            }
            if command.attempt.is_none() && command.result.is_none() {
                if before.is_some_and(|(sent, ended)| sent.max(ended) < command.sent) {
                    // Nothing has changed since it was refused.
                    break;
                }
                let call = SessionCall { session: self.session, sequence: command.sequence, answered_below };
                let request = Request::in_session(call, command.payload.clone());
                self.events += 1;
                (command.sent, command.is_decisive) = (self.events, before.is_none());
                command.attempt = Some(self.caller.call(request, self.patience));
            }
            before = Some((command.sent, command.ended));
        }
        self.events > events
    }
}

impl<C: Caller> Future for Pipelined<C> {
    type Output = Result<Answer, CallError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Pipelined { shared, sequence } = &*self;
        lock(&shared.waiters.by_sequence).insert(*sequence, context.waker().clone());
        if shared.waiters.has_news.swap(false, Ordering::AcqRel) {
            shared.drive();
        }
        lock(&shared.commands)
            .results
            .get_mut(sequence)
            .and_then(Option::take)
            .map_or(Poll::Pending, Poll::Ready)
    }
}

impl<C: Caller> Drop for Pipelined<C> {
    fn drop(&mut self) {
        lock(&self.shared.commands).results.remove(&self.sequence);
        lock(&self.shared.waiters.by_sequence).remove(&self.sequence);
    }
}

impl Waiters {
    fn wake_all(&self) {
        let wakers = std::mem::take(&mut *lock(&self.by_sequence));
        wakers.into_values().for_each(Waker::wake);
    }
}

impl Wake for Waiters {
    fn wake(self: Arc<Self>) {
        self.has_news.store(true, Ordering::Release);
        self.wake_all();
    }
}

impl<C: Caller> fmt::Debug for Pipeline<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let commands = lock(&self.shared.commands);
        f.debug_struct("Pipeline")
            .field("group", &commands.group)
            .field("queued", &commands.queue.len())
            .finish()
    }
}

impl<C: Caller> fmt::Debug for Pipelined<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pipelined").field(&(self.sequence - ORDERED_FIRST)).finish()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
