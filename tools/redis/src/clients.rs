//! The connected clients of a node, as any core sees them.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use logdrive_port::resp::request::is;
use logdrive_port::security::DEFAULT_USER;
use logdrive_shard::Moment;

use crate::table;

/// A connected client. Its core writes here without a lock.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) id: u64,
    connected_at: Moment,
    /// The remote and the local address.
    addresses: Mutex<(String, String)>,
    name: Mutex<String>,
    user: Mutex<String>,
    /// When it last sent something, in nanoseconds.
    seen_at: AtomicU64,
    /// The number of its last command, plus one.
    command: AtomicU32,
    is_killed: AtomicBool,
    /// Its place in the waiting room while it is blocked, and otherwise 0.
    ticket: AtomicU64,
    /// The number of its channels, shard channels and patterns.
    subscriptions: [AtomicU32; 3],
}

/// All clients of a node.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    connected: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// Incremented when clients are marked for disconnection.
    kills: AtomicU64,
}

/// Reads a client type: `pubsub` or `normal`.
pub(crate) fn is_pubsub_type(name: &[u8]) -> Option<bool> {
    (is(name, "pubsub") || is(name, "normal")).then(|| is(name, "pubsub"))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No code panics while holding this lock.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Clients {
    pub(crate) fn connect(&self, id: u64, now: Moment) -> Arc<Client> {
        let client = Arc::new(Client {
            id,
            connected_at: now,
            addresses: Mutex::default(),
            name: Mutex::default(),
            user: Mutex::new(DEFAULT_USER.to_owned()),
            seen_at: AtomicU64::new(now.0),
            command: AtomicU32::new(0),
            is_killed: AtomicBool::new(false),
            ticket: AtomicU64::new(0),
            subscriptions: Default::default(),
        });
        lock(&self.connected).insert(id, client.clone());
        client
    }

    pub(crate) fn disconnect(&self, id: u64) {
        lock(&self.connected).remove(&id);
    }

    pub(crate) fn kills(&self) -> u64 {
        self.kills.load(Ordering::Acquire)
    }

    /// Tells the cores to look for clients that were killed.
    pub(crate) fn announce_kills(&self) {
        self.kills.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn find(&self, id: u64) -> Option<Arc<Client>> {
        lock(&self.connected).get(&id).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Client>> {
        lock(&self.connected).values().cloned().collect()
    }
}

impl Client {
    pub(crate) fn set_addresses(&self, from: String, to: String) {
        *lock(&self.addresses) = (from, to);
    }

    /// The remote and the local address.
    pub(crate) fn addresses(&self) -> (String, String) {
        lock(&self.addresses).clone()
    }

    pub(crate) fn is_user(&self, user: &str) -> bool {
        *lock(&self.user) == user
    }

    /// The remote address.
    pub(crate) fn address(&self) -> String {
        lock(&self.addresses).0.clone()
    }

    pub(crate) fn name(&self) -> String {
        lock(&self.name).clone()
    }

    pub(crate) fn set_name(&self, name: &[u8]) {
        *lock(&self.name) = String::from_utf8_lossy(name).into_owned();
    }

    pub(crate) fn set_user(&self, user: &str) {
        user.clone_into(&mut lock(&self.user));
    }

    pub(crate) fn on_input(&self, now: Moment) {
        self.seen_at.store(now.0, Ordering::Relaxed);
    }

    pub(crate) fn on_command(&self, number: usize) {
        self.command.store(number as u32 + 1, Ordering::Relaxed);
    }

    pub(crate) fn set_subscriptions(&self, counts: [u32; 3]) {
        self.subscriptions
            .iter()
            .zip(counts)
            .for_each(|(shown, count)| shown.store(count, Ordering::Relaxed));
    }

    pub(crate) fn is_subscribed(&self) -> bool {
        self.subscriptions.iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }

    /// Marks it for disconnection. [`Clients::announce_kills`] must follow.
    pub(crate) fn kill(&self) {
        self.is_killed.store(true, Ordering::Release);
    }

    pub(crate) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Acquire)
    }

    pub(crate) fn set_ticket(&self, ticket: u64) {
        self.ticket.store(ticket, Ordering::Relaxed);
    }

    pub(crate) fn ticket(&self) -> u64 {
        self.ticket.load(Ordering::Relaxed)
    }

    /// A line of CLIENT LIST.
    pub(crate) fn write(&self, now: Moment, out: &mut String) {
        let (from, to) = lock(&self.addresses).clone();
        let name = lock(&self.name).clone();
        let (age, idle) =
            (now.since(self.connected_at), now.since(Moment(self.seen_at.load(Ordering::Relaxed))));
        let command =
            (self.command.load(Ordering::Relaxed) as usize).checked_sub(1).and_then(|n| table::ALL.get(n));
        let command = command.map_or("NULL", |command| command.name);
        let [channels, shards, patterns] = self.subscriptions.each_ref().map(|it| it.load(Ordering::Relaxed));
        let flags = match (self.is_subscribed(), self.ticket() != 0) {
            (false, false) => "N",
            (false, true) => "b",
            (true, false) => "P",
            (true, true) => "Pb",
        };
        // Writing to a string does not fail.
        let _ = writeln!(
            out,
            "id={} addr={from} laddr={to} name={name} age={} idle={} flags={flags} db=0 sub={channels} psub={patterns} ssub={shards} cmd={command} user={}",
            self.id,
            age.as_secs(),
            idle.as_secs(),
            lock(&self.user)
        );
    }
}
