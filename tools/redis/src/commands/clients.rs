//! CLIENT LIST, INFO and KILL. Each connection belongs to one core, but these commands cover the whole node.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use logdrive_shard::Moment;

use crate::backend::Backend;
use crate::table;
use crate::commands::{SYNTAX, is};
use crate::connection::{Closing, Connection};
use crate::context::CoreContext;
use crate::resp::request::{Arguments, decimal};
use crate::security::DEFAULT_USER;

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
}

/// All clients of a node.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    connected: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// Incremented when clients are marked for disconnection.
    kills: AtomicU64,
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

    fn all(&self) -> Vec<Arc<Client>> {
        lock(&self.connected).values().cloned().collect()
    }
}

impl Client {
    pub(crate) fn set_addresses(&self, from: String, to: String) {
        *lock(&self.addresses) = (from, to);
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

    pub(crate) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Acquire)
    }

    /// A line of CLIENT LIST.
    fn write(&self, now: Moment, out: &mut String) {
        let (from, to) = lock(&self.addresses).clone();
        let name = lock(&self.name).clone();
        let (age, idle) =
            (now.since(self.connected_at), now.since(Moment(self.seen_at.load(Ordering::Relaxed))));
        let command =
            (self.command.load(Ordering::Relaxed) as usize).checked_sub(1).and_then(|n| table::ALL.get(n));
        let command = command.map_or("NULL", |command| command.name);
        // Writing to a string does not fail.
        let _ = writeln!(
            out,
            "id={} addr={from} laddr={to} name={name} age={} idle={} flags=N db=0 cmd={command} user={}",
            self.id,
            age.as_secs(),
            idle.as_secs(),
            lock(&self.user)
        );
    }
}

/// The clients that CLIENT KILL selects.
#[derive(Default)]
struct Filter {
    id: Option<u64>,
    from: Option<String>,
    to: Option<String>,
    user: Option<String>,
    /// Spare the calling client.
    skips_me: bool,
}

impl Filter {
    fn read(arguments: Arguments<'_>) -> Result<Filter, &'static str> {
        let text = |bytes: &[u8]| Some(String::from_utf8_lossy(bytes).into_owned());
        let mut filter = Filter { skips_me: true, ..Filter::default() };
        let mut options = arguments.from(2);
        while let Some(option) = options.next() {
            let value = options.next().ok_or(SYNTAX)?;
            match option.to_ascii_lowercase().as_slice() {
                b"id" => {
                    let id = decimal(value).and_then(|id| u64::try_from(id).ok());
                    filter.id = Some(id.ok_or("ERR client-id should be greater than 0")?);
                }
                b"addr" => filter.from = text(value),
                b"user" => filter.user = text(value),
                b"laddr" => filter.to = text(value),
                b"skipme" if is(value, "yes") || is(value, "no") => filter.skips_me = is(value, "yes"),
                b"type" if is(value, "normal") => {}
                _ => return Err(SYNTAX),
            }
        }
        Ok(filter)
    }

    fn fits(&self, client: &Client, me: u64) -> bool {
        let (from, to) = lock(&client.addresses).clone();
        self.id.is_none_or(|id| id == client.id)
            && self.from.as_ref().is_none_or(|wanted| *wanted == from)
            && self.to.as_ref().is_none_or(|wanted| *wanted == to)
            && self.user.as_ref().is_none_or(|wanted| *wanted == *lock(&client.user))
            && !(self.skips_me && client.id == me)
    }
}

impl Connection {
    /// CLIENT LIST and INFO.
    pub(crate) fn list_clients<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        only_me: bool,
    ) {
        let mut text = String::new();
        match only_me {
            true => self.info.write(now, &mut text),
            false => context.shared.clients.all().iter().for_each(|client| client.write(now, &mut text)),
        }
        self.reply(context, |writer| writer.verbatim(text.as_bytes()));
    }

    /// CLIENT KILL.
    pub(crate) fn kill_clients<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        arguments: Arguments<'_>,
    ) {
        let address = (arguments.len() == 3).then(|| String::from_utf8_lossy(arguments.get(2)).into_owned());
        let filter = match address.clone() {
            Some(from) => Ok(Filter { from: Some(from), ..Filter::default() }),
            None => Filter::read(arguments),
        };
        let filter = match filter {
            Ok(filter) => filter,
            Err(text) => return self.error(context, text),
        };
        let shared = context.shared.clone();
        let all = shared.clients.all();
        let killed = all.iter().filter(|client| filter.fits(client, self.client));
        let killed = killed.inspect(|client| client.is_killed.store(true, Ordering::Release)).count();
        match address {
            Some(_) if killed == 0 => self.error(context, "ERR No such client"),
            Some(_) => self.ok(context),
            None => self.reply(context, |writer| writer.integer(killed as i64)),
        }
        if self.info.is_killed() {
            // Send the reply before closing.
            self.closing = Closing::AfterReplies;
        }
        shared.clients.kills.fetch_add(1, Ordering::Release);
    }
}
