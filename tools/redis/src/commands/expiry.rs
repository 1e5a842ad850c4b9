//! Commands that set or query a key's expiry.

use logdrive::kv::{AnyCommand, AnyQuery, Condition, ExpireIf, Expiry, Query};
use logdrive_port::resp::request::{Arguments, decimal, is};
use logdrive_shard::Moment;

use crate::backend::Backend;
use crate::commands::{NOT_AN_INTEGER, SYNTAX};
use crate::connection::Connection;
use crate::connection::request_order::EngineRequest;
use crate::context::CoreContext;
use crate::resp::shape::ReplyShape;
use crate::slots::slot_of;
use crate::table::Unit;

/// An upper bound on any clock, in Unix milliseconds. An expiry that would overflow when added to it is refused, as Redis does
/// with its own clock.
const CLOCK_MAX: i64 = 1 << 42;

impl Unit {
    /// Returns `None` if the time overflows in milliseconds.
    fn expiry(self, number: i64) -> Option<Expiry> {
        let factor = if matches!(self, Unit::Seconds | Unit::SecondsAt) { 1_000 } else { 1 };
        let millis = number.checked_mul(factor)?;
        match self {
            Unit::Seconds | Unit::Millis => (millis <= i64::MAX - CLOCK_MAX).then_some(Expiry::After(millis)),
            Unit::SecondsAt | Unit::MillisAt => Some(Expiry::At(millis)),
        }
    }

    /// The unit of a SET or GETEX option.
    fn of_option(option: &[u8]) -> Option<Unit> {
        let units = [
            ("EX", Unit::Seconds),
            ("PX", Unit::Millis),
            ("EXAT", Unit::SecondsAt),
            ("PXAT", Unit::MillisAt),
        ];
        units.into_iter().find(|(name, _)| is(option, name)).map(|(_, unit)| unit)
    }
}

/// The expiry that a command's options request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpiryOption<'a> {
    /// KEEPTTL, PERSIST.
    Plain(Expiry),
    In(Unit, &'a [u8]),
}

impl ExpiryOption<'_> {
    /// Validates the option. The error names `command`.
    pub(super) fn expiry(self, command: &str) -> Result<Expiry, String> {
        match self {
            ExpiryOption::Plain(expiry) => Ok(expiry),
            ExpiryOption::In(unit, number) => {
                let number = decimal(number).ok_or(NOT_AN_INTEGER)?;
                let expiry = if number > 0 { unit.expiry(number) } else { None };
                expiry.ok_or_else(|| invalid_time(command))
            }
        }
    }
}

fn invalid_time(command: &str) -> String {
    format!("ERR invalid expire time in '{command}' command")
}

/// Consumes an expiry option, and returns whether it was a valid one. Different kinds of expiry option cannot be combined.
pub(super) fn take_expiry_option<'a>(
    ends: &mut Option<ExpiryOption<'a>>,
    option: &[u8],
    plain: (&str, Expiry),
    rest: &mut impl Iterator<Item = &'a [u8]>,
) -> bool {
    let found = match Unit::of_option(option) {
        Some(unit) => match rest.next() {
            Some(number) => ExpiryOption::In(unit, number),
            None => return false,
        },
        None if is(option, plain.0) => ExpiryOption::Plain(plain.1),
        None => return false,
    };
    let is_same_kind = match (*ends, found) {
        (None, _) => true,
        (Some(ExpiryOption::In(before, _)), ExpiryOption::In(now, _)) => before == now,
        (Some(before), now) => before == now,
    };
    *ends = Some(found);
    is_same_kind
}

impl Connection {
    /// SETEX and PSETEX.
    pub(crate) fn set_ex<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        unit: Unit,
        arguments: Arguments<'_>,
    ) {
        let name = if unit == Unit::Seconds { "setex" } else { "psetex" };
        let (key, value) = (arguments.get(1), arguments.get(3));
        match ExpiryOption::In(unit, arguments.get(2)).expiry(name) {
            Ok(expiry) => {
                let (condition, get) = (Condition::Always, false);
                let command = AnyCommand::SetFor { key, value, condition, get, expiry };
                self.submit(context, now, slot_of(key), EngineRequest::Write(command));
            }
            Err(text) => self.error(context, text),
        }
    }

    pub(crate) fn get_ex<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        arguments: Arguments<'_>,
    ) {
        let (key, mut ends) = (arguments.get(1), None);
        let mut options = arguments.from(2);
        while let Some(option) = options.next() {
            if !take_expiry_option(&mut ends, option, ("PERSIST", Expiry::Never), &mut options) {
                return self.error(context, SYNTAX);
            }
        }
        let operation = match ends.map(|ends| ends.expiry("getex")) {
            None => EngineRequest::Read(AnyQuery::Basic(Query::Get { key })),
            Some(Ok(expiry)) => EngineRequest::Write(AnyCommand::GetExpire { key, expiry }),
            // Redis looks at the key before the time.
            Some(Err(text)) => {
                let get = EngineRequest::Read(AnyQuery::Basic(Query::Get { key }));
                let text = if text == NOT_AN_INTEGER {
                    NOT_AN_INTEGER
                } else {
                    "ERR invalid expire time in 'getex' command"
                };
                return self.submit_as(context, now, slot_of(key), get, ReplyShape::RefusedIfPresent(text));
            }
        };
        self.submit(context, now, slot_of(key), operation);
    }

    /// EXPIRE, PEXPIRE, EXPIREAT and PEXPIREAT.
    pub(crate) fn expire<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        unit: Unit,
        arguments: Arguments<'_>,
    ) {
        let name = match unit {
            Unit::Seconds => "expire",
            Unit::Millis => "pexpire",
            Unit::SecondsAt => "expireat",
            Unit::MillisAt => "pexpireat",
        };
        let condition = match expire_condition(arguments) {
            Ok(condition) => condition,
            Err(text) => return self.error(context, text),
        };
        let Some(number) = decimal(arguments.get(2)) else { return self.error(context, NOT_AN_INTEGER) };
        let Some(expiry) = unit.expiry(number) else { return self.error(context, invalid_time(name)) };
        let key = arguments.get(1);
        self.submit(
            context,
            now,
            slot_of(key),
            EngineRequest::Write(AnyCommand::Expire { key, expiry, condition }),
        );
    }

    pub(crate) fn persist<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment, key: &[u8]) {
        let (expiry, condition) = (Expiry::Never, ExpireIf::default());
        match context.has_time() {
            true => self.submit(
                context,
                now,
                slot_of(key),
                EngineRequest::Write(AnyCommand::Expire { key, expiry, condition }),
            ),
            // Keys never expire at lower feature levels.
            false => self.submit_exists(context, now, key, ReplyShape::ExpiryRemoved),
        }
    }

    /// TTL, PTTL, EXPIRETIME and PEXPIRETIME.
    pub(crate) fn ttl<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        unit: Unit,
        key: &[u8],
    ) {
        let (query, shape) = match unit {
            Unit::Seconds => (AnyQuery::TimeLeft { key }, ReplyShape::Seconds),
            Unit::Millis => (AnyQuery::TimeLeft { key }, ReplyShape::Plain),
            Unit::SecondsAt => (AnyQuery::End { key }, ReplyShape::Seconds),
            Unit::MillisAt => (AnyQuery::End { key }, ReplyShape::Plain),
        };
        self.submit_as(context, now, slot_of(key), EngineRequest::Read(query), shape);
    }
}

fn expire_condition(arguments: Arguments<'_>) -> Result<ExpireIf, String> {
    let mut condition = ExpireIf::default();
    for option in arguments.from(3) {
        match option.to_ascii_uppercase().as_slice() {
            b"NX" => condition.endless = true,
            b"XX" => condition.ends = true,
            b"GT" => condition.later = true,
            b"LT" => condition.earlier = true,
            _ => return Err(format!("ERR Unsupported option {}", String::from_utf8_lossy(option))),
        }
    }
    let ExpireIf { endless, ends, later, earlier } = condition;
    if endless && (ends || later || earlier) {
        return Err("ERR NX and XX, GT or LT options at the same time are not compatible".to_owned());
    }
    if later && earlier {
        return Err("ERR GT and LT options at the same time are not compatible".to_owned());
    }
    Ok(condition)
}

#[cfg(test)]
mod tests;
