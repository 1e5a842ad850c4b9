//! Dispatches commands, and implements those that concern the connection or the server.

pub(super) mod auth;
mod blocking;
mod checks;
pub(super) mod clients;
pub(super) mod collections;
pub(super) mod describe;
pub(super) mod expiry;
mod pubsub;
pub(super) mod scan;
pub(super) mod slowlog;
mod streams;
mod strings;
pub(super) mod transaction;

use std::time::{SystemTime, UNIX_EPOCH};

use logdrive::kv::{AnyCommand, AnyQuery, Operation, Query};
use logdrive_port::admin;
use logdrive_port::resp::request::{Arguments, decimal, is};
use logdrive_port::security::Rights;
use logdrive_shard::{GroupId, Moment};

use crate::backend::Backend;
use crate::clients::is_pubsub_type;
use crate::connection::barrier::BarrierKind;
use crate::connection::request_order::EngineRequest;
use crate::connection::{Closing, Connection};
use crate::context::{CoreContext, Owner};
use crate::info::{self, Sections};
use crate::resp::reply::{Protocol, Writer};
use crate::resp::shape::ReplyShape;
use crate::slots::slot_of;
use crate::table::{self, Id};

/// How many argument bytes the error for an unknown command quotes.
const QUOTED_BYTES_MAX: usize = 128;

pub(super) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub(super) const OUT_OF_MEMORY: &str = "OOM command not allowed when used memory > 'maxmemory'.";
const OUT_OF_DISK: &str =
    "OUTOFSPACE the disk has less than store.reserve_bytes free: delete keys or add space";
const NO_TRACKING: &str = "ERR CLIENT TRACKING needs RESP3, and supports neither BCAST nor REDIRECT";
const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
pub(super) const SYNTAX: &str = "ERR syntax error";
pub(super) const BAD_NAME: &str = "ERR Client names cannot contain spaces, newlines or special characters.";

impl Connection {
    /// Executes one request. `arguments` has at least the command's name.
    pub(crate) fn execute<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        arguments: Arguments<'_>,
    ) {
        context.counters().commands.add(1);
        let name = arguments.get(0);
        let Some(command) = table::find(name) else { return self.unknown(context, arguments) };
        self.command = command.name;
        self.info.on_command(table::number_of(command));
        if !table::fits(command.arity, arguments.len()) {
            return self.wrong_arity(context, command.name);
        }
        if self.access.rights != Some(Rights::ALL) && !self.authorize(context, command, arguments) {
            return;
        }
        if !self.check_stream_subcommand(context, command, arguments) {
            return;
        }
        if self.is_in_subscribed_mode() && self.refuses_as_subscriber(context, command, arguments) {
            return;
        }
        let is_elsewhere = |key| {
            matches!(context.owner_of(context.topology.slots().group_of(slot_of(key))), Owner::There(_))
        };
        if context.refuses_growth()
            && command.needs_memory()
            && !command.drains(arguments)
            && !command.first_key(arguments).is_some_and(is_elsewhere)
        {
            if context.refuses_for_disk() {
                context.counters().out_of_space.add(1);
                return self.error(context, OUT_OF_DISK);
            }
            context.counters().out_of_memory.add(1);
            return self.error(context, OUT_OF_MEMORY);
        }
        if command.level > context.backend.level() {
            return self.needs_upgrade(context, command.name);
        }
        if self.take_for_transaction(context, now, command, arguments) {
            return;
        }
        self.dispatch(context, now, command, arguments);
    }

    /// Runs a command that has passed all checks.
    #[inline]
    fn dispatch<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        command: &'static table::Command,
        arguments: Arguments<'_>,
    ) {
        match command.id {
            Id::Get => {
                let key = arguments.get(1);
                let request = EngineRequest::Read(AnyQuery::Basic(Query::Get { key }));
                self.submit(context, now, slot_of(key), request);
            }
            Id::Set => self.set(context, now, arguments),
            Id::SetNx | Id::GetSet => self.set_one(context, now, command.id, arguments),
            Id::Incr => self.increment(context, now, arguments.get(1), Some(1)),
            Id::IncrBy => self.increment(context, now, arguments.get(1), decimal(arguments.get(2))),
            Id::Decr => self.increment(context, now, arguments.get(1), Some(-1)),
            Id::DecrBy => self.decrement(context, now, arguments.get(1), arguments.get(2)),
            Id::StrLen => {
                let key = arguments.get(1);
                let request = EngineRequest::Read(AnyQuery::Basic(Query::Get { key }));
                self.submit_as(context, now, slot_of(key), request, ReplyShape::Length);
            }
            Id::GetRange => self.get_range(context, now, arguments),
            Id::Call(operation @ (Operation::XRead | Operation::XReadGroup)) => {
                self.read_streams(context, now, command, operation, arguments)
            }
            Id::Call(operation) => self.call(context, now, command, operation, arguments),
            Id::Blocking(operation) => self.blocking_pop(context, now, command, operation, arguments),
            Id::HMSet => self.call(context, now, command, Operation::HSet, arguments),
            Id::Time => {
                #[allow(clippy::disallowed_methods, reason = "the client asks for it")]
                let now =
                    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64);
                // Clients compute expiry times from this, so it is the cluster's time.
                let now =
                    now.saturating_add_signed(context.backend.system_clock_ahead_ms().saturating_mul(-1_000));
                self.reply(context, |writer| info::write_time(writer, now));
            }
            Id::SlowLog => self.slowlog_command(context, arguments),
            Id::Memory => self.memory(context, now, arguments),
            Id::Eval(is_digest, is_read_only) => {
                self.eval(context, now, (is_digest, is_read_only), arguments)
            }
            Id::Script => self.script_command(context, arguments),
            Id::Multi | Id::Exec | Id::Discard | Id::Watch => {}
            // In a transaction, whose EXEC has ended the watch already.
            Id::Unwatch => self.ok(context),
            Id::Type => {
                let key = arguments.get(1);
                let request = EngineRequest::Read(AnyQuery::Type { key });
                self.submit_as(context, now, slot_of(key), request, ReplyShape::Type);
            }
            Id::Ttl(unit) => self.ttl(context, now, unit, arguments.get(1)),
            Id::Persist => self.persist(context, now, arguments.get(1)),
            Id::Expire(unit) => self.expire(context, now, unit, arguments),
            Id::SetEx(unit) => self.set_ex(context, now, unit, arguments),
            Id::GetEx => self.get_ex(context, now, arguments),
            Id::GetDel => {
                let key = arguments.get(1);
                self.submit(context, now, slot_of(key), EngineRequest::Write(AnyCommand::GetDelete { key }));
            }
            Id::Append => {
                let (key, value) = (arguments.get(1), arguments.get(2));
                let request = EngineRequest::Write(AnyCommand::Append { key, value });
                self.submit(context, now, slot_of(key), request);
            }
            Id::SetRange => self.set_range(context, now, arguments),
            Id::IncrByFloat => self.increment_decimal(context, now, arguments.get(1), arguments.get(2)),
            Id::Del | Id::Exists | Id::MGet => self.many(context, now, command.id, arguments),
            Id::MSet | Id::MSetNx => self.set_many(context, now, command, arguments),
            Id::Scan => self.scan(context, arguments),
            Id::Keys => self.keys(context, arguments.get(1)),
            Id::Flush => self.flush(context, arguments),
            Id::Subscribe(kind) => self.change_subscriptions(context, now, (true, kind), arguments),
            Id::Unsubscribe(kind) => self.change_subscriptions(context, now, (false, kind), arguments),
            Id::Publish(is_shard) => self.publish_command(context, now, is_shard, arguments),
            Id::PubSub => self.pubsub_command(context, arguments),
            Id::Reset => self.reset_command(context, now),
            Id::Ping => match arguments.len() {
                1 | 2 if self.is_in_subscribed_mode() => self.ping_as_subscriber(context, arguments),
                1 => self.reply(context, |writer| writer.simple("PONG")),
                2 => self.reply(context, |writer| writer.bulk(arguments.get(1))),
                _ => self.wrong_arity(context, "ping"),
            },
            Id::Echo => self.reply(context, |writer| writer.bulk(arguments.get(1))),
            Id::Quit => {
                self.ok(context);
                self.closing = Closing::AfterReplies;
            }
            Id::Auth => self.auth(context, arguments),
            Id::Acl => self.acl_command(context, arguments),
            Id::Hello => self.hello(context, arguments),
            Id::Select => self.select(context, arguments.get(1)),
            Id::Client => self.client_command(context, now, arguments),
            Id::Command => self.command_command(context, arguments),
            Id::Config => self.config_command(context, arguments),
            Id::Cluster => self.cluster_command(context, arguments),
            Id::ReadOnly | Id::ReadWrite => {
                self.readonly = command.id == Id::ReadOnly;
                self.ok(context);
            }
            Id::DbSize => self.submit_barrier(context, BarrierKind::DbSize),
            Id::Info => self.submit_barrier(context, BarrierKind::Info(Sections::named(arguments.from(1)))),
            Id::Wait => self.wait(context, arguments),
            Id::Logdrive => self.logdrive_command(context, arguments),
        }
    }

    pub(super) fn ok<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        self.reply(context, |writer| writer.simple("OK"));
    }

    pub(super) fn wrong_arity<B: Backend>(&mut self, context: &mut CoreContext<B>, command: &str) {
        self.error(context, format!("ERR wrong number of arguments for '{command}' command"));
    }

    /// Refuses a command that needs a higher feature level.
    pub(super) fn needs_upgrade<B: Backend>(&mut self, context: &mut CoreContext<B>, what: &str) {
        self.error(context, format!("ERR {what} requires a cluster upgrade: run `logdrive cluster upgrade`, or start the other nodes of a new cluster"));
    }

    /// Replies with Redis 7's error text, quoting as much of the arguments as Redis does.
    fn unknown<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        if ["post", "host:"].iter().any(|word| is(arguments.get(0), word)) {
            return self.refuse_http(context);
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
        self.error(context, text);
    }

    /// Any web page can make a browser POST to a local port, and the body would parse as commands. No Redis client sends HTTP
    /// keywords.
    fn refuse_http<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        self.note_refusal(
            context,
            self.seen_at,
            "received HTTP on the client port, possibly from a web page",
        );
        context.counters().protocol_errors.add(1);
        self.closing = Closing::AfterReplies;
    }

    pub(super) fn unknown_subcommand<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        arguments: Arguments<'_>,
    ) {
        let sub = arguments.get(1);
        if is(sub, "help") {
            let summary = table::find(arguments.get(0)).map_or("", |command| command.summary);
            return self.reply(context, |writer| {
                writer.array(1);
                writer.simple(summary);
            });
        }
        let mut text = b"ERR unknown subcommand '".to_vec();
        text.extend(&sub[..sub.len().min(QUOTED_BYTES_MAX)]);
        text.extend(b"'. Try ");
        text.extend(arguments.get(0).to_ascii_uppercase());
        text.extend(b" HELP.");
        self.error(context, text);
    }

    pub(super) fn cross_slot<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        self.error(context, CROSS_SLOT);
    }

    fn select<B: Backend>(&mut self, context: &mut CoreContext<B>, database: &[u8]) {
        match decimal(database) {
            Some(0) => self.ok(context),
            Some(number) if i32::try_from(number).is_err() => {
                let (lowest, highest) = (i32::MIN, i32::MAX);
                self.error(
                    context,
                    format!("ERR value is out of range, value must between {lowest} and {highest}"),
                )
            }
            Some(_) => self.error(context, "ERR SELECT is not allowed in cluster mode"),
            None => self.error(context, NOT_AN_INTEGER),
        }
    }

    fn wait<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        match (decimal(arguments.get(1)), decimal(arguments.get(2))) {
            (None, _) => self.error(context, NOT_AN_INTEGER),
            (_, None) => self.error(context, "ERR timeout is not an integer or out of range"),
            (_, Some(timeout)) if timeout < 0 => self.error(context, "ERR timeout is negative"),
            _ => self.submit_barrier(context, BarrierKind::Wait),
        }
    }

    fn logdrive_command<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        match admin::parse(arguments) {
            Some(Ok(request)) => return self.submit_admin(context, request),
            Some(Err(text)) => return self.error(context, text),
            None => {}
        }
        let sub = arguments.get(1).to_ascii_lowercase();
        match (sub.as_slice(), arguments.len()) {
            (b"status", 2) => self.submit_barrier(context, BarrierKind::Status),
            (b"status", _) => self.wrong_arity(context, "logdrive|status"),
            (b"digest", 3) => {
                let group = decimal(arguments.get(2)).and_then(|group| u64::try_from(group).ok());
                match group.filter(|group| context.topology.groups().any(|known| known.0 == *group)) {
                    Some(group) => self.submit_barrier(context, BarrierKind::Digest(GroupId(group))),
                    None => self.error(context, "ERR no such group"),
                }
            }
            (b"digest", _) => self.wrong_arity(context, "logdrive|digest"),
            _ => self.unknown_subcommand(context, arguments),
        }
    }

    fn client_command<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        arguments: Arguments<'_>,
    ) {
        let sub = arguments.get(1).to_ascii_lowercase();
        match (sub.as_slice(), arguments.len()) {
            (b"id", 2) => {
                let client = self.client as i64;
                self.reply(context, |writer| writer.integer(client));
            }
            (b"getname", 2) => {
                let name = std::mem::take(&mut self.name);
                self.reply(
                    context,
                    |writer| if name.is_empty() { writer.null() } else { writer.bulk(&name) },
                );
                self.name = name;
            }
            (b"list", 2) => self.list_clients(context, now, |_| true),
            (b"list", 4) if is(arguments.get(2), "type") => match is_pubsub_type(arguments.get(3)) {
                Some(wanted) => self.list_clients(context, now, |client| client.is_subscribed() == wanted),
                None => self.error(context, SYNTAX),
            },
            (b"list", _) => self.error(context, SYNTAX),
            (b"info", 2) => self.describe_client(context, now),
            (b"kill", 3..) => self.kill_clients(context, arguments),
            (b"unblock", 3 | 4) => self.unblock_client(context, arguments),
            (b"unblock", _) => self.wrong_sub_arity(context, "client", &sub),
            (b"setname", 3) => {
                let name = arguments.get(2);
                if !name.iter().all(u8::is_ascii_graphic) {
                    return self.error(context, BAD_NAME);
                }
                self.name = name.to_vec();
                self.info.set_name(name);
                self.ok(context);
            }
            (b"setinfo", 4) => {
                let option = arguments.get(2);
                if !is(option, "lib-name") && !is(option, "lib-ver") {
                    let text = [b"ERR Unrecognized option '", option, b"'"].concat();
                    return self.error(context, text);
                }
                if !arguments.get(3).iter().all(u8::is_ascii_graphic) {
                    let text = [option, b" cannot contain spaces, newlines or special characters."].concat();
                    return self.error(context, [b"ERR ", text.as_slice()].concat());
                }
                self.ok(context);
            }
            (b"tracking", 3..) => self.set_tracking(context, arguments),
            (b"caching", 3) if is(arguments.get(2), "yes") || is(arguments.get(2), "no") => self.ok(context),
            (b"caching", 3) => self.error(context, SYNTAX),
            (
                b"id" | b"info" | b"kill" | b"getname" | b"setname" | b"setinfo" | b"tracking" | b"caching",
                _,
            ) => self.wrong_sub_arity(context, "client", &sub),
            _ => self.unknown_subcommand(context, arguments),
        }
    }

    /// CLIENT TRACKING ON|OFF [OPTIN|OPTOUT] [NOLOOP]. The options change nothing, because every reply is invalidated.
    fn set_tracking<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        let is_any = |at, names: &[&str]| names.iter().any(|name| is(arguments.get(at), name));
        if is_any(2, &["off"]) {
            return self.ok(context);
        }
        let mut options = 3..arguments.len();
        if self.protocol != Protocol::Resp3 || options.clone().any(|at| is_any(at, &["bcast", "redirect"])) {
            return self.error(context, NO_TRACKING);
        }
        if !is_any(2, &["on"]) || !options.all(|at| is_any(at, &["optin", "optout", "noloop"])) {
            return self.error(context, SYNTAX);
        }
        self.has_tracked = true;
        self.ok(context);
    }

    pub(super) fn wrong_sub_arity<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        command: &str,
        sub: &[u8],
    ) {
        self.wrong_arity(context, &format!("{command}|{}", String::from_utf8_lossy(sub)));
    }

    fn command_command<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        if arguments.len() == 1 {
            let all: Option<std::iter::Empty<&[u8]>> = None;
            return self.reply(context, |writer| describe::write_infos(writer, all));
        }
        let sub = arguments.get(1).to_ascii_lowercase();
        match (sub.as_slice(), arguments.len()) {
            (b"count", 2) => self.reply(context, |writer| writer.integer(table::ALL.len() as i64)),
            (b"count", _) => self.wrong_sub_arity(context, "command", &sub),
            (b"getkeys", 3..) => self.keys_of(context, arguments.behind(2)),
            (b"getkeys", _) => self.wrong_sub_arity(context, "command", &sub),
            (b"docs", _) => self.reply(context, |writer| describe::write_docs(writer, arguments.from(2))),
            (b"info", 2) => {
                let all: Option<std::iter::Empty<&[u8]>> = None;
                self.reply(context, |writer| describe::write_infos(writer, all));
            }
            (b"info", _) => {
                self.reply(context, |writer| describe::write_infos(writer, Some(arguments.from(2))))
            }
            _ => self.unknown_subcommand(context, arguments),
        }
    }

    /// COMMAND GETKEYS, which clients use for commands that take a key count.
    fn keys_of<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        match table::find(arguments.get(0)) {
            None => self.error(context, "ERR Invalid command specified"),
            Some(command) if !table::fits(command.arity, arguments.len()) => {
                self.error(context, "ERR Invalid number of arguments specified for command");
            }
            Some(command) if !command.has_keys() => {
                self.error(context, "ERR The command has no key arguments")
            }
            Some(command) => self.reply(context, |writer| {
                let keys: Vec<&[u8]> = command.keys_of(arguments).collect();
                writer.array(keys.len());
                keys.iter().for_each(|key| writer.bulk(key));
            }),
        }
    }

    /// MEMORY USAGE key [SAMPLES count].
    fn memory<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment, arguments: Arguments<'_>) {
        let sub = arguments.get(1);
        if !is(sub, "usage") {
            return self.unknown_subcommand(context, arguments);
        }
        if arguments.len() < 3 {
            return self.wrong_arity(context, "memory|usage");
        }
        let mut options = arguments.from(3);
        while let Some(option) = options.next() {
            match options.next().filter(|_| is(option, "samples")).map(decimal) {
                Some(Some(0..)) => {}
                Some(None) => return self.error(context, NOT_AN_INTEGER),
                _ => return self.error(context, SYNTAX),
            }
        }
        let key = arguments.get(2);
        self.submit(context, now, slot_of(key), EngineRequest::Read(AnyQuery::Memory { key }));
    }

    fn config_command<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        if !is(arguments.get(1), "get") {
            return self.unknown_subcommand(context, arguments);
        }
        if arguments.len() < 3 {
            return self.wrong_arity(context, "config|get");
        }
        let mut out = context.take_buffer();
        info::write_config(context, &mut Writer::new(&mut out, self.protocol), arguments.from(2));
        self.reply(context, |writer| writer.encoded(&out));
        context.recycle(out);
    }

    fn cluster_command<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        let sub = arguments.get(1).to_ascii_lowercase();
        let expected = match sub.as_slice() {
            b"slots" | b"shards" | b"nodes" | b"info" | b"myid" => 2,
            b"keyslot" => 3,
            _ => return self.unknown_subcommand(context, arguments),
        };
        if arguments.len() != expected {
            return self.wrong_sub_arity(context, "cluster", &sub);
        }
        context.reply_cache.refresh(&context.topology, &context.backend);
        let mut out = context.take_buffer();
        let mut writer = Writer::new(&mut out, self.protocol);
        match sub.as_slice() {
            b"slots" => {
                writer.encoded(context.reply_cache.slots(&context.topology, &context.backend, self.protocol))
            }
            b"shards" => writer.encoded(context.reply_cache.shards(&context.topology, self.protocol)),
            b"nodes" => writer.verbatim(context.reply_cache.nodes(&context.topology)),
            b"info" => writer.verbatim(context.reply_cache.info(&context.topology).as_bytes()),
            b"myid" => writer.bulk(&context.topology.nodes()[context.topology.me()].id),
            _ => writer.integer(i64::from(slot_of(arguments.get(2)))),
        }
        self.reply(context, |writer| writer.encoded(&out));
        context.recycle(out);
    }
}

#[cfg(test)]
mod tests;
