//! A service's channel for requests and answers, on a core's executor.

use std::cell::{RefCell, RefMut};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use logdrive_shard::{GroupId, Moment, Term};

use super::core_task::LocalCore;
use super::port_state::PortState;
use crate::api::{Completions, ReadPolicy, SessionCall, Special};
use crate::core::ClientState;
use crate::core::stages::Trace;
use crate::ids::GroupLocation;
use crate::mesh::{Kind, SessionKind};

/// Buffers that held less are not worth freeing.
const LARGE_ANSWERS_BYTES: usize = 64 << 10;

/// The lowest level of requests: a consumer of answers on a core. Dropping it closes the port: answers that come later are dropped.
pub struct Port {
    core: Rc<dyn LocalCore>,
    state: Rc<PortState>,
    /// Its owner takes the traces of each batch of answers, and ends them. Otherwise they end when the answers are taken.
    passes_traces: bool,
    /// With this, its requests have a context.
    client: Option<Arc<ClientState>>,
}

impl Port {
    pub(crate) fn open(core: Rc<dyn LocalCore>) -> Port {
        let id = core.add_port();
        let mut mesh = core.base().mesh.borrow_mut();
        let state = PortState::new(mesh.key(id));
        // If the core is gone, the port has no id and only ever returns `Stopped`.
        if id.is_some() {
            mesh.open(state.key, state.clone());
        }
        drop(mesh);
        Port { core, state, passes_traces: false, client: None }
    }

    /// Closing the port then cancels its requests.
    pub(crate) fn for_client(mut self, client: Arc<ClientState>) -> Port {
        self.client = Some(client);
        self
    }

    pub(crate) fn passing_traces(mut self) -> Port {
        self.passes_traces = true;
        self
    }

    pub(crate) fn traces(&self) -> RefMut<'_, Vec<Trace>> {
        self.state.traces.borrow_mut()
    }

    fn end_traces(&self) {
        while let Some(trace) = self.traces().pop() {
            self.core.base().record(trace);
        }
    }

    /// Queues a proposal for this turn without blocking. The answer carries `token`, and is `Busy` if a limit
    /// is exceeded.
    pub fn propose(&self, token: u64, group: GroupId, payload: &[u8]) {
        self.ask(token, group, Kind::Propose, payload);
    }

    /// Queues a proposal that is appended only while this node leads in `term`.
    pub fn propose_in_term(&self, token: u64, group: GroupId, term: Term, payload: &[u8]) {
        self.propose_in_session(token, group, Special::InTerm(term).into(), payload);
    }

    /// Queues a request to open a session, whose commands execute exactly once. The reply is the session id
    /// (8 bytes, little-endian) for [`crate::api::Session::new`].
    pub fn open_session(&self, token: u64, group: GroupId) {
        self.ask(token, group, Kind::Session(SessionKind::Open), &[]);
    }

    /// Queues a session command. A retry returns the reply of the first execution; see
    /// [`GroupClient::propose_in_session_by`](crate::runtime::GroupClient::propose_in_session_by).
    pub fn propose_in_session(&self, token: u64, group: GroupId, call: SessionCall, payload: &[u8]) {
        self.ask(token, group, Kind::Session(SessionKind::Command(call)), payload);
    }

    /// Queues a keep-alive for a session.
    pub fn keep_session(&self, token: u64, group: GroupId, session: u64) {
        self.ask(token, group, Kind::Session(SessionKind::KeepAlive(session)), &[]);
    }

    /// Queues a request to close a session and discard its stored replies.
    pub fn close_session(&self, token: u64, group: GroupId, session: u64) {
        self.ask(token, group, Kind::Session(SessionKind::Close(session)), &[]);
    }

    /// Queues a read. Pass the reply to a bounded one to [`ReadPolicy::split_age`].
    pub fn read(&self, token: u64, group: GroupId, policy: ReadPolicy, request: &[u8]) {
        self.ask(token, group, Kind::Read(policy), request);
    }

    pub(crate) fn ask(&self, token: u64, group: GroupId, kind: Kind, bytes: &[u8]) {
        self.ask_at(self.core.base().location(group), (token, Moment::NEVER), group, kind, bytes);
    }

    /// Like `ask`, for a caller that has a deadline and has just looked the group up.
    #[inline]
    pub(crate) fn ask_at(
        &self,
        location: Option<GroupLocation>,
        (token, deadline): (u64, Moment),
        group: GroupId,
        kind: Kind,
        bytes: &[u8],
    ) {
        let base = self.core.base();
        let context = self
            .client
            .as_ref()
            .map(|client| move || client.context(token, self.core.input_time(), deadline));
        let taken = match location {
            None => Err(base.node.registry.absence(group)),
            Some(GroupLocation { core, slot }) if core == base.id => {
                context.iter().for_each(|context| self.core.attach((self.state.id(), token), kind, context));
                self.core.request(kind.event(self.state.id(), token, slot, bytes))
            }
            Some(GroupLocation { core, slot }) => {
                base.turn.notify();
                let mut mesh = base.mesh.borrow_mut();
                let asked = mesh.ask(core, slot, self.state.key, token, kind, bytes);
                asked.map(|()| context.iter().for_each(|context| mesh.attach(core, context())))
            }
        };
        if let Err(error) = taken {
            self.state.answer(token, Err(error), &[]);
        }
    }

    /// Waits until there are answers and swaps them into `answers` (cleared first).
    pub async fn answers(&self, answers: &mut Completions) {
        // The `RefCell` only lets the closure borrow `answers` again on each poll.
        let answers = RefCell::new(answers);
        poll_fn(|context| self.poll_answers(context, &mut answers.borrow_mut())).await;
    }

    /// The polling form of [`Port::answers`], for a custom future that also waits for other events. A port
    /// supports one waiter.
    pub fn poll_answers(&self, context: &mut Context<'_>, answers: &mut Completions) -> Poll<()> {
        loop {
            if self.take(answers) {
                return Poll::Ready(());
            }
            // `Ready` here is a stale wake-up for answers that were already taken.
            if self.state.wake.poll(context).is_pending() {
                return Poll::Pending;
            }
        }
    }

    /// Clears `answers` and swaps any available answers into it. Returns false if there are none.
    pub fn take(&self, answers: &mut Completions) -> bool {
        answers.clear();
        let frees_buffers = self.state.frees_buffers.replace(false);
        if frees_buffers {
            answers.trim(0);
        }
        if self.state.ready.replace(false) {
            self.core.take_answers(self.state.id(), answers);
        }
        let mut elsewhere = self.state.elsewhere.borrow_mut();
        if !elsewhere.is_empty() {
            answers.append(&mut elsewhere);
        }
        if frees_buffers {
            answers.trim(0);
            elsewhere.trim(0);
            self.traces().shrink_to_fit();
        }
        self.client.iter().for_each(|client| client.on_taken(answers));
        if answers.bytes() > LARGE_ANSWERS_BYTES {
            self.core.base().buffer_use.note(answers.bytes());
        }
        if !self.passes_traces || answers.is_empty() {
            self.end_traces();
        }
        !answers.is_empty()
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        self.end_traces();
        self.client.iter().for_each(|client| client.close());
        let base = self.core.base();
        let was_open = base.mesh.borrow_mut().close(self.state.key);
        if was_open {
            self.core.remove_port(self.state.id());
        }
    }
}
