//! The sockets and tasks of one core's frontend.
//!
//! Each connection has a task that reads. One task per core collects engine completions and writes the replies directly, without
//! waking the connection tasks. A connection's own task writes only after its socket buffer was full.

mod deliveries;
mod port_backend;
mod ticks;
mod tls;
mod waiters;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::net::TcpListener;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use logdrive::api::{Completions, ReadPolicy};
use logdrive::runtime::{AsyncSocket, CoreClient, Port, TLS_FIRST_BYTE};
use logdrive_port::admin;
use logdrive_port::admin::status::NodeStatus;
use logdrive_port::limits::TICK;
use logdrive_port::net::listen::{ACCEPT_PAUSE, ACCEPTS_PER_POLL};
use logdrive_port::net::socket;
use logdrive_port::net::socket::Presence;
use logdrive_port::net::spare::Full;
use logdrive_port::net::tls::{Encryption, PENDING_READ_BYTES};
use logdrive_port::security::admission::Transport;
use logdrive_port::security::{Security, Verdict};
use logdrive_shard::{Moment, NodeId};

pub(crate) use self::port_backend::PortBackend;
use crate::budget::SMALL_BYTES;
use crate::frontend::Frontend;

/// Bytes read at once.
const READ_BYTES: usize = 64 * 1024;
/// Reads of one connection before another task gets its turn.
const READS_PER_POLL: usize = 4;
/// During shutdown, a connection that is idle for this long is closed: its client has presumably moved to the new leaders.
const QUIET: Duration = Duration::from_millis(100);
/// During shutdown, connections get this long to go quiet, and the same again to finish their requests.
const DRAIN: Duration = Duration::from_secs(1);
/// How often a login that waits for its hash checks whether its connection was closed.
const LOGIN_WATCH: Duration = Duration::from_secs(1);

struct Socket {
    stream: AsyncSocket,
    tls: Option<Box<Encryption>>,
    /// Nothing was read yet, so it may turn out to be TLS.
    is_new: bool,
    /// The connection's task.
    waker: Option<Waker>,
    /// The socket's buffer was full: the task writes the rest.
    is_full: bool,
    /// The task waits for input.
    is_reading: bool,
    /// The task waits for a hang-up instead, because the connection has a blocking command.
    is_watching: bool,
    /// When the last input came.
    heard_at: Moment,
}

impl Socket {
    /// Sends a prefix of `output` and returns its length.
    fn poll_send(
        &mut self,
        output: &[u8],
        mut send: impl FnMut(&AsyncSocket, &[u8]) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        match &mut self.tls {
            None => send(&self.stream, output),
            Some(tls) => tls.poll_send(output, |records| send(&self.stream, records)),
        }
    }

    fn poll_receive(&mut self, context: &mut Context<'_>, input: &mut [u8]) -> Poll<io::Result<usize>> {
        match &self.tls {
            Some(tls) if tls.is_closed() => Poll::Ready(Ok(0)),
            _ => self.stream.poll_recv(context, input),
        }
    }

    /// If not, a hang-up wakes the task.
    fn has_hung_up(&self, context: &Context<'_>) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_closed()) || self.stream.poll_hang_up(context).is_ready()
    }
}

/// What a connection's task does after polling it.
enum Next {
    Close,
    /// A TLS handshake, which began with these bytes.
    Handshake(Vec<u8>),
}

/// When connections are closed during shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stopping {
    /// The node is not stopping.
    No,
    /// After a period without requests. Closing during a request would leave its outcome unknown to the client.
    WhenQuiet,
    /// As soon as all their requests are answered.
    WhenIdle,
}

struct ServerState {
    frontend: Frontend<PortBackend>,
    /// By the connection's key.
    sockets: Vec<Option<Socket>>,
    touched: Vec<u32>,
    /// The read buffer, shared by all connections.
    input: Box<[u8]>,
    /// Its plaintext, if that connection has TLS.
    decrypted: Vec<u8>,
    stopping: Stopping,
    finished: bool,
    /// The version of the node list that clients currently see.
    nodes_epoch: u64,
    /// The accept tasks for the client address and the replica address.
    accept_wakers: [Option<Waker>; 2],
    answers_waker: Option<Waker>,
    deliveries_waker: Option<Waker>,
    /// The tick task, while it rests.
    tick_waker: Option<Waker>,
    /// The task for blocking commands while it sleeps, and when it wakes by itself.
    waiters_waker: Option<Waker>,
    waiters_alarm: Moment,
}

/// Drives one core's [`Frontend`] with sockets and timers.
pub(crate) struct Server {
    client: CoreClient,
    cluster: u64,
    replicas: Arc<[(NodeId, String)]>,
    started: Moment,
    ticked_at: Cell<Moment>,
    security: Arc<Security>,
    state: RefCell<ServerState>,
}

impl Server {
    /// Serves clients until the engine stops. A second listener is for the replica address.
    pub(crate) async fn serve(
        (client, cluster, replicas): (CoreClient, u64, Arc<[(NodeId, String)]>),
        port: Rc<Port>,
        frontend: Frontend<PortBackend>,
        listeners: Vec<TcpListener>,
    ) {
        let server = Rc::new(Server {
            started: Moment(client.now_nanos()),
            ticked_at: Cell::new(Moment(0)),
            client,
            cluster,
            replicas,
            security: frontend.context.shared.security.clone(),
            state: RefCell::new(ServerState {
                frontend,
                sockets: Vec::new(),
                touched: Vec::new(),
                input: vec![0; READ_BYTES].into_boxed_slice(),
                decrypted: Vec::new(),
                stopping: Stopping::No,
                finished: false,
                // This makes the first tick pick up any nodes added before it.
                nodes_epoch: 0,
                accept_wakers: [None, None],
                answers_waker: None,
                deliveries_waker: None,
                tick_waker: None,
                waiters_waker: None,
                waiters_alarm: Moment::NEVER,
            }),
        });
        server.client.spawn(server.clone().take_answers(port));
        server.client.spawn(server.clone().deliver_messages());
        for (listener, to_replica) in listeners.into_iter().zip([false, true]) {
            server.client.spawn(server.clone().accept(server.client.socket(listener), to_replica));
        }
        server.client.spawn(server.clone().tick_until_stopped());
        server.client.spawn(server.clone().serve_waiters());
        server.client.stopping().await;
        server.drain().await;
    }

    fn now(&self) -> Moment {
        Moment(self.client.now_nanos())
    }

    /// Stops accepting, and closes each connection once its requests are answered. Leadership has already moved, so most clients
    /// just get redirects.
    async fn drain(self: &Rc<Self>) {
        self.state.borrow_mut().frontend.stop_waiters();
        for stopping in [Stopping::WhenQuiet, Stopping::WhenIdle] {
            self.state.borrow_mut().stopping = stopping;
            if stopping == Stopping::WhenIdle {
                self.state.borrow_mut().frontend.hang_up_all();
            }
            let end = self.now().after(DRAIN);
            while self.state.borrow().frontend.connections() > 0 && self.now() < end {
                self.state.borrow_mut().wake_all();
                self.client.sleep(TICK).await;
                self.tick();
            }
        }
        let mut state = self.state.borrow_mut();
        state.finished = true;
        state.wake_all();
    }

    /// The task that collects engine completions.
    async fn take_answers(self: Rc<Self>, port: Rc<Port>) {
        let mut answers = Completions::default();
        loop {
            let more = poll_fn(|context| {
                let mut state = self.state.borrow_mut();
                if state.finished {
                    return Poll::Ready(false);
                }
                set_waker(&mut state.answers_waker, context);
                port.poll_answers(context, &mut answers).map(|()| true)
            });
            if !more.await {
                return;
            }
            let now = self.tick_if_due();
            let mut state = self.state.borrow_mut();
            state.frontend.on_answers(now, &answers);
            answers.clear();
            state.flush(now);
            self.spawn_requested_tasks(&mut state);
        }
    }

    /// The accept task. `to_replica` is true for the replica address.
    async fn accept(self: Rc<Self>, listener: AsyncSocket, to_replica: bool) {
        let stopped = || {
            poll_fn(|context| {
                let mut state = self.state.borrow_mut();
                set_waker(&mut state.accept_wakers[usize::from(to_replica)], context);
                if state.stopping == Stopping::No { Poll::Pending } else { Poll::Ready(None) }
            })
        };
        for round in 1_u64.. {
            if round.is_multiple_of(ACCEPTS_PER_POLL) {
                futures_lite::future::yield_now().await;
            }
            let accepted = poll_fn(|context| listener.poll_accept(context).map(Some));
            match futures_lite::future::or(stopped(), accepted).await {
                None => return,
                Some(Ok(stream)) => self.open(stream, to_replica),
                Some(Err(error)) => {
                    self.security.on_accept_failed(self.now(), &error);
                    self.client.sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn open(self: &Rc<Self>, stream: AsyncSocket, to_replica: bool) {
        self.tick_if_due();
        socket::prepare(&stream);
        let mut state = self.state.borrow_mut();
        let reserved = state.frontend.context.resources.files_reserved;
        let others = state.frontend.context.shared.sum(|core| &core.connections);
        let (heard_at, frontend) = (self.now(), &mut state.frontend);
        let (key, full) =
            if socket::takes_reserved_file(&stream, others, reserved) && !frontend.make_room(heard_at) {
                (None, Full::Files { reserved })
            } else {
                (frontend.open(heard_at), Full::Connections)
            };
        let Some(key) = key.or_else(|| frontend.open_spare(heard_at, full, socket::is_spare_file(&stream)))
        else {
            let _ = socket::send_now(&stream, format!("-{full}\r\n").as_bytes());
            return state.flush(heard_at);
        };
        if to_replica {
            state.frontend.read_from_replica(key);
        }
        let place = key as usize;
        if state.sockets.len() <= place {
            state.sockets.resize_with(place + 1, || None);
        }
        let (from, to) = socket::addresses(&stream);
        state.frontend.set_addresses(key, from, to);
        state.sockets[place] = Some(Socket {
            stream,
            tls: None,
            is_new: true,
            waker: None,
            is_full: false,
            is_reading: false,
            is_watching: false,
            heard_at,
        });
        self.client.spawn(self.clone().serve_connection(key));
        // An older pending connection may have had to make room.
        state.flush(heard_at);
    }

    /// The task of one connection.
    async fn serve_connection(self: Rc<Self>, key: u32) {
        let serve = || {
            poll_fn(|context| {
                self.tick_if_due();
                let mut state = self.state.borrow_mut();
                let result = state.poll_connection(context, key, || self.now());
                self.spawn_requested_tasks(&mut state);
                result
            })
        };
        // Boxed, so that the task of a plain connection stays small.
        if let Next::Handshake(received) = serve().await
            && Box::pin(self.handshake(key, received)).await
        {
            serve().await;
        }
        let mut state = self.state.borrow_mut();
        state.frontend.close(key);
        if let Some(Socket { stream, tls: Some(mut tls), .. }) = state.sockets[key as usize].take() {
            tls.close(&stream);
        }
    }

    /// Checks the passwords that clients have sent.
    fn check_logins(self: &Rc<Self>, state: &mut ServerState) {
        for (key, seq, attempt) in state.frontend.take_logins_wanted() {
            let server = self.clone();
            self.client.spawn(async move {
                let abandoned = async {
                    while !server.state.borrow().frontend.is_finished(key) {
                        server.client.sleep(LOGIN_WATCH).await;
                    }
                    (Verdict::Throttled, server.now())
                };
                let (verdict, not_before) =
                    futures_lite::future::or(server.security.log_in(server.now(), attempt), abandoned).await;
                let delay = not_before.since(server.now());
                if !delay.is_zero() {
                    server.client.sleep(delay).await;
                }
                let (now, mut state) = (server.now(), server.state.borrow_mut());
                state.frontend.on_login(now, key, seq, verdict);
                state.flush(now);
                server.spawn_requested_tasks(&mut state);
            });
        }
    }

    /// Sends queries to the leaders of their groups, wherever those are.
    fn forward_queries(self: &Rc<Self>, state: &mut ServerState) {
        for (token, group, query) in std::mem::take(&mut state.frontend.context.forwards_wanted) {
            #[allow(clippy::disallowed_methods, reason = "the engine's client takes a real deadline")]
            let deadline = Instant::now() + state.frontend.context.limits.park();
            let (server, read) =
                (self.clone(), self.client.client(group).read_by(ReadPolicy::Linearizable, query, deadline));
            self.client.spawn(async move {
                let answer = read.await;
                let reply = answer.as_ref().map_or(&[][..], |answer| &answer.reply);
                let result = answer.as_ref().map(|answer| answer.index).map_err(|error| *error);
                let (now, mut state) = (server.tick_if_due(), server.state.borrow_mut());
                state.frontend.on_answer(now, token, result, reply);
                state.flush(now);
                server.spawn_requested_tasks(&mut state);
            });
        }
    }

    /// Spawns tasks for the queued logins, forwarded queries, admin requests and status requests.
    fn spawn_requested_tasks(self: &Rc<Self>, state: &mut ServerState) {
        self.check_logins(state);
        self.forward_queries(state);
        for (key, seq, request) in state.frontend.take_admin_wanted() {
            let (server, shared) = (self.clone(), state.frontend.context.shared.clone());
            self.client.spawn(async move {
                let (observer, catalog) = (shared.observer.as_deref(), shared.catalog.as_ref());
                let answer = admin::perform(&server.client, observer, catalog, request).await;
                let mut state = server.state.borrow_mut();
                state.frontend.on_admin(key, seq, &answer);
                state.flush(server.now());
                server.spawn_requested_tasks(&mut state);
            });
        }
        let wanted = state.frontend.take_status_wanted();
        if wanted.is_empty() {
            return;
        }
        let server = self.clone();
        self.client.spawn(async move {
            let status = NodeStatus::measure(&server.client, server.started).await;
            let mut state = server.state.borrow_mut();
            for (key, seq) in wanted {
                state.frontend.on_status(key, seq, &status);
            }
            state.flush(server.now());
            server.spawn_requested_tasks(&mut state);
        });
    }
}

impl ServerState {
    fn follow_catalog(&mut self) {
        let context = &mut self.frontend.context;
        if context.shared.catalog.as_ref().is_some_and(|catalog| context.backend.follow(catalog)) {
            self.frontend.follow_splits();
        }
    }

    /// Reads from a connection, and writes to it if its socket was full. Ready when the connection ends or starts TLS.
    fn poll_connection(
        &mut self,
        context: &mut Context<'_>,
        key: u32,
        now: impl Fn() -> Moment,
    ) -> Poll<Next> {
        for _ in 0..READS_PER_POLL {
            if self.finished || self.frontend.is_finished(key) || self.may_end(key, &now) {
                return Poll::Ready(Next::Close);
            }
            let Some(socket) = self.sockets[key as usize].as_mut() else { return Poll::Ready(Next::Close) };
            if socket.is_full {
                match socket
                    .poll_send(self.frontend.output(key), |stream, bytes| stream.poll_send(context, bytes))
                {
                    Poll::Ready(Ok(sent)) => {
                        self.frontend.on_sent(now(), key, sent);
                        socket.is_full = !self.frontend.output(key).is_empty();
                        continue;
                    }
                    Poll::Ready(Err(_)) => return Poll::Ready(Next::Close),
                    Poll::Pending => {}
                }
            }
            socket.is_reading = self.frontend.wants_input(key);
            socket.is_watching = self.frontend.awaits_hang_up(key);
            if socket.is_watching && socket.has_hung_up(context) {
                self.frontend.on_end_of_input(key);
                self.flush(now());
                continue;
            }
            if socket.is_reading {
                let room = if socket.tls.is_some() && self.frontend.is_pending(key) {
                    PENDING_READ_BYTES
                } else if self.frontend.context.is_short() {
                    SMALL_BYTES
                } else {
                    READ_BYTES
                };
                match socket.poll_receive(context, &mut self.input[..room]) {
                    Poll::Ready(Ok(0)) => self.frontend.on_end_of_input(key),
                    Poll::Ready(Ok(bytes)) => {
                        if let Some(next) = self.on_read(now(), key, bytes) {
                            return Poll::Ready(next);
                        }
                    }
                    Poll::Ready(Err(_)) => return Poll::Ready(Next::Close),
                    Poll::Pending => {
                        set_waker(&mut socket.waker, context);
                        return Poll::Pending;
                    }
                }
                self.flush(now());
                continue;
            }
            set_waker(&mut socket.waker, context);
            return Poll::Pending;
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Handles the first `count` bytes of the input buffer. Returns `None` if the connection simply continues.
    fn on_read(&mut self, now: Moment, key: u32, count: usize) -> Option<Next> {
        // A client may have been sent here for a group that was split off since the last tick.
        self.follow_catalog();
        let (socket, input) = (self.sockets[key as usize].as_mut()?, &self.input[..count]);
        socket.heard_at = now;
        if socket.tls.is_some() {
            return (!self.on_records(now, key, count)).then_some(Next::Close);
        }
        if std::mem::take(&mut socket.is_new) {
            if input[0] == TLS_FIRST_BYTE {
                return self
                    .frontend
                    .on_transport(now, key, Transport::Handshaking)
                    .then(|| Next::Handshake(input.to_vec()));
            }
            self.frontend.on_transport(now, key, Transport::Plain);
        }
        self.frontend.on_input(now, key, input);
        None
    }

    /// Flushes all touched connections.
    fn flush(&mut self, now: Moment) {
        let sockets = &self.sockets;
        self.frontend.serve_line(now, |key| presence(sockets, key));
        let mut touched = std::mem::take(&mut self.touched);
        self.frontend.take_touched(&mut touched);
        for &key in &touched {
            self.flush_connection(now, key);
        }
        self.touched = touched;
        self.maybe_wake_waiters();
        if let Some(waker) = self.tick_waker.take_if(|_| self.frontend.needs_ticks()) {
            waker.wake();
        }
    }

    fn flush_connection(&mut self, now: Moment, key: u32) {
        let Some(socket) = self.sockets.get_mut(key as usize).and_then(Option::as_mut) else { return };
        self.frontend.resume(now, key, || socket::presence(&socket.stream));
        let mut is_broken = false;
        socket.is_full = false;
        while !socket.is_full && !self.frontend.output(key).is_empty() {
            match socket.poll_send(self.frontend.output(key), socket::send_now) {
                Poll::Ready(Ok(sent)) => self.frontend.on_sent(now, key, sent),
                Poll::Pending => socket.is_full = true,
                Poll::Ready(Err(_)) => {
                    is_broken = true;
                    break;
                }
            }
        }
        if is_broken {
            // The connection's task will read the error or EOF and exit.
            self.frontend.on_end_of_input(key);
            socket.is_full = true;
        }
        let resumes = !socket.is_reading
            && (self.frontend.wants_input(key) || !socket.is_watching && self.frontend.awaits_hang_up(key));
        if (socket.is_full || resumes || self.frontend.is_finished(key))
            && let Some(waker) = socket.waker.take()
        {
            waker.wake();
        }
    }

    /// Whether the node is stopping and this connection can close without interrupting a request.
    fn may_end(&self, key: u32, now: impl Fn() -> Moment) -> bool {
        if self.stopping == Stopping::No {
            return false;
        }
        let Some(socket) = self.sockets[key as usize].as_ref() else { return true };
        let is_time = self.stopping == Stopping::WhenIdle || now() >= socket.heard_at.after(QUIET);
        is_time && self.frontend.is_idle(key) && !socket::has_input(&socket.stream)
    }

    fn wake_all(&mut self) {
        let sockets = self.sockets.iter_mut().flatten().filter_map(|socket| socket.waker.take());
        let accepting = self.accept_wakers.iter_mut().filter_map(Option::take);
        sockets
            .chain(accepting)
            .chain(self.answers_waker.take())
            .chain(self.waiters_waker.take())
            .chain(self.deliveries_waker.take())
            .for_each(Waker::wake);
    }
}

fn presence(sockets: &[Option<Socket>], key: u32) -> Presence {
    sockets[key as usize].as_ref().map_or(Presence::Gone, |socket| socket::presence(&socket.stream))
}

fn set_waker(place: &mut Option<Waker>, context: &Context<'_>) {
    match place {
        Some(waker) => waker.clone_from(context.waker()),
        None => *place = Some(context.waker().clone()),
    }
}
