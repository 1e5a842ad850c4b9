//! Commands on string values, and commands that take several keys.

use logdrive::kv::{AnyCommand, AnyQuery, Command, Condition, Expiry, Query};
use logdrive_port::resp::request::{Arguments, decimal};
use logdrive_shard::Moment;

use super::checks::{Increment, increment};
use super::expiry::take_expiry_option;
use super::{NOT_AN_INTEGER, SYNTAX};
use crate::backend::Backend;
use crate::connection::Connection;
use crate::connection::request_order::EngineRequest;
use crate::context::CoreContext;
use crate::resp::shape::ReplyShape;
use crate::slots::{common_slot, slot_of};
use crate::table::{self, Id};

/// A request with up to this many keys needs no allocation.
const KEYS_INLINE: usize = 16;

impl Connection {
    pub(crate) fn set<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        arguments: Arguments<'_>,
    ) {
        let (key, value) = (arguments.get(1), arguments.get(2));
        let (mut condition, mut get, mut ends) = (Condition::Always, false, None);
        let mut options = arguments.from(3);
        while let Some(option) = options.next() {
            match (option.to_ascii_uppercase().as_slice(), condition) {
                (b"NX", Condition::Always | Condition::IfAbsent) => condition = Condition::IfAbsent,
                (b"XX", Condition::Always | Condition::IfPresent) => condition = Condition::IfPresent,
                (b"GET", _) => get = true,
                _ if take_expiry_option(&mut ends, option, ("KEEPTTL", Expiry::Keep), &mut options) => {}
                _ => return self.error(context, SYNTAX),
            }
        }
        let expiry = match ends.map(|ends| ends.expiry("set")) {
            None => Expiry::Never,
            Some(Ok(expiry)) => expiry,
            Some(Err(text)) => return self.error(context, text),
        };
        let command = match expiry {
            // Keys never expire at lower feature levels, so there is no expiry to keep.
            Expiry::Keep if !context.has_time() => {
                AnyCommand::Basic(Command::Set { key, value, condition, get })
            }
            Expiry::Never => AnyCommand::Basic(Command::Set { key, value, condition, get }),
            _ if !context.has_time() => return self.needs_upgrade(context, "set with an expire time"),
            _ => AnyCommand::SetFor { key, value, condition, get, expiry },
        };
        self.submit(context, now, slot_of(key), EngineRequest::Write(command));
    }

    /// SETNX and GETSET.
    pub(super) fn set_one<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        id: Id,
        arguments: Arguments<'_>,
    ) {
        let (key, value) = (arguments.get(1), arguments.get(2));
        let (condition, get, shape) = match id {
            Id::SetNx => (Condition::IfAbsent, false, ReplyShape::WasSet),
            _ => (Condition::Always, true, ReplyShape::Plain),
        };
        let operation = EngineRequest::Write(AnyCommand::Basic(Command::Set { key, value, condition, get }));
        self.submit_as(context, now, slot_of(key), operation, shape);
    }

    pub(super) fn get_range<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        arguments: Arguments<'_>,
    ) {
        let (Some(from), Some(to)) = (decimal(arguments.get(2)), decimal(arguments.get(3))) else {
            return self.error(context, NOT_AN_INTEGER);
        };
        let key = arguments.get(1);
        self.submit_as(
            context,
            now,
            slot_of(key),
            EngineRequest::Read(AnyQuery::Basic(Query::Get { key })),
            ReplyShape::Range(from, to),
        );
    }

    pub(super) fn set_range<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        arguments: Arguments<'_>,
    ) {
        let (key, value) = (arguments.get(1), arguments.get(3));
        match decimal(arguments.get(2)).map(u64::try_from) {
            None => self.error(context, NOT_AN_INTEGER),
            Some(Err(_)) => self.error(context, "ERR offset is out of range"),
            Some(Ok(offset)) => {
                self.submit(
                    context,
                    now,
                    slot_of(key),
                    EngineRequest::Write(AnyCommand::SetRange { key, offset, value }),
                );
            }
        }
    }

    /// Submits a command whose reply depends only on whether the key exists.
    pub(super) fn submit_exists<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        key: &[u8],
        shape: ReplyShape,
    ) {
        self.submit_as(
            context,
            now,
            slot_of(key),
            EngineRequest::Read(AnyQuery::Basic(Query::Exists { keys: &[key] })),
            shape,
        );
    }

    pub(super) fn decrement<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        key: &[u8],
        by: &[u8],
    ) {
        match decimal(by).map(i64::checked_neg) {
            Some(None) => self.error(context, "ERR decrement would overflow"),
            by => self.increment(context, now, key, by.flatten()),
        }
    }

    pub(super) fn increment<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        key: &[u8],
        by: Option<i64>,
    ) {
        match by {
            Some(by) => self.submit(
                context,
                now,
                slot_of(key),
                EngineRequest::Write(AnyCommand::Basic(Command::Increment { key, by })),
            ),
            None => self.error(context, NOT_AN_INTEGER),
        }
    }

    pub(super) fn increment_decimal<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        key: &[u8],
        by: &[u8],
    ) {
        let checked = increment(by);
        let by = match &checked {
            Increment::Unchanged => by,
            Increment::Rewritten(by) => by.as_bytes(),
            Increment::Infinite => {
                let get = EngineRequest::Read(AnyQuery::Basic(Query::Get { key }));
                return self.submit_as(context, now, slot_of(key), get, ReplyShape::InfiniteSum);
            }
        };
        self.submit(
            context,
            now,
            slot_of(key),
            EngineRequest::Write(AnyCommand::IncrementDecimal { key, by }),
        );
    }

    /// DEL, EXISTS, MGET and their equivalents.
    pub(super) fn many<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        id: Id,
        arguments: Arguments<'_>,
    ) {
        let Some(slot) = common_slot(arguments.from(1)) else { return self.cross_slot(context) };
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
        let operation = match id {
            Id::Del => EngineRequest::Write(AnyCommand::Basic(Command::Delete { keys })),
            Id::Exists => EngineRequest::Read(AnyQuery::Basic(Query::Exists { keys })),
            _ => EngineRequest::Read(AnyQuery::Basic(Query::GetMany { keys })),
        };
        self.submit(context, now, slot, operation);
    }

    /// MSET and MSETNX.
    pub(super) fn set_many<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        command: &table::Command,
        arguments: Arguments<'_>,
    ) {
        let Some(slot) = common_slot(arguments.from(1).step_by(2)) else { return self.cross_slot(context) };
        if arguments.len().is_multiple_of(2) {
            return self.wrong_arity(context, command.name);
        }
        let keys = arguments.from(1).step_by(2);
        let pairs: Vec<(&[u8], &[u8])> = keys.zip(arguments.from(2).step_by(2)).collect();
        let command = match command.id {
            Id::MSet => AnyCommand::Basic(Command::SetMany { pairs: &pairs }),
            _ => AnyCommand::SetManyIfAbsent { pairs: &pairs },
        };
        self.submit(context, now, slot, EngineRequest::Write(command));
    }
}
