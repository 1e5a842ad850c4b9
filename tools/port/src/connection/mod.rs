//! One connection to the `clients` address, whatever it speaks, and the table of a core's connections.
//!
//! The table enforces the limits on their number, on the time until a login, and on clients that do not read. It closes a
//! connection by shutting its socket down, so that whoever serves it sees the end of the input, and nothing is cancelled.

mod memory;
mod stream;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_lite::future::{or, yield_now};
use logdrive::runtime::{AsyncSocket, CoreClient, TLS_FIRST_BYTE, TlsMode};
use logdrive_catalog::CatalogService;
use logdrive_shard::Moment;
use rustix::net::Shutdown;

pub(crate) use self::memory::{Charge, Memory};
use self::stream::{Raw, Stream, Tls};
use crate::counters::{Counters, sum};
use crate::limits::Limits;
use crate::net::socket;
use crate::net::spare::{Full, SPARES_MAX, Spare};
use crate::net::tls::PENDING_READ_BYTES;
use crate::observer::Observer;
use crate::product::Product;
use crate::resp::request::Arguments;
use crate::security::admission::{self, PENDING_BYTES_MAX, Transport};
use crate::security::{Attempt, DEFAULT_USER, Rights, Security, User, Verdict};

/// Reads of one connection before another task gets its turn.
const READS_PER_TURN: u32 = 4;
/// How often a login that waits for its hash checks whether its connection was closed.
const LOGIN_WATCH: Duration = Duration::from_secs(1);
/// A client that takes nothing of a reply for this long is disconnected, which frees the reply.
const STALL_MAX: Duration = Duration::from_secs(60);
/// Connections to single cores and relayed ones are taken only while less than 1/N of the places and file descriptors is in use. A relayed
/// one takes three descriptors, on two nodes.
const ROOM_PART: u32 = 4;

/// A connection that has not logged in yet, on its way to another core.
pub(crate) struct Detached {
    socket: OwnedFd,
    tls: Option<Box<Tls>>,
}

/// Whether only an administrator may propose a payload.
pub type NeedsAdmin = fn(&[u8]) -> bool;

/// What all cores' connections share.
pub(crate) struct Shared {
    pub(crate) product: Product,
    pub(crate) limits: Limits,
    pub(crate) files_reserved: u32,
    pub(crate) memory: Arc<Memory>,
    /// By core.
    pub(crate) counters: Arc<[Counters]>,
    pub(crate) security: Arc<Security>,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) catalog: CatalogService,
    pub(crate) needs_admin: Vec<NeedsAdmin>,
}

/// Why a client is not admitted. It displays as the error reply in RESP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Denied {
    #[error("NOTLS this node requires TLS")]
    NoTls,
    #[error("{}", admission::NO_AUTH)]
    NoLogin,
    /// It gave a password to a node that admits everybody. It keeps all rights.
    #[error("{}", admission::NO_ACCOUNTS)]
    NoAccounts,
    #[error("{}", admission::WRONG_PASSWORD)]
    WrongPassword,
    #[error("{}", admission::THROTTLED)]
    Throttled,
}

/// A client's connection. It closes when it is dropped.
pub(crate) struct Connection {
    table: Rc<Table>,
    /// Rises with each connection of a core.
    id: u64,
    stream: Stream,
    from: String,
    transport: Cell<Transport>,
    user: RefCell<Option<User>>,
    /// `None` while it is pending.
    rights: Cell<Option<Rights>>,
    /// The version of the policy that the rights come from.
    epoch: Cell<u64>,
    pending_bytes: Cell<usize>,
    reads: Cell<u32>,
    /// When the write in progress began.
    writing_since: Cell<Option<Moment>>,
    /// One of its admin commands is running.
    pub(crate) is_busy: Cell<bool>,
    has_input_ended: Cell<bool>,
    is_refused: Cell<bool>,
}

impl Connection {
    pub(crate) fn client(&self) -> &CoreClient {
        &self.table.client
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.table.shared
    }

    /// This core's counters.
    pub(crate) fn counters(&self) -> &Counters {
        self.table.counters()
    }

    /// When the port was opened.
    pub(crate) fn started(&self) -> Moment {
        self.table.started
    }

    /// Reads into a buffer that is not empty. Returns 0 at the end of the input, also if the node stops or no longer admits the client.
    /// One task at a time may read, and it may cancel the call. Before the login, it fails after [`PENDING_BYTES_MAX`].
    pub(crate) async fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.reads.replace((self.reads.get() + 1) % READS_PER_TURN) == READS_PER_TURN - 1 {
            yield_now().await;
        }
        let read = poll_fn(|context| {
            let is_pending = self.rights().is_none();
            let room = if is_pending { buffer.len().min(PENDING_READ_BYTES) } else { buffer.len() };
            match self.has_input_ended.get() {
                true => Ok(0).into(),
                false => self.stream.poll_read(context, &mut buffer[..room], is_pending),
            }
        });
        let read = read.await.and_then(|count| self.charge_pending(count).map(|()| count));
        if read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::QuotaExceeded) {
            self.note_refusal(admission::SENT_TOO_MUCH);
        }
        read
    }

    /// One task at a time may write, while another reads. After an error or a cancelled call, the connection is of no further use.
    pub(crate) async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            self.writing_since.set(Some(self.table.now()));
            bytes = &bytes[self.stream.write(bytes).await?..];
        }
        self.writing_since.set(None);
        Ok(())
    }

    pub(crate) fn is_plain(&self) -> bool {
        self.stream.tls.borrow().is_none()
    }

    /// Sends a prefix of `slices` on a connection without TLS, and returns its length.
    pub(crate) async fn write_plain(&self, slices: &[io::IoSlice<'_>]) -> io::Result<usize> {
        assert!(self.is_plain(), "these bytes would bypass TLS");
        self.writing_since.set(Some(self.table.now()));
        let count = poll_fn(|context| self.stream.socket.poll_send_vectored(context, slices)).await?;
        self.writing_since.set(None);
        Ok(count)
    }

    /// What it may do now; `None` before the login, and once the node no longer admits it. Call this for each request: unless the
    /// accounts have changed, it costs one atomic load.
    pub(crate) fn rights(&self) -> Option<Rights> {
        if self.epoch.get() != self.shared().security.epoch() {
            let was_served = self.rights.get().is_some() && self.transport.get() != Transport::Unknown;
            if self.review().is_none() && was_served {
                self.note_refusal(admission::REVOKED);
                self.end_input();
            }
        }
        self.rights.get()
    }

    /// The same, with what a client without rights lacks.
    pub(crate) fn admitted(&self) -> Result<Rights, Denied> {
        self.rights().ok_or_else(|| if self.lacks_tls() { Denied::NoTls } else { Denied::NoLogin })
    }

    /// Logs in with a user and a password, or as the account that needs none. It returns only after any delay that slows down guessing.
    /// A wrong password leaves the connection as it was.
    pub(crate) async fn log_in(&self, credentials: Option<(&str, &[u8])>) -> Result<Rights, Denied> {
        let (security, client) = (&self.shared().security, self.client());
        let policy = security.policy();
        if self.lacks_tls() {
            return Err(Denied::NoTls);
        }
        // Any password will do for an account that needs none. It proves nothing.
        let Some((name, password)) =
            credentials.filter(|(name, _)| *name != DEFAULT_USER || policy.requires_login())
        else {
            self.user.replace(None);
            return self.review().ok_or(Denied::NoLogin);
        };
        if policy.accounts().is_none() {
            return Err(Denied::NoAccounts);
        }
        let user = policy.user(name.to_owned());
        let from = self.from.parse().ok().map(|address: SocketAddr| address.ip());
        let attempt = Attempt { from, user: user.name.clone(), password: password.to_vec() };
        let abandoned = async {
            while !self.has_input_ended.get() {
                client.sleep(LOGIN_WATCH).await;
            }
            (Verdict::Throttled, self.table.now())
        };
        let (verdict, not_before) = or(security.log_in(self.table.now(), attempt), abandoned).await;
        if not_before > self.table.now() {
            client.sleep(not_before.since(self.table.now())).await;
        }
        match verdict {
            // The account may have been removed or replaced meanwhile.
            Verdict::Accepted if security.policy().rights_of(Some(&user)).is_some() => {
                self.user.replace(Some(user));
                self.review().ok_or(Denied::NoTls)
            }
            Verdict::Throttled => Err(Denied::Throttled),
            _ => Err(Denied::WrongPassword),
        }
    }

    /// The name of its account.
    pub(crate) fn user(&self) -> String {
        self.user.borrow().as_ref().map_or(DEFAULT_USER, |user| &user.name).to_owned()
    }

    /// Counts a request that was refused for lack of a right.
    pub(crate) fn count_denied(&self) {
        self.shared().security.counters.commands_denied.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts bytes against what it may send before it logs in.
    pub(crate) fn charge_pending(&self, bytes: usize) -> io::Result<()> {
        if self.rights.get().is_some() {
            return Ok(());
        }
        self.pending_bytes.set(self.pending_bytes.get() + bytes);
        if self.pending_bytes.get() > PENDING_BYTES_MAX {
            Err(io::ErrorKind::QuotaExceeded.into())
        } else {
            Ok(())
        }
    }

    /// Refuses a connection beyond the limit, unless its `request` in RESP is one that the admin commands send.
    pub(crate) fn check_place(&self, request: Option<Arguments<'_>>) -> Result<(), Full> {
        let is_logged_in = self.rights().is_some();
        let mut spares = self.table.spares.borrow_mut();
        let Some(spare) = spares.get_mut(&self.id) else { return Ok(()) };
        if request.is_some_and(|request| spare.admits(self.table.now(), request, is_logged_in)) {
            return Ok(());
        }
        self.counters().connections_rejected.add(1);
        Err(spare.full)
    }

    /// Waits for the first bytes, and answers them if they begin a TLS handshake. Returns those that are not part of one.
    pub(crate) async fn establish(&self) -> io::Result<Vec<u8>> {
        let mut received = vec![0; PENDING_READ_BYTES];
        let count = poll_fn(|context| self.stream.socket.poll_recv(context, &mut received)).await?;
        received.truncate(count);
        let security = &self.shared().security;
        let mode = security.policy().tls;
        if *received.first().ok_or(io::ErrorKind::UnexpectedEof)? != TLS_FIRST_BYTE {
            security.counters.plain_clients.fetch_add(1, Ordering::Relaxed);
            if mode == TlsMode::Require {
                // It stays pending, and learns the reason from the answer to its request.
                self.note_refusal(admission::LACKS_TLS);
            }
            self.set_transport(Transport::Plain);
            return Ok(received);
        }
        if mode == TlsMode::Off {
            self.note_refusal(admission::TLS_IS_OFF);
            self.write_all(b"-ERR TLS is off on this node\r\n").await?;
            return Err(io::ErrorKind::Unsupported.into());
        }
        self.set_transport(Transport::Handshaking);
        let session = security.accept(&mut Raw(&self.stream.socket), received).await;
        self.stream.start_tls(session.inspect_err(|error| self.note_refusal(&error.to_string()))?)?;
        self.set_transport(Transport::Tls);
        Ok(Vec::new())
    }

    /// Whether the node can afford further connections for this client.
    pub(crate) fn has_room(&self) -> bool {
        self.table.has_room(&self.stream.socket)
    }

    pub(crate) fn detach(self: Rc<Connection>) -> io::Result<Detached> {
        Ok(Detached { socket: self.stream.socket.as_fd().try_clone_to_owned()?, tls: self.stream.tls.take() })
    }

    fn set_transport(&self, transport: Transport) {
        self.transport.set(transport);
        self.review();
        self.table.expire_pending();
    }

    fn lacks_tls(&self) -> bool {
        self.transport.get().lacks_tls(&self.shared().security.policy())
    }

    /// Derives the rights again, after its transport, its user or the policy changed.
    fn review(&self) -> Option<Rights> {
        let security = &self.shared().security;
        self.epoch.set(security.epoch());
        let policy = security.policy();
        let rights = policy.rights_of(self.user.borrow().as_ref());
        let rights = rights.filter(|_| !self.transport.get().lacks_tls(&policy));
        self.rights.set(rights);
        let mut pending = self.table.pending.borrow_mut();
        if rights.is_some() {
            pending.remove(&self.id);
        } else if self.table.open.borrow().contains_key(&self.id) {
            pending.entry(self.id).or_insert_with(|| self.table.now());
        }
        rights
    }

    /// Counts and logs that it is refused, once.
    pub(crate) fn note_refusal(&self, reason: &str) {
        if !self.is_refused.replace(true) {
            self.shared().security.on_refused(self.table.now(), &self.from, reason);
        }
    }

    /// It still gets the replies to its requests.
    fn end_input(&self) {
        self.has_input_ended.set(true);
        // This wakes its reader. It fails only if the client has gone, which does that too.
        let _ = rustix::net::shutdown(&self.stream.socket, Shutdown::Read);
    }

    /// Frees its place, and makes all reads and writes end.
    fn close(&self) {
        self.table.forget(self.id);
        self.has_input_ended.set(true);
        let _ = rustix::net::shutdown(&self.stream.socket, Shutdown::Both);
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.table.forget(self.id);
        self.counters().connections.sub(1);
        if self.transport.get() == Transport::Plain {
            self.shared().security.counters.plain_clients.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// The connections of one core, by id.
pub(crate) struct Table {
    client: CoreClient,
    shared: Arc<Shared>,
    started: Moment,
    last_id: Cell<u64>,
    open: RefCell<BTreeMap<u64, Weak<Connection>>>,
    /// Those of them that are not admitted, and since when.
    pending: RefCell<BTreeMap<u64, Moment>>,
    /// Those of them that are beyond the limit.
    spares: RefCell<BTreeMap<u64, Spare>>,
}

impl Table {
    pub(crate) fn new(client: CoreClient, shared: Arc<Shared>) -> Rc<Table> {
        let (started, (last_id, open, pending, spares)) = (Moment(client.now_nanos()), Default::default());
        Rc::new(Table { client, shared, started, last_id, open, pending, spares })
    }

    /// Registers a new connection, unless the node is full.
    pub(crate) fn admit(self: &Rc<Table>, socket: AsyncSocket) -> Option<Rc<Connection>> {
        socket::prepare(&socket);
        let full = self.limit_met(&socket).filter(|_| !self.displace_pending());
        if let Some(full) = full.filter(|_| !self.find_spare_place(socket::is_spare_file(&socket))) {
            self.counters().connections_rejected.add(1);
            let _ = socket::send_now(&socket, format!("-{full}\r\n").as_bytes());
            return None;
        }
        self.counters().connections_accepted.add(full.is_none().into());
        Some(self.register(socket, full))
    }

    /// Takes over a connection from another core, if there is room.
    pub(crate) fn attach(self: &Rc<Table>, Detached { socket, tls }: Detached) -> Option<Rc<Connection>> {
        let socket = Some(self.client.socket(socket)).filter(|socket| self.has_room(socket))?;
        let connection = self.register(socket, None);
        self.shared.security.counters.plain_clients.fetch_add(tls.is_none().into(), Ordering::Relaxed);
        connection.set_transport(if tls.is_some() { Transport::Tls } else { Transport::Plain });
        connection.stream.tls.replace(tls);
        Some(connection)
    }

    fn has_room(&self, socket: &AsyncSocket) -> bool {
        let files = u64::from(ROOM_PART) * sum(&self.shared.counters, |core| &core.connections);
        self.open.borrow().len() <= (self.shared.limits.connections_max / ROOM_PART) as usize
            && !socket::takes_reserved_file(socket, files, self.shared.files_reserved)
    }

    fn register(self: &Rc<Table>, socket: AsyncSocket, full: Option<Full>) -> Rc<Connection> {
        let id = self.last_id.replace(self.last_id.get() + 1);
        let connection = Rc::new(Connection {
            table: self.clone(),
            id,
            from: socket::addresses(&socket).0,
            stream: Stream::new(socket),
            transport: Transport::Unknown.into(),
            user: None.into(),
            rights: None.into(),
            epoch: 0.into(),
            pending_bytes: 0.into(),
            reads: 0.into(),
            writing_since: None.into(),
            is_busy: false.into(),
            has_input_ended: false.into(),
            is_refused: false.into(),
        });
        self.open.borrow_mut().insert(id, Rc::downgrade(&connection));
        self.spares.borrow_mut().extend(full.map(|full| (id, Spare::new(self.now(), full))));
        self.counters().connections.add(1);
        connection.set_transport(Transport::Unknown);
        connection
    }

    /// Applies a new policy to connections that are silent, and closes those whose time is up.
    pub(crate) fn tick(&self) {
        let now = self.now();
        for connection in self.all() {
            connection.rights();
            let is_stalled =
                connection.writing_since.get().is_some_and(|since| now >= since.after(STALL_MAX));
            let is_overdue = self.spares.borrow_mut().get_mut(&connection.id).is_some_and(|spare| {
                if connection.is_busy.get() && !spare.is_on_trial {
                    spare.renew(now);
                }
                now >= spare.deadline
            });
            self.counters().unread.add(is_stalled.into());
            self.counters().connections_rejected.add(is_overdue.into());
            if is_stalled || is_overdue {
                connection.close();
            }
        }
        self.expire_pending();
    }

    /// Ends the input of all connections.
    pub(crate) fn end_inputs(&self) {
        self.all().iter().for_each(|connection| connection.end_input());
    }

    pub(crate) fn close_all(&self) {
        self.all().iter().for_each(|connection| connection.close());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.borrow().is_empty()
    }

    fn limit_met(&self, socket: &AsyncSocket) -> Option<Full> {
        let (others, reserved) =
            (sum(&self.shared.counters, |core| &core.connections), self.shared.files_reserved);
        if socket::takes_reserved_file(socket, others, reserved) {
            return Some(Full::Files { reserved });
        }
        let regular = self.open.borrow().len() - self.spares.borrow().len();
        (regular >= self.shared.limits.connections_max as usize).then_some(Full::Connections)
    }

    /// Closes the oldest pending connection, if there is one, so that a new one can take its place.
    fn displace_pending(&self) -> bool {
        let oldest = self.pending.borrow().keys().copied().find(|id| !self.spares.borrow().contains_key(id));
        oldest.map(|id| self.refuse(id, admission::DISPLACED)).is_some()
    }

    /// Without a descriptor to spare, a new connection can only displace one that is on trial.
    fn find_spare_place(&self, has_file: bool) -> bool {
        if has_file && self.spares.borrow().len() < SPARES_MAX {
            return true;
        }
        let on_trial =
            Vec::from_iter(self.spares.borrow().iter().filter(|it| it.1.is_on_trial).map(|it| *it.0));
        // One that has sent nothing goes before one that is logging in.
        let first = on_trial.into_iter().filter_map(|id| self.get(id));
        let Some(first) = first.min_by_key(|it| it.transport.get() != Transport::Unknown) else {
            return false;
        };
        self.counters().connections_rejected.add(1);
        first.close();
        true
    }

    fn expire_pending(&self) {
        let (policy, now) = (self.shared.security.policy(), self.now());
        let due = || {
            let pending = self.pending.borrow();
            let (id, since) = pending.first_key_value()?;
            Some((*id, admission::expiry(&policy, pending.len(), *since, now)?))
        };
        std::iter::from_fn(due)
            .take(admission::EXPIRIES_PER_TICK)
            .for_each(|(id, reason)| self.refuse(id, reason));
    }

    fn refuse(&self, id: u64, reason: &str) {
        if let Some(connection) = self.get(id) {
            connection.note_refusal(reason);
            connection.close();
        }
    }

    fn forget(&self, id: u64) {
        self.open.borrow_mut().remove(&id);
        self.pending.borrow_mut().remove(&id);
        self.spares.borrow_mut().remove(&id);
    }

    fn get(&self, id: u64) -> Option<Rc<Connection>> {
        self.open.borrow().get(&id)?.upgrade()
    }

    fn all(&self) -> Vec<Rc<Connection>> {
        self.open.borrow().values().filter_map(Weak::upgrade).collect()
    }

    fn counters(&self) -> &Counters {
        &self.shared.counters[usize::from(self.client.core().0)]
    }

    fn now(&self) -> Moment {
        Moment(self.client.now_nanos())
    }
}
