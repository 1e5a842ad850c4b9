//! The table `redis`.

use logdrive_port::resp::request::Arguments;
use logdrive_shard::bytes::Reader;

use super::log;
use crate::info::REDIS_VERSION;
use crate::resp::reply::Protocol;
use crate::scripts::lua::{Error, Function, Index, Kind, Result, Stack};
use crate::scripts::memory::{Buffer, Held, message};
use crate::scripts::meter::{NUMBER_WORK, PARSED_BYTES};
use crate::scripts::numbers::{self, EXACT_DIGITS};
use crate::scripts::{store, values};
use crate::table::{self, Id};

pub(super) const FUNCTIONS: &[(&str, Function)] = &[
    ("call", |stack| if call(stack)? { Ok(1) } else { Err(Error::Thrown) }),
    ("pcall", |stack| call(stack).map(|_| 1)),
    ("error_reply", error_reply),
    ("status_reply", status_reply),
    ("sha1hex", sha1_hex),
    ("log", write_log),
    ("setresp", set_protocol),
    ("set_repl", set_replication),
    ("acl_check_cmd", check_rights),
    // Only effects are ever replicated, and there is no debugger.
    ("replicate_commands", |stack| stack.push_boolean(true).map(|_| 1)),
    ("breakpoint", |stack| stack.push_boolean(false).map(|_| 1)),
    ("debug", |_| Ok(0)),
];

const CONSTANTS: [(&str, u8); 9] = [
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
];

/// The price of a digest, besides its bytes.
const DIGEST_WORK: usize = 100;

pub(super) fn set_constants(stack: &mut Stack<'_>, library: Index) -> Result<()> {
    let version = REDIS_VERSION.split('.').fold(0.0, |sum, part| sum * 256.0 + part.parse().unwrap_or(0.0));
    let numbers = CONSTANTS.map(|(name, number)| (name, f64::from(number)));
    for (name, number) in numbers.into_iter().chain([("REDIS_VERSION_NUM", version)]) {
        stack.push_number(number)?;
        stack.set_field(library, name)?;
    }
    stack.push_text(REDIS_VERSION)?;
    stack.set_field(library, "REDIS_VERSION")
}

/// Pushes the reply to the command in the arguments. Returns whether it is no error.
fn call(stack: &mut Stack<'_>) -> Result<bool> {
    let (mut data, mut spans) = (Buffer::new(stack.meter), Vec::new());
    if let Some(problem) = read_command(stack, &mut data, &mut spans)? {
        return push_error(stack, problem).map(|_| false);
    }
    stack.truncate(0);
    let reply = (stack.session.execute)(Arguments::new(&data, &spans), stack.session.protocol.get())?;
    let mut held = Held::new(stack.meter);
    held.add(reply.len())?;
    values::push_reply(stack, &mut Reader::new(&reply))?;
    Ok(!reply.starts_with(b"-"))
}

/// Collects the arguments, or says what is wrong with them.
fn read_command(
    stack: &Stack<'_>,
    data: &mut Buffer<'_>,
    spans: &mut Vec<(u32, u32)>,
) -> Result<Option<&'static str>> {
    for n in 1..=stack.top() {
        let start = data.len() as u32;
        match stack.kind(n) {
            Kind::Text => data.put(stack.text(n).unwrap_or_default())?,
            Kind::Number => {
                stack.charge(NUMBER_WORK)?;
                data.put(numbers::text(stack.number_argument(n)?, EXACT_DIGITS).as_bytes())?;
            }
            _ => return Ok(Some("Lua redis lib command arguments must be strings or integers")),
        }
        spans.push((start, data.len() as u32));
    }
    Ok(spans.is_empty().then_some("Please specify at least one argument for this redis lib call"))
}

fn push_error(stack: &mut Stack<'_>, text: &str) -> Result<Index> {
    values::push_tagged_text(stack, "err", format!("ERR {text}").as_bytes())
}

fn throw(stack: &mut Stack<'_>, text: &str) -> Result<Index> {
    push_error(stack, text).and(Err(Error::Thrown))
}

fn only_text<'a>(stack: &mut Stack<'a>) -> Option<&'a [u8]> {
    (stack.top() == 1 && stack.kind(1) == Kind::Text).then(|| stack.pin(1))?
}

/// The first word is the error's code, unless it is the only one.
fn error_reply(stack: &mut Stack<'_>) -> Result<Index> {
    let Some(text) = only_text(stack).map(message) else {
        return push_error(stack, "wrong number or type of arguments").map(|_| 1);
    };
    let text = text.strip_prefix(b"-").unwrap_or(text);
    let (code, mut rest) =
        memchr::memchr(b' ', text).map_or((&b"ERR"[..], text), |at| (&text[..at], &text[at + 1..]));
    while let [b'\r' | b'\n', inner @ ..] | [inner @ .., b'\r' | b'\n'] = rest {
        rest = inner;
    }
    values::push_tagged_text(stack, "err", &[code, b" ", rest].concat()).map(|_| 1)
}

fn status_reply(stack: &mut Stack<'_>) -> Result<Index> {
    match only_text(stack) {
        Some(text) => values::push_tagged_text(stack, "ok", text).map(|_| 1),
        None => push_error(stack, "wrong number or type of arguments").map(|_| 1),
    }
}

fn sha1_hex(stack: &mut Stack<'_>) -> Result<Index> {
    if stack.top() != 1 {
        return throw(stack, "wrong number of arguments");
    }
    let text = stack.pin(1).unwrap_or_default();
    stack.charge(DIGEST_WORK + text.len() / PARSED_BYTES)?;
    stack.push_text(store::hex(store::digest_of(text))).map(|_| 1)
}

fn write_log(stack: &mut Stack<'_>) -> Result<Index> {
    stack.charge_parsing(1)?;
    match stack.number(1).map(numbers::truncated) {
        _ if stack.top() < 2 => return throw(stack, "redis.log() requires two arguments or more."),
        None => return throw(stack, "First argument must be a number (log level)."),
        Some(0..=3) => {}
        Some(_) => return throw(stack, "Invalid debug level."),
    }
    let mut line = Vec::new();
    for n in 2..=stack.top() {
        stack.charge(NUMBER_WORK)?;
        if let Some(text) = stack.pin(n).filter(|_| line.len() < log::LINE_BYTES_MAX) {
            line.extend((n > 2).then_some(b' '));
            line.extend_from_slice(&text[..text.len().min(log::LINE_BYTES_MAX)]);
        }
    }
    log::write(&line);
    Ok(0)
}

fn set_protocol(stack: &mut Stack<'_>) -> Result<Index> {
    stack.charge_parsing(1)?;
    match stack.number(1).map(numbers::truncated) {
        _ if stack.top() != 1 => return throw(stack, "redis.setresp() requires one argument."),
        Some(2) => stack.session.protocol.set(Protocol::Resp2),
        Some(3) => stack.session.protocol.set(Protocol::Resp3),
        _ => return throw(stack, "RESP version must be 2 or 3."),
    }
    Ok(0)
}

/// It has no effect: replicas must not diverge, so every write is replicated.
fn set_replication(stack: &mut Stack<'_>) -> Result<Index> {
    stack.charge_parsing(1)?;
    match stack.number(1).map_or(0, numbers::truncated) {
        _ if stack.top() != 1 => throw(stack, "redis.set_repl() requires one argument."),
        0..=3 => Ok(0),
        _ => throw(stack, "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE."),
    }
}

/// Whether the account could call a command in a script. It may read, or it could not have run this one.
fn check_rights(stack: &mut Stack<'_>) -> Result<Index> {
    let (mut data, mut spans) = (Buffer::new(stack.meter), Vec::new());
    if let Some(problem) = read_command(stack, &mut data, &mut spans)? {
        return throw(stack, problem);
    }
    match table::find(Arguments::new(&data, &spans).get(0)) {
        Some(command) => {
            let has_right =
                stack.session.may_write || !(command.is_write() || matches!(command.id, Id::Publish(_)));
            stack.push_boolean(has_right && command.is_for_scripts()).map(|_| 1)
        }
        None => throw(stack, "Invalid command passed to redis.acl_check_cmd()"),
    }
}
