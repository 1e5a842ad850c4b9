//! `redis.call`: runs the frontend's own commands against a draft of the group.

use logdrive::kv::{AnyCommand, AnyQuery, Draft, Growth, Query, Reply, substring, with_reply_limit};
use logdrive_port::resp::request::Arguments;

use super::all_keys::AllKeys;
use super::caller::Caller;
use super::log_form::log_form;
use super::memory::Held;
use super::meter::{DRAFT_NANOS_PER_WORK, Limit, Meter};
use crate::backend::Captured;
use crate::info::{REDIS_VERSION, write_time};
use crate::pubsub::{Kind, Publication};
use crate::resp::reply::{Protocol, Writer};
use crate::resp::shape::ReplyShape;
use crate::script_request::{Outcome, ScriptRequest};
use crate::slots::slot_of;
use crate::table::{self, Command, Id};

/// How often a command's arguments are copied: into its request, the captured request and the draft.
const ARGUMENT_COPIES: usize = 3;
/// How often its reply is: from the draft, into RESP and into Lua.
const REPLY_COPIES: usize = 3;
/// What a key takes besides its name and its value.
const KEY_BYTES: usize = 128;

/// The price of a command, of each of its arguments, and of the first access to a key.
const COMMAND_WORK: usize = 100;
const ARGUMENT_WORK: usize = 10;
const KEY_WORK: usize = 60;

const WRONG_ARITY: &str = "Wrong number of args calling Redis command from script";

/// The calls of one script.
pub(super) struct Calls<'a, 'm> {
    caller: &'a mut Caller,
    draft: Draft<'m>,
    meter: &'a Meter,
    /// The slot that all keys must share. `None` until the first key, which must belong to the group.
    slot: Option<u16>,
    slots: (u16, u16),
    level: u16,
    entry_bytes_max: u32,
    is_read_only: bool,
    /// The number of keys in the draft.
    accessed: usize,
    /// The commands that changed data, encoded for the log.
    steps: Vec<Vec<u8>>,
    publications: Vec<u8>,
    /// The memory of all those.
    held: Held<'a>,
}

impl<'a, 'm> Calls<'a, 'm> {
    pub(super) fn new(
        caller: &'a mut Caller,
        mut draft: Draft<'m>,
        meter: &'a Meter,
        request: &ScriptRequest<'_>,
        is_read_only: bool,
    ) -> Calls<'a, 'm> {
        request.limit(&mut draft);
        Calls {
            caller,
            draft,
            meter,
            slot: request.keys.first().map(|key| slot_of(key)),
            slots: request.slots,
            level: request.level,
            entry_bytes_max: request.entry_bytes_max,
            is_read_only,
            accessed: 0,
            steps: Vec::new(),
            publications: Vec::new(),
            held: Held::new(meter),
        }
    }

    pub(super) fn saw_expired(&self) -> bool {
        self.draft.saw_expired()
    }

    /// The outcome of a script that has succeeded.
    pub(super) fn finish(self, reply: Vec<u8>) -> Outcome {
        let mut payload = Vec::new();
        if !self.steps.is_empty() {
            payload = self.draft.entry(&[], &self.steps, self.entry_bytes_max as usize);
        }
        Outcome { payload, publications: self.publications, reply, work: 0 }
    }

    /// Executes a command and returns its reply. After an error, the draft may have a change that the steps lack.
    pub(super) fn call(&mut self, arguments: Arguments<'_>, protocol: Protocol) -> Result<Vec<u8>, Limit> {
        self.meter.charge(COMMAND_WORK + ARGUMENT_WORK * arguments.len())?;
        let mut copies = Held::new(self.meter);
        copies.add(ARGUMENT_COPIES * arguments.from(0).map(<[u8]>::len).sum::<usize>())?;
        let mut reply = Vec::new();
        let writer = &mut Writer::new(&mut reply, protocol);
        let command = match self.admit(arguments) {
            Ok(command) => command,
            Err(text) => return Ok(format!("-ERR {text}\r\n").into_bytes()),
        };
        let mut all_keys = AllKeys { draft: &mut self.draft, meter: self.meter, accessed: self.accessed };
        match command.id {
            Id::Keys => all_keys.keys(writer, arguments.get(1))?,
            Id::Scan => all_keys.scan(writer, arguments)?,
            Id::DbSize => all_keys.count(writer)?,
            Id::Time => write_time(writer, self.draft.time() * 1_000),
            Id::Info => writer.verbatim(
                format!("# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:cluster\r\n").as_bytes(),
            ),
            // Below its level, the frontend refuses it.
            Id::Publish(is_shard) if command.level <= self.level => {
                self.publish(writer, is_shard, arguments)?
            }
            _ => match self.caller.translate(arguments, protocol) {
                Ok(request) => self.run(writer, command, arguments, request)?,
                // The table has no arities of subcommands.
                Err(reply)
                    if reply.starts_with(b"-ERR wrong number of arguments") && reply.contains(&b'|') =>
                {
                    writer.error(format!("ERR {WRONG_ARITY}"));
                }
                Err(reply) => return Ok(reply),
            },
        }
        Ok(reply)
    }

    /// Finds the command, or says why this script may not call it.
    fn admit(&mut self, arguments: Arguments<'_>) -> Result<&'static Command, &'static str> {
        let command = table::find(arguments.get(0)).ok_or("Unknown Redis command called from script")?;
        if !table::fits(command.arity, arguments.len()) {
            return Err(WRONG_ARITY);
        }
        if !command.is_for_scripts() {
            return Err("This Redis command is not allowed from script");
        }
        if self.is_read_only && (command.is_write() || matches!(command.id, Id::Publish(_))) {
            return Err("Write commands are not allowed from read-only scripts.");
        }
        for slot in command.keys_of(arguments).map(slot_of) {
            if !(self.slots.0..=self.slots.1).contains(&slot) || *self.slot.get_or_insert(slot) != slot {
                return Err("Script attempted to access a non local key in a cluster node");
            }
        }
        Ok(command)
    }

    /// The message leaves later, so the number of receivers is unknown.
    fn publish(
        &mut self,
        writer: &mut Writer<'_>,
        is_shard: bool,
        arguments: Arguments<'_>,
    ) -> Result<(), Limit> {
        if let Some(text) = Kind::Channel.refusal_of(arguments.get(1)) {
            writer.error(text);
            return Ok(());
        }
        let publication = Publication::new(is_shard, arguments.get(1), arguments.get(2));
        self.held.add(ARGUMENT_COPIES * publication.bytes())?;
        self.publications.extend_from_slice(publication.encoded());
        writer.integer(0);
        Ok(())
    }

    /// Runs a command on the draft.
    fn run(
        &mut self,
        writer: &mut Writer<'_>,
        command: &Command,
        arguments: Arguments<'_>,
        Captured { is_write, body, shape }: Captured,
    ) -> Result<(), Limit> {
        let keys: Vec<&[u8]> = command.keys_of(arguments).collect();
        keys.iter().try_for_each(|key| self.copy_key(key))?;
        if self.peek(writer, &keys, shape)? {
            return Ok(());
        }
        let body = if command.id == Id::Del { self.deletion_of_present(&keys)? } else { body };
        let growth = if is_write { Growth::of(&body) } else { Growth::default() };
        let built_key = keys.first().filter(|_| growth.padding_bytes > 0 || growth.stores > 0);
        let bytes_before = built_key.filter(|_| growth.padding_bytes > 0).map_or(0, |key| self.bytes_in(key));
        let (mut reply, reply_bytes_max) = (Vec::new(), self.meter.free_bytes() / REPLY_COPIES);
        let ((), oversized) = self.metered(|draft| {
            with_reply_limit(reply_bytes_max, || match is_write {
                true => draft.command(&keys, &body, &mut reply),
                false => draft.query(&keys, &body, &mut reply),
            })
        })?;
        if oversized.is_some() {
            return Err(self.meter.stop(Limit::Memory));
        }
        Held::new(self.meter).add(reply.len())?;
        let step = if is_write { log_form(command.id, &keys, self.draft.pinned(body), &reply) } else { None };
        // Each step ends up in the draft and in the entry, too.
        let step_bytes = step.as_ref().map_or(0, |step| ARGUMENT_COPIES * step.len());
        let built = built_key.map_or(0, |key| self.bytes_in(key).saturating_sub(bytes_before));
        self.held.add(step_bytes + built)?;
        self.steps.extend(step);
        shape.write(writer, &reply);
        Ok(())
    }

    /// Answers STRLEN or GETRANGE, whose query would copy the whole string. Returns whether it has.
    fn peek(&self, writer: &mut Writer<'_>, keys: &[&[u8]], shape: ReplyShape) -> Result<bool, Limit> {
        let (ReplyShape::Length | ReplyShape::Range(..), [key]) = (shape, keys) else { return Ok(false) };
        let Some(string) = self.draft.string(key) else { return Ok(false) };
        if let ReplyShape::Range(from, to) = shape {
            let part = substring(string, from, to);
            Held::new(self.meter).add(REPLY_COPIES * part.len())?;
            writer.bulk(part);
        } else {
            writer.integer(string.len() as i64);
        }
        Ok(true)
    }

    /// Brings one of a command's keys into the draft, which copies strings. A command can name thousands.
    fn copy_key(&mut self, key: &[u8]) -> Result<(), Limit> {
        if self.draft.has(key) {
            return Ok(());
        }
        self.meter.charge(KEY_WORK)?;
        self.accessed += 1;
        let (mut request, mut reply) = (Vec::new(), Vec::new());
        AnyQuery::Basic(Query::Get { key }).encode(&mut request);
        let ((), string) =
            self.metered(|draft| with_reply_limit(0, || draft.query(&[key], &request, &mut reply)))?;
        self.held.add(KEY_BYTES + ARGUMENT_COPIES * key.len() + string.map_or(0, |string| string.bytes_min))
    }

    /// A DEL of only the keys that exist. Job queues delete every key that a job might have, and an entry's size is limited.
    fn deletion_of_present(&mut self, keys: &[&[u8]]) -> Result<Vec<u8>, Limit> {
        let (mut present, mut payload) = (Vec::new(), Vec::new());
        for key in keys {
            let (mut request, mut reply) = (Vec::new(), Vec::new());
            AnyQuery::Type { key }.encode(&mut request);
            self.metered(|draft| draft.query(&[key], &request, &mut reply))?;
            present.extend((Reply::decode(&reply) != Ok(Reply::Nil)).then_some(*key));
        }
        let keys = if present.is_empty() { &keys[..1] } else { &present };
        AnyCommand::Basic(logdrive::kv::Command::Delete { keys }).encode_timed(&mut payload);
        Ok(payload)
    }

    /// Charges for what the draft does. It refuses beforehand what the script cannot afford.
    fn metered<T>(&mut self, work: impl FnOnce(&mut Draft<'m>) -> T) -> Result<T, Limit> {
        let before = self.draft.work();
        self.draft.limit_work(self.meter.work_left().saturating_mul(DRAFT_NANOS_PER_WORK));
        let result = work(&mut self.draft);
        self.meter
            .charge((self.draft.work() - before).div_ceil(DRAFT_NANOS_PER_WORK) as usize)
            .map(|()| result)
    }

    /// The memory that a key takes.
    fn bytes_in(&mut self, key: &[u8]) -> usize {
        let (mut request, mut reply) = (Vec::new(), Vec::new());
        AnyQuery::Memory { key }.encode(&mut request);
        self.draft.query(&[key], &request, &mut reply);
        if let Ok(Reply::Integer(bytes)) = Reply::decode(&reply) { bytes as usize } else { 0 }
    }
}
