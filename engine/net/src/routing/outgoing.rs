//! A core's or a client's connection for forwarding requests to one node. It is dialled on demand and closed when idle.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::FutureExt;
use logdrive_shard::Moment;

use super::call::{Outcome, Running};
use super::channel::{Ended, Outbox, PULSE_INTERVAL, QUEUE_FULL, read_from};
use super::dial::{DIAL_PATIENCE, Dialler};
use super::pending::Pending;
use super::route::LEVEL_WITH_FORWARDING;
use crate::api::Error;
use crate::connection::Connection;
use crate::executor::notify::Gate;
use crate::executor::{clock, sleep};
use crate::handshake::{HandshakeFailed, within};
use crate::wire::requests::{Message, VERSION_WITH_CANCELS, VERSION_WITH_REQUESTS};

/// An unused connection closes after this time.
pub const IDLE_MAX: Duration = Duration::from_secs(30);
/// After this much silence no request is sent, because its outcome would probably stay unknown.
const SUSPECT_AFTER: Duration = Duration::from_millis(300);
/// The shortest silence that ends a connection. A longer election timeout replaces it.
const SILENCE_MIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Dialling,
    /// The last pulse, which says that the peer's clock had passed `theirs` when this node's showed `ours`.
    Up {
        theirs: Moment,
        ours: Moment,
    },
    Down(Error),
}

pub(super) struct Outgoing {
    dialler: Box<dyn Dialler>,
    state: Cell<State>,
    state_changed: Gate,
    /// New calls dial a new connection.
    is_retired: Cell<bool>,
    /// Failed dials in a row. Each moves on to the next address of the peer's name.
    failures: Cell<usize>,
    dialled_at: Moment,
    used_at: Cell<Moment>,
    silence: Cell<Duration>,
    /// The frame version that both ends speak.
    version: Cell<u16>,
    outbox: Outbox,
    pending: Pending,
}

impl Outgoing {
    pub(super) fn new(dialler: Box<dyn Dialler>, failures: usize) -> Outgoing {
        let now = clock::now();
        Outgoing {
            dialler,
            state: Cell::new(State::Dialling),
            state_changed: Gate::default(),
            is_retired: Cell::new(false),
            failures: Cell::new(failures),
            dialled_at: now,
            used_at: Cell::new(now),
            silence: Cell::default(),
            version: Cell::new(0),
            outbox: Outbox::default(),
            pending: Pending::new(),
        }
    }

    pub(super) fn is_retired(&self) -> bool {
        self.is_retired.get()
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.state.get(), State::Up { .. })
            && self.silence.get() < SUSPECT_AFTER
            && !self.is_retired()
    }

    pub(super) fn failures(&self) -> usize {
        self.failures.get()
    }

    /// Whether a call should wait for the dial.
    pub(super) fn is_worth_awaiting(&self) -> bool {
        self.state.get() == State::Dialling && clock::now() < self.dialled_at.after(DIAL_PATIENCE)
    }

    /// Waits briefly for a dial in progress.
    pub(super) async fn dialled(&self) {
        let patience = self.dialled_at.after(DIAL_PATIENCE).since(clock::now());
        self.state_changed.wait_while(|| self.state.get() == State::Dialling).or(sleep(patience)).await;
    }

    /// A deadline on the peer's clock. Fails unless a request can be sent now.
    pub(super) fn expiry(&self, deadline: Moment) -> Result<Moment, Error> {
        match self.state.get() {
            State::Down(error) => Err(error),
            State::Dialling => Err(Error::Unavailable),
            State::Up { .. } if self.silence.get() >= SUSPECT_AFTER => Err(Error::Unavailable),
            State::Up { .. } if self.outbox.is_full() => Err(QUEUE_FULL),
            State::Up { theirs, ours } => {
                self.used_at.set(ours);
                Ok(theirs.after(deadline.since(ours)))
            }
        }
    }

    /// Makes one attempt, right after [`Outgoing::expiry`]. The peer drops the request unless it can begin it before `expires`.
    pub(super) fn forward(&self, call: Box<Running>, expires: Moment) {
        self.pending.ask(call, |id, Running { route, payload, .. }| {
            let request = Message::Request { id, expires, group: route.group, action: route.action.clone() };
            self.outbox.push(&request, payload);
        });
    }

    /// Dials, and runs the connection until it ends. `on_outcome` gets each call back, unless its deadline passes.
    /// `deliver` follows the answers of each read.
    pub(super) async fn run(
        self: Rc<Outgoing>,
        on_outcome: impl Fn(Box<Running>, Outcome<'_>),
        deliver: impl Fn(),
    ) {
        let (runtime, peer) = (self.dialler.settings(), self.dialler.node().0);
        let dial = self.dialler.dial(self.failures.get());
        let (error, pause) = match within(runtime.handshake_timeout, dial).await {
            Ok((connection, version @ VERSION_WITH_REQUESTS..)) => {
                self.version.set(version);
                self.failures.set(0);
                let Err(error) = read_from(
                    &connection,
                    |_| {
                        deliver();
                        Ok(())
                    },
                    async |message, reply| self.take(message, reply, &on_outcome),
                )
                .or(self.outbox.write_to(&connection, drop))
                .or(self.watch(&connection))
                .or(self.pending.expire(|id| self.cancel(id)))
                .await;
                deliver();
                connection.shut();
                tracing::debug!(peer, %error, "a connection for forwarded requests ended");
                (Error::Unavailable, runtime.dial_backoff_min)
            }
            Ok(_) => (Error::NeedsLevel { level: LEVEL_WITH_FORWARDING }, runtime.dial_backoff_max),
            Err(error) => {
                self.failures.update(|failures| failures + 1);
                if self.failures.get() == 1 {
                    tracing::info!(peer, %error, "cannot forward requests to a peer");
                }
                // Each try of a refused login costs the node a password's hash.
                let is_refused = matches!(&error, HandshakeFailed::Io(error) if error.kind() == io::ErrorKind::InvalidData);
                (
                    Error::Unavailable,
                    if is_refused { runtime.dial_backoff_max } else { runtime.dial_backoff_min },
                )
            }
        };
        self.set_state(State::Down(error));
        self.outbox.clear();
        // Silence is more likely a cut than a death.
        let (is_closed, now) = (self.silence.get() < self.silence_max(), clock::now());
        self.pending
            .take_all()
            .filter_map(|call| if is_closed { call.on_node_lost(now) } else { Some(call) })
            .for_each(|call| on_outcome(call, Err(Error::Indeterminate)));
        sleep(pause).await;
        self.is_retired.set(true);
    }

    fn cancel(&self, id: u64) {
        if self.version.get() >= VERSION_WITH_CANCELS {
            self.outbox.push(&Message::Failure { id, error: Error::Stopped }, &[]);
        }
    }

    fn silence_max(&self) -> Duration {
        self.dialler.election_timeout().max(SILENCE_MIN)
    }

    fn take(
        &self,
        message: Message,
        reply: &[u8],
        on_outcome: impl Fn(Box<Running>, Outcome<'_>),
    ) -> Result<(), HandshakeFailed> {
        let answer = |id, outcome| self.pending.take(id).map_or((), |call| on_outcome(call, outcome));
        match message {
            Message::Answer { id, index } => answer(id, Ok((index, reply))),
            Message::Failure { id, error } => answer(id, Err(error)),
            Message::Pulse { now } => {
                self.set_state(State::Up { theirs: now, ours: clock::now() });
                reply.as_chunks().0.iter().for_each(|id| self.pending.on_long_run(u64::from_le_bytes(*id)));
            }
            other => self.dialler.on_message(&other, reply)?,
        }
        Ok(())
    }

    /// Ends a connection that is silent or no longer needed. A pause of this process counts as only one interval of silence.
    async fn watch(&self, connection: &Connection) -> Ended {
        while self.silence.get() < self.silence_max() {
            let before = connection.received_bytes();
            sleep(PULSE_INTERVAL).await;
            let is_silent = connection.received_bytes() == before;
            self.silence.update(|silence| if is_silent { silence + PULSE_INTERVAL } else { Duration::ZERO });
            let is_idle = self.pending.is_empty() && clock::now().since(self.used_at.get()) >= IDLE_MAX;
            if is_idle || self.dialler.is_outdated(connection) {
                self.is_retired.set(true);
            }
            if self.is_retired() && self.pending.is_empty() {
                return Err(io::Error::other("no longer needed").into());
            }
        }
        Err(io::Error::from(io::ErrorKind::TimedOut).into())
    }

    fn set_state(&self, state: State) {
        self.state.set(state);
        self.state_changed.open();
    }
}
