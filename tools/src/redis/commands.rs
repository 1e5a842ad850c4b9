//! What each command does.

use std::time::{SystemTime, UNIX_EPOCH};

use logdrive::kv::{AnyCommand, AnyQuery, Command, Condition, Operation, Query};
use logdrive_shard::{GroupId, Moment};

use super::admin;
use super::backend::Backend;
use super::barrier::BarrierKind;
use super::describe;
use super::hub::{Hub, Owner};
use super::info::{self, Sections};
use super::lanes::Ask;
use super::reply::Writer;
use super::request::{Arguments, decimal};
use super::session::{Closing, Session};
use super::shape::Shape;
use super::slots::slot_of;
use super::table::{self, Id};
use crate::security::Rights;

/// Keys of a request that need no allocation.
const KEYS_INLINE: usize = 16;
/// Bytes of arguments that an error about an unknown command repeats.
const QUOTED_BYTES_MAX: usize = 128;

pub(super) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub(super) const OUT_OF_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";
const NO_TRACKING: &str = "ERR client-side caching is not supported: connect without it";
pub(super) const SYNTAX: &str = "ERR syntax error";
pub(super) const BAD_NAME: &str = "ERR Client names cannot contain spaces, newlines or special characters.";

impl Session {
    /// Executes one request. `arguments` has at least the command's name.
    pub(crate) fn execute<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, arguments: Arguments<'_>) {
        hub.counters().commands.add(1);
        let name = arguments.get(0);
        let Some(command) = table::find(name) else { return self.unknown(hub, arguments) };
        self.command = command.name;
        self.known.on_command(table::number_of(command));
        if !table::fits(command.arity, arguments.len()) {
            return self.wrong_arity(hub, command.name);
        }
        if self.access.rights != Some(Rights::ALL) && !self.authorize(hub, command, arguments) {
            return;
        }
        let is_elsewhere =
            |key| matches!(hub.owner_of(hub.topology.slots().group_of(slot_of(key))), Owner::There(_));
        if hub.is_out_of_memory()
            && command.needs_memory()
            && !command.first_key(arguments).is_some_and(is_elsewhere)
        {
            hub.counters().out_of_memory.add(1);
            return self.error(hub, OUT_OF_MEMORY);
        }
        if command.level > hub.backend.level() {
            return self.needs_upgrade(hub, command.name);
        }
        if self.take_for_transaction(hub, now, command, arguments) {
            return;
        }
        match command.id {
            Id::Get => {
                let key = arguments.get(1);
                self.submit(hub, now, slot_of(key), Ask::Read(AnyQuery::First(Query::Get { key })));
            }
            Id::Set => self.set(hub, now, arguments),
            Id::SetNx | Id::GetSet => self.set_one(hub, now, command.id, arguments),
            Id::Incr => self.increment(hub, now, arguments.get(1), Some(1)),
            Id::IncrBy => self.increment(hub, now, arguments.get(1), decimal(arguments.get(2))),
            Id::Decr => self.increment(hub, now, arguments.get(1), Some(-1)),
            Id::DecrBy => self.decrement(hub, now, arguments.get(1), arguments.get(2)),
            Id::StrLen => {
                let key = arguments.get(1);
                self.submit_as(
                    hub,
                    now,
                    slot_of(key),
                    Ask::Read(AnyQuery::First(Query::Get { key })),
                    Shape::Length,
                );
            }
            Id::GetRange => self.get_range(hub, now, arguments),
            Id::Call(operation) => self.call(hub, now, command, operation, arguments),
            Id::HMSet => self.call(hub, now, command, Operation::HSet, arguments),
            Id::Time => {
                #[allow(clippy::disallowed_methods, reason = "the client asks for it")]
                let now =
                    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64);
                self.reply(hub, |writer| info::write_time(writer, now));
            }
            Id::SlowLog => self.slowlog_command(hub, arguments),
            Id::Memory => self.memory(hub, now, arguments),
            Id::Eval(is_digest, is_read_only) => self.eval(hub, now, (is_digest, is_read_only), arguments),
            Id::Script => self.script_command(hub, arguments),
            Id::Multi | Id::Exec | Id::Discard | Id::Watch | Id::Unwatch => {}
            Id::Type => {
                let key = arguments.get(1);
                self.submit_as(hub, now, slot_of(key), Ask::Read(AnyQuery::Type { key }), Shape::Type);
            }
            Id::Ttl(unit) => self.time_of_end(hub, now, unit, arguments.get(1)),
            Id::Persist => self.persist(hub, now, arguments.get(1)),
            Id::Expire(unit) => self.expire(hub, now, unit, arguments),
            Id::SetEx(unit) => self.set_ex(hub, now, unit, arguments),
            Id::GetEx => self.get_ex(hub, now, arguments),
            Id::GetDel => {
                let key = arguments.get(1);
                self.submit(hub, now, slot_of(key), Ask::Write(AnyCommand::GetDelete { key }));
            }
            Id::Append => {
                let (key, value) = (arguments.get(1), arguments.get(2));
                self.submit(hub, now, slot_of(key), Ask::Write(AnyCommand::Append { key, value }));
            }
            Id::SetRange => self.set_range(hub, now, arguments),
            Id::IncrByFloat => {
                let (key, by) = (arguments.get(1), arguments.get(2));
                self.submit(hub, now, slot_of(key), Ask::Write(AnyCommand::IncrementDecimal { key, by }));
            }
            Id::Del | Id::Exists | Id::MGet => self.many(hub, now, command.id, arguments),
            Id::MSet | Id::MSetNx => self.set_many(hub, now, command, arguments),
            Id::Scan => self.scan(hub, arguments),
            Id::Keys => self.keys(hub, arguments.get(1)),
            Id::Flush => self.flush(hub, arguments),
            Id::Ping => match arguments.len() {
                1 => self.reply(hub, |writer| writer.simple("PONG")),
                2 => self.reply(hub, |writer| writer.bulk(arguments.get(1))),
                _ => self.wrong_arity(hub, "ping"),
            },
            Id::Echo => self.reply(hub, |writer| writer.bulk(arguments.get(1))),
            Id::Quit => {
                self.ok(hub);
                self.closing = Closing::AfterReplies;
            }
            Id::Auth => self.auth(hub, arguments),
            Id::Acl => self.acl_command(hub, arguments),
            Id::Hello => self.hello(hub, arguments),
            Id::Select => self.select(hub, arguments.get(1)),
            Id::Client => self.client_command(hub, now, arguments),
            Id::Command => self.command_command(hub, arguments),
            Id::Config => self.config_command(hub, arguments),
            Id::Cluster => self.cluster_command(hub, arguments),
            Id::ReadOnly | Id::ReadWrite => {
                self.readonly = command.id == Id::ReadOnly;
                self.ok(hub);
            }
            Id::DbSize => self.submit_barrier(hub, BarrierKind::DbSize),
            Id::Info => self.submit_barrier(hub, BarrierKind::Info(Sections::named(arguments.from(1)))),
            Id::Wait => self.wait(hub, arguments),
            Id::Logdrive => self.logdrive_command(hub, arguments),
        }
    }

    pub(super) fn ok<B: Backend>(&mut self, hub: &mut Hub<B>) {
        self.reply(hub, |writer| writer.simple("OK"));
    }

    pub(super) fn wrong_arity<B: Backend>(&mut self, hub: &mut Hub<B>, command: &str) {
        self.error(hub, format!("ERR wrong number of arguments for '{command}' command"));
    }

    /// The command exists once all nodes run programs that understand it.
    pub(super) fn needs_upgrade<B: Backend>(&mut self, hub: &mut Hub<B>, what: &str) {
        self.error(hub, format!("ERR {what} needs the cluster to be upgraded: `logdrive cluster upgrade`"));
    }

    /// The text of Redis 7, with as much of the arguments as Redis repeats.
    fn unknown<B: Backend>(&mut self, hub: &mut Hub<B>, arguments: Arguments<'_>) {
        if ["post", "host:"].iter().any(|word| is(arguments.get(0), word)) {
            return self.refuse_http(hub);
        }
        let cut = |bytes: &[u8], max: usize| bytes[..bytes.len().min(max)].to_vec();
        let mut text = b"ERR unknown command '".to_vec();
        text.extend(cut(arguments.get(0), QUOTED_BYTES_MAX));
        text.extend(b"', with args beginning with: ");
        let mut quoted = 0;
        for argument in arguments.from(1) {
            if quoted >= QUOTED_BYTES_MAX {
                break;
            }
            let argument = cut(argument, QUOTED_BYTES_MAX - quoted);
            quoted += argument.len() + 3;
            text.push(b'\'');
            text.extend(argument);
            text.extend(b"' ");
        }
        self.error(hub, text);
    }

    /// Any web page can have a browser post lines to a port of this machine, which would be requests. No client of Redis sends these words.
    fn refuse_http<B: Backend>(&mut self, hub: &mut Hub<B>) {
        self.note_refusal(hub, self.seen_at, "HTTP came instead of requests, perhaps from a web page");
        hub.counters().protocol_errors.add(1);
        self.closing = Closing::AfterReplies;
    }

    pub(super) fn unknown_subcommand<B: Backend>(&mut self, hub: &mut Hub<B>, arguments: Arguments<'_>) {
        let sub = arguments.get(1);
        if is(sub, "help") {
            let summary = table::find(arguments.get(0)).map_or("", |command| command.summary);
            return self.reply(hub, |writer| {
                writer.array(1);
                writer.simple(summary);
            });
        }
        let mut text = b"ERR unknown subcommand '".to_vec();
        text.extend(&sub[..sub.len().min(QUOTED_BYTES_MAX)]);
        text.extend(b"'. Try ");
        text.extend(arguments.get(0).to_ascii_uppercase());
        text.extend(b" HELP.");
        self.error(hub, text);
    }

    /// SETNX and GETSET.
    fn set_one<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, id: Id, arguments: Arguments<'_>) {
        let (key, value) = (arguments.get(1), arguments.get(2));
        let (condition, get, shape) = match id {
            Id::SetNx => (Condition::IfAbsent, false, Shape::WasSet),
            _ => (Condition::Always, true, Shape::Plain),
        };
        let ask = Ask::Write(AnyCommand::First(Command::Set { key, value, condition, get }));
        self.submit_as(hub, now, slot_of(key), ask, shape);
    }

    fn get_range<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, arguments: Arguments<'_>) {
        let (Some(from), Some(to)) = (decimal(arguments.get(2)), decimal(arguments.get(3))) else {
            return self.error(hub, NOT_AN_INTEGER);
        };
        let key = arguments.get(1);
        self.submit_as(
            hub,
            now,
            slot_of(key),
            Ask::Read(AnyQuery::First(Query::Get { key })),
            Shape::Range(from, to),
        );
    }

    fn set_range<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, arguments: Arguments<'_>) {
        let (key, value) = (arguments.get(1), arguments.get(3));
        match decimal(arguments.get(2)).map(u64::try_from) {
            None => self.error(hub, NOT_AN_INTEGER),
            Some(Err(_)) => self.error(hub, "ERR offset is out of range"),
            Some(Ok(offset)) => {
                self.submit(hub, now, slot_of(key), Ask::Write(AnyCommand::SetRange { key, offset, value }));
            }
        }
    }

    /// What is said of a key that is there or not.
    pub(super) fn look<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, key: &[u8], shape: Shape) {
        self.submit_as(
            hub,
            now,
            slot_of(key),
            Ask::Read(AnyQuery::First(Query::Exists { keys: &[key] })),
            shape,
        );
    }

    fn decrement<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, key: &[u8], by: &[u8]) {
        match decimal(by).map(i64::checked_neg) {
            Some(None) => self.error(hub, "ERR decrement would overflow"),
            by => self.increment(hub, now, key, by.flatten()),
        }
    }

    fn increment<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, key: &[u8], by: Option<i64>) {
        match by {
            Some(by) => self.submit(
                hub,
                now,
                slot_of(key),
                Ask::Write(AnyCommand::First(Command::Increment { key, by })),
            ),
            None => self.error(hub, NOT_AN_INTEGER),
        }
    }

    /// DEL, EXISTS and MGET, and what is the same as one of them here.
    fn many<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, id: Id, arguments: Arguments<'_>) {
        let Some(slot) = common_slot(arguments.from(1)) else { return self.cross_slot(hub) };
        let mut inline: [&[u8]; KEYS_INLINE] = [&[]; KEYS_INLINE];
        let heap: Vec<&[u8]>;
        let count = arguments.len() - 1;
        let keys = if count <= KEYS_INLINE {
            inline.iter_mut().zip(arguments.from(1)).for_each(|(place, key)| *place = key);
            &inline[..count]
        } else {
            heap = arguments.from(1).collect();
            &heap
        };
        let ask = match id {
            Id::Del => Ask::Write(AnyCommand::First(Command::Delete { keys })),
            Id::Exists => Ask::Read(AnyQuery::First(Query::Exists { keys })),
            _ => Ask::Read(AnyQuery::First(Query::GetMany { keys })),
        };
        self.submit(hub, now, slot, ask);
    }

    /// MSET and MSETNX.
    fn set_many<B: Backend>(
        &mut self,
        hub: &mut Hub<B>,
        now: Moment,
        command: &table::Command,
        arguments: Arguments<'_>,
    ) {
        let Some(slot) = common_slot(arguments.from(1).step_by(2)) else { return self.cross_slot(hub) };
        if arguments.len().is_multiple_of(2) {
            return self.wrong_arity(hub, command.name);
        }
        let keys = arguments.from(1).step_by(2);
        let pairs: Vec<(&[u8], &[u8])> = keys.zip(arguments.from(2).step_by(2)).collect();
        let command = match command.id {
            Id::MSet => AnyCommand::First(Command::SetMany { pairs: &pairs }),
            _ => AnyCommand::SetManyIfAbsent { pairs: &pairs },
        };
        self.submit(hub, now, slot, Ask::Write(command));
    }

    pub(super) fn cross_slot<B: Backend>(&mut self, hub: &mut Hub<B>) {
        self.error(hub, "CROSSSLOT Keys in request don't hash to the same slot");
    }

    fn select<B: Backend>(&mut self, hub: &mut Hub<B>, database: &[u8]) {
        match decimal(database) {
            Some(0) => self.ok(hub),
            Some(_) => self.error(hub, "ERR SELECT is not allowed in cluster mode"),
            None => self.error(hub, NOT_AN_INTEGER),
        }
    }

    fn wait<B: Backend>(&mut self, hub: &mut Hub<B>, arguments: Arguments<'_>) {
        match (decimal(arguments.get(1)), decimal(arguments.get(2))) {
            (None, _) => self.error(hub, NOT_AN_INTEGER),
            (_, None) => self.error(hub, "ERR timeout is not an integer or out of range"),
            (_, Some(timeout)) if timeout < 0 => self.error(hub, "ERR timeout is negative"),
            _ => self.submit_barrier(hub, BarrierKind::Wait),
        }
    }

    fn logdrive_command<B: Backend>(&mut self, hub: &mut Hub<B>, arguments: Arguments<'_>) {
        match admin::parse(arguments) {
            Some(Ok(request)) => return self.submit_admin(hub, request),
            Some(Err(text)) => return self.error(hub, text),
            None => {}
        }
        let sub = arguments.get(1).to_ascii_lowercase();
        match (sub.as_slice(), arguments.len()) {
            (b"status", 2) => self.submit_barrier(hub, BarrierKind::Status),
            (b"status", _) => self.wrong_arity(hub, "logdrive|status"),
            (b"digest", 3) => {
                let group = decimal(arguments.get(2)).and_then(|group| u64::try_from(group).ok());
                match group.filter(|group| (1..=u64::from(hub.topology.slots().groups())).contains(group)) {
                    Some(group) => self.submit_barrier(hub, BarrierKind::Digest(GroupId(group))),
                    None => self.error(hub, "ERR no such group"),
                }
            }
            (b"digest", _) => self.wrong_arity(hub, "logdrive|digest"),
            _ => self.unknown_subcommand(hub, arguments),
        }
    }

    fn client_command<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, arguments: Arguments<'_>) {
        let sub = arguments.get(1).to_ascii_lowercase();
        match (sub.as_slice(), arguments.len()) {
            (b"id", 2) => {
                let client = self.client as i64;
                self.reply(hub, |writer| writer.integer(client));
            }
            (b"getname", 2) => {
                let name = std::mem::take(&mut self.name);
                self.reply(hub, |writer| if name.is_empty() { writer.null() } else { writer.bulk(&name) });
                self.name = name;
            }
            (b"list", 2) => self.list_clients(hub, now, false),
            (b"list", 4) if is(arguments.get(2), "type") && is(arguments.get(3), "normal") => {
                self.list_clients(hub, now, false);
            }
            (b"list", _) => self.error(hub, SYNTAX),
            (b"info", 2) => self.list_clients(hub, now, true),
            (b"kill", 3..) => self.kill_clients(hub, arguments),
            (b"setname", 3) => {
                let name = arguments.get(2);
                if !name.iter().all(u8::is_ascii_graphic) {
                    return self.error(hub, BAD_NAME);
                }
                self.name = name.to_vec();
                self.known.set_name(name);
                self.ok(hub);
            }
            (b"setinfo", 4) => {
                let option = arguments.get(2);
                if !is(option, "lib-name") && !is(option, "lib-ver") {
                    let text = [b"ERR Unrecognized option '", option, b"'"].concat();
                    return self.error(hub, text);
                }
                if !arguments.get(3).iter().all(u8::is_ascii_graphic) {
                    let text = [option, b" cannot contain spaces, newlines or special characters."].concat();
                    return self.error(hub, [b"ERR ", text.as_slice()].concat());
                }
                self.ok(hub);
            }
            // What a client keeps would have to be invalidated by the writes of all nodes that lead its groups one after the other.
            (b"tracking", 3..) if is(arguments.get(2), "off") => self.ok(hub),
            (b"tracking", 3..) => self.error(hub, NO_TRACKING),
            (b"caching", 3) => self.error(hub, NO_TRACKING),
            (
                b"id" | b"info" | b"kill" | b"getname" | b"setname" | b"setinfo" | b"tracking" | b"caching",
                _,
            ) => self.wrong_sub_arity(hub, "client", &sub),
            _ => self.unknown_subcommand(hub, arguments),
        }
    }

    pub(super) fn wrong_sub_arity<B: Backend>(&mut self, hub: &mut Hub<B>, command: &str, sub: &[u8]) {
        self.wrong_arity(hub, &format!("{command}|{}", String::from_utf8_lossy(sub)));
    }

    fn command_command<B: Backend>(&mut self, hub: &mut Hub<B>, arguments: Arguments<'_>) {
        if arguments.len() == 1 {
            let all: Option<std::iter::Empty<&[u8]>> = None;
            return self.reply(hub, |writer| describe::write_infos(writer, all));
        }
        let sub = arguments.get(1).to_ascii_lowercase();
        match (sub.as_slice(), arguments.len()) {
            (b"count", 2) => self.reply(hub, |writer| writer.integer(table::ALL.len() as i64)),
            (b"count", _) => self.wrong_sub_arity(hub, "command", &sub),
            (b"getkeys", 3..) => self.keys_of(hub, arguments.behind(2)),
            (b"getkeys", _) => self.wrong_sub_arity(hub, "command", &sub),
            (b"docs", _) => self.reply(hub, |writer| describe::write_docs(writer, arguments.from(2))),
            (b"info", 2) => {
                let all: Option<std::iter::Empty<&[u8]>> = None;
                self.reply(hub, |writer| describe::write_infos(writer, all));
            }
            (b"info", _) => self.reply(hub, |writer| describe::write_infos(writer, Some(arguments.from(2)))),
            _ => self.unknown_subcommand(hub, arguments),
        }
    }

    /// COMMAND GETKEYS: how clients find the keys of commands that say how many they have.
    fn keys_of<B: Backend>(&mut self, hub: &mut Hub<B>, arguments: Arguments<'_>) {
        match table::find(arguments.get(0)) {
            None => self.error(hub, "ERR Invalid command specified"),
            Some(command) if !table::fits(command.arity, arguments.len()) => {
                self.error(hub, "ERR Invalid number of arguments specified for command");
            }
            Some(command) if !command.has_keys() => self.error(hub, "ERR The command has no key arguments"),
            Some(command) => self.reply(hub, |writer| {
                let keys: Vec<&[u8]> = command.keys_of(arguments).collect();
                writer.array(keys.len());
                keys.iter().for_each(|key| writer.bulk(key));
            }),
        }
    }

    /// MEMORY USAGE key [SAMPLES count].
    fn memory<B: Backend>(&mut self, hub: &mut Hub<B>, now: Moment, arguments: Arguments<'_>) {
        let sub = arguments.get(1);
        match arguments.len() {
            _ if !is(sub, "usage") => self.unknown_subcommand(hub, arguments),
            3 | 5 => {
                let key = arguments.get(2);
                self.submit(hub, now, slot_of(key), Ask::Read(AnyQuery::Memory { key }));
            }
            _ => self.wrong_arity(hub, "memory|usage"),
        }
    }

    fn config_command<B: Backend>(&mut self, hub: &mut Hub<B>, arguments: Arguments<'_>) {
        if !is(arguments.get(1), "get") {
            return self.unknown_subcommand(hub, arguments);
        }
        if arguments.len() < 3 {
            return self.wrong_arity(hub, "config|get");
        }
        let mut out = hub.take_buffer();
        info::write_config(hub, &mut Writer::new(&mut out, self.protocol), arguments.from(2));
        self.reply(hub, |writer| writer.encoded(&out));
        hub.recycle(out);
    }

    fn cluster_command<B: Backend>(&mut self, hub: &mut Hub<B>, arguments: Arguments<'_>) {
        let sub = arguments.get(1).to_ascii_lowercase();
        let expected = match sub.as_slice() {
            b"slots" | b"shards" | b"nodes" | b"info" | b"myid" => 2,
            b"keyslot" => 3,
            _ => return self.unknown_subcommand(hub, arguments),
        };
        if arguments.len() != expected {
            return self.wrong_sub_arity(hub, "cluster", &sub);
        }
        hub.views.refresh(&hub.topology, &hub.backend);
        let mut out = hub.take_buffer();
        let mut writer = Writer::new(&mut out, self.protocol);
        match sub.as_slice() {
            b"slots" => writer.encoded(hub.views.slots(&hub.topology, self.protocol)),
            b"shards" => writer.encoded(hub.views.shards(&hub.topology, self.protocol)),
            b"nodes" => writer.verbatim(hub.views.nodes(&hub.topology)),
            b"info" => writer.verbatim(hub.views.info(&hub.topology).as_bytes()),
            b"myid" => writer.bulk(&hub.topology.nodes()[hub.topology.me()].id),
            _ => writer.integer(i64::from(slot_of(arguments.get(2)))),
        }
        self.reply(hub, |writer| writer.encoded(&out));
        hub.recycle(out);
    }
}

pub(super) fn is(argument: &[u8], text: &str) -> bool {
    argument.eq_ignore_ascii_case(text.as_bytes())
}

/// The slot of all keys, if it is one.
pub(super) fn common_slot<'k>(mut keys: impl Iterator<Item = &'k [u8]>) -> Option<u16> {
    let slot = slot_of(keys.next()?);
    keys.all(|key| slot_of(key) == slot).then_some(slot)
}

#[cfg(test)]
#[path = "commands_tests.rs"]
mod tests;
