//! Parses the blocking commands, and implements CLIENT UNBLOCK. `connection::waiting` does the waiting.

use std::ops::Range;
use std::time::Duration;

use logdrive::kv::{AnyCommand, Operation};
use logdrive_port::resp::request::{Arguments, decimal, is};
use logdrive_shard::Moment;

use super::{NOT_AN_INTEGER, SYNTAX};
use crate::backend::Backend;
use crate::blocking::request::{KEYS_MAX, Request, Source, stream_id};
use crate::blocking::room::Unblock;
use crate::connection::Connection;
use crate::connection::request_order::EngineRequest;
use crate::context::CoreContext;
use crate::resp::shape::ReplyShape;
use crate::slots::common_slot;
use crate::table::Command;

const LIST_ENDS: [&str; 2] = ["left", "right"];

impl Connection {
    /// The blocking form of `operation`. In a transaction or a script, it does not wait.
    pub(super) fn blocking_pop<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        command: &Command,
        operation: Operation,
        arguments: Arguments<'_>,
    ) {
        let request = match parse_pop(operation, arguments) {
            Ok(request) => request,
            Err(text) => return self.error(context, text),
        };
        let Some(slot) = common_slot(command.keys_of(arguments)) else { return self.cross_slot(context) };
        if self.transaction.is_none() && context.backend.capture().is_none() {
            return self.wait_for_keys(context, now, slot, request);
        }
        request.with_arguments(&Vec::from_iter(0..request.keys.len()), |arguments| {
            let take = EngineRequest::Write(AnyCommand::Call { operation: request.operation, arguments });
            self.submit_as(context, now, slot, take, request.shape);
        });
    }

    /// XREAD and XREADGROUP.
    pub(super) fn read_streams<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        command: &Command,
        operation: Operation,
        arguments: Arguments<'_>,
    ) {
        let options = ReadOptions::parse(arguments);
        if options.block.is_some() && context.backend.capture().is_some() {
            let text = [b"ERR ", arguments.get(0), b" command is not allowed with BLOCK option from scripts"];
            return self.error(context, text.concat());
        }
        let request = options.request(operation, arguments).filter(|_| self.transaction.is_none());
        match request.zip(common_slot(command.keys_of(arguments))) {
            Some((request, slot)) => self.wait_for_keys(context, now, slot, request),
            None => self.call(context, now, command, operation, arguments),
        }
    }

    fn wait_for_keys<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        slot: u16,
        mut request: Request,
    ) {
        if request.keys.len() > KEYS_MAX {
            return self.error(context, format!("ERR a blocking command may name at most {KEYS_MAX} keys"));
        }
        request.drop_repeated_keys();
        self.submit_wait(context, now, slot, request);
    }

    /// CLIENT UNBLOCK id [TIMEOUT | ERROR].
    pub(super) fn unblock_client<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        arguments: Arguments<'_>,
    ) {
        let how = match arguments.from(3).next() {
            Some(word) if is(word, "error") => Unblock::Error,
            Some(word) if !is(word, "timeout") => {
                return self.error(context, "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR");
            }
            _ => Unblock::Timeout,
        };
        let Some(id) = decimal(arguments.get(2)) else { return self.error(context, NOT_AN_INTEGER) };
        let client = u64::try_from(id).ok().and_then(|id| context.shared.clients.find(id));
        let is_done = client.is_some_and(|client| context.shared.room.unblock(client.ticket(), how));
        self.reply(context, |writer| writer.integer(is_done.into()));
    }
}

/// The options of a read of streams, up to the first that is unknown.
#[derive(Default)]
struct ReadOptions<'a> {
    block: Option<&'a [u8]>,
    count: Option<&'a [u8]>,
    /// The group and the consumer.
    reader: Option<[&'a [u8]; 2]>,
    skips_ack: bool,
    /// The position of the first key.
    keys_at: Option<usize>,
}

impl<'a> ReadOptions<'a> {
    fn parse(arguments: Arguments<'a>) -> ReadOptions<'a> {
        let (mut options, mut rest) = (ReadOptions::default(), arguments.from(1));
        while let Some(word) = rest.next() {
            match () {
                _ if is(word, "block") => options.block = rest.next(),
                _ if is(word, "count") => options.count = rest.next(),
                _ if is(word, "group") => options.reader = rest.next().zip(rest.next()).map(Into::into),
                _ if is(word, "noack") => options.skips_ack = true,
                _ => {
                    options.keys_at = is(word, "streams").then(|| arguments.len() - rest.len());
                    break;
                }
            }
        }
        options
    }

    /// `None` if the read never waits, or is malformed. The state machine then answers it as it is.
    fn request(&self, operation: Operation, arguments: Arguments<'_>) -> Option<Request> {
        let millis = u64::try_from(decimal(self.block?)?).ok()?;
        let count = self.count.map_or(Some(0), decimal)?;
        let keys_at = self.keys_at?;
        let keys = Some(arguments.len() - keys_at).filter(|len| *len > 0 && len.is_multiple_of(2))? / 2;
        let mut ids = arguments.from(keys_at + keys);
        let (source, options) = match (operation, self.reader) {
            (Operation::XRead, None) if !self.skips_ack => {
                let ids = ids.map(|id| if id == b"$" { Some(None) } else { stream_id(id).map(Some) });
                (Source::Streams(ids.collect::<Option<_>>()?), Vec::new())
            }
            (Operation::XReadGroup, Some([group, consumer])) if ids.all(|id| id == b">") => {
                let options =
                    [b"group", group, consumer].into_iter().chain(self.skips_ack.then_some(&b"noack"[..]));
                (Source::Group(group.into()), options.map(<[u8]>::to_vec).collect())
            }
            _ => return None,
        };
        Some(Request {
            operation,
            source,
            keys: arguments.from(keys_at).take(keys).map(Into::into).collect(),
            options,
            count: (count > 0).then(|| u32::try_from(count).unwrap_or(u32::MAX)),
            shape: ReplyShape::Nested,
            timeout: (millis > 0).then(|| Duration::from_millis(millis)),
        })
    }
}

/// Checks the arguments in the same order as Redis, so that the first error is the same.
fn parse_pop(operation: Operation, arguments: Arguments<'_>) -> Result<Request, &'static str> {
    use Operation::*;
    let last = arguments.len() - 1;
    let texts = |range: Range<usize>| range.map(|at| arguments.get(at));
    let request = |operation, keys, options, shape, timeout_at| {
        let (keys, timeout) = (texts(keys).map(Into::into).collect(), seconds(arguments.get(timeout_at))?);
        let source = if operation == ZMPop { Source::Sorted } else { Source::List };
        Ok(Request { operation, source, keys, options, count: Some(1), shape, timeout })
    };
    let copies = |range| texts(range).map(<[u8]>::to_vec).collect();
    match operation {
        LPop => request(LMPop, 1..last, vec![b"left".to_vec()], ReplyShape::ListOrNone, last),
        RPop => request(LMPop, 1..last, vec![b"right".to_vec()], ReplyShape::ListOrNone, last),
        ZPopMin => request(ZMPop, 1..last, vec![b"min".to_vec()], ReplyShape::KeyAndScored, last),
        ZPopMax => request(ZMPop, 1..last, vec![b"max".to_vec()], ReplyShape::KeyAndScored, last),
        LMove if !texts(3..5).all(|end| is_one_of(end, LIST_ENDS)) => Err(SYNTAX),
        LMove | RPopLPush => request(operation, 1..2, copies(2..last), ReplyShape::Plain, last),
        _ => {
            let (ends, shape) = match operation {
                LMPop => (LIST_ENDS, ReplyShape::Popped),
                _ => (["min", "max"], ReplyShape::PoppedScored),
            };
            let (end_at, count) = parse_counted(arguments, ends)?;
            Ok(Request {
                count: Some(count),
                ..request(operation, 3..end_at, copies(end_at..last + 1), shape, 1)?
            })
        }
    }
}

/// Checks `timeout numkeys key... end [COUNT count]`. Returns the position of `end`, and the count.
fn parse_counted(arguments: Arguments<'_>, ends: [&str; 2]) -> Result<(usize, u32), &'static str> {
    let positive = |text| decimal(text).filter(|number| *number > 0);
    let keys = positive(arguments.get(2)).ok_or("ERR numkeys should be greater than 0")?;
    let end_at = usize::try_from(keys).unwrap_or(usize::MAX).saturating_add(3);
    let mut rest = arguments.from(end_at);
    rest.next().filter(|end| is_one_of(end, ends)).ok_or(SYNTAX)?;
    let count = match (rest.next(), rest.next()) {
        (None, _) => 1,
        (Some(word), Some(count)) if is(word, "count") => {
            positive(count).ok_or("ERR count should be greater than 0")?
        }
        _ => return Err(SYNTAX),
    };
    if rest.next().is_some() { Err(SYNTAX) } else { Ok((end_at, u32::try_from(count).unwrap_or(u32::MAX))) }
}

fn is_one_of(argument: &[u8], words: [&str; 2]) -> bool {
    words.iter().any(|word| is(argument, word))
}

/// Parses a timeout, and rounds it up to milliseconds. 0 means for ever.
fn seconds(text: &[u8]) -> Result<Option<Duration>, &'static str> {
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
    // A finite number may not overflow.
    let is_valid =
        |number: &f64| !number.is_nan() && number.is_finite() == text.iter().any(u8::is_ascii_digit);
    let millis = (number.filter(is_valid).ok_or("ERR timeout is not a float or out of range")? * 1e3).ceil();
    // Redis says the same of a number that is too large for its milliseconds.
    if !(0.0..=i64::MAX as f64).contains(&millis) {
        return Err("ERR timeout is negative");
    }
    Ok((millis > 0.0).then(|| Duration::from_millis(millis as u64)))
}
