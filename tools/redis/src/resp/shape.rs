//! Converts state machine replies to RESP. Many commands differ only in this conversion.

use logdrive::kv::{Failure, Reply, Token, Tokens, Values, substring};
use logdrive_port::resp::request::decimal;

use crate::budget::SMALL_BYTES;
use crate::resp::number::Float;
use crate::resp::reply::{Protocol, Writer, double_text};

/// How the key-value machine's reply is presented to the client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyShape {
    /// Unchanged.
    #[default]
    Plain,
    /// Whether something was set, as a number.
    WasSet,
    /// The length of a value.
    Length,
    /// An inclusive byte range of a value. Negative positions count from the end.
    Range(i64, i64),
    /// The type of a key.
    Type,
    /// Milliseconds converted to seconds. Negative numbers are unchanged.
    Seconds,
    /// Whether an expiry was removed, on a feature level where keys have none.
    ExpiryRemoved,
    /// This error in place of a string.
    RefusedIfPresent(&'static str),
    /// The error for adding infinity to a string.
    InfiniteSum,
    /// An empty scan if a collection's length is 0, and otherwise this error.
    RefusedScan(Failure),
    /// The score after ZADD with NX and INCR, which leaves an existing member alone even if the sum would be NaN.
    NewScore,
    /// OK, regardless of the result.
    Done,
    /// Names, each followed by its value.
    Map,
    /// The same, as a list of pairs in RESP3.
    Pairs,
    Set,
    Integers,
    /// An array, or a null array if there is no result.
    ListOrNone,
    /// A key and the elements popped from it.
    Popped,
    /// The same with scores.
    PoppedScored,
    /// A key, a member and its score, or a null array.
    KeyAndScored,
    /// A step of a blocking command.
    Wait,
    /// A cursor and a batch of results.
    Scan,
    /// The same with scores.
    ScanScored,
    Score,
    Scores,
    /// Members, each followed by its score; pairs in RESP3.
    Scored,
    /// The same, flat in RESP3, too.
    ScoredFlat,
    /// An index, and a score.
    RankScored,
    /// A value that holds [`Tokens`], or a null array if there is no result.
    Nested,
    /// The replies to the commands of a transaction; see [`write_all`].
    Transaction,
    /// The same, left in the state machine's encoding, to be mixed with other replies.
    Steps,
    /// The versions of watched keys.
    Watch,
    /// The result of running a script.
    Script,
    /// Whether its writes took effect.
    ScriptWrites,
}

impl ReplyShape {
    /// Writes a reply. Errors pass through unchanged, whatever the shape.
    pub(crate) fn write(self, writer: &mut Writer<'_>, reply: &[u8]) {
        if reply.len() > SMALL_BYTES && !matches!(self, ReplyShape::Length | ReplyShape::Range(..)) {
            // Growing by doubling would copy it several times.
            writer.reserve(reply.len() + reply.len() / 16);
        }
        let reply = match Reply::decode(reply) {
            Ok(Reply::Values(_) | Reply::Nil) if self == ReplyShape::Steps => return writer.encoded(reply),
            Ok(reply) => reply,
            Err(error) => return writer.error(format!("ERR the state machine's reply is {error}")),
        };
        match (self, reply) {
            (ReplyShape::WasSet, Reply::Ok) => writer.integer(1),
            (ReplyShape::WasSet, Reply::Nil) | (ReplyShape::Length, Reply::Nil) => writer.integer(0),
            (ReplyShape::Length, Reply::Value(value)) => writer.integer(value.len() as i64),
            (ReplyShape::Range(..), Reply::Nil) => writer.bulk(b""),
            (ReplyShape::Range(from, to), Reply::Value(value)) => writer.bulk(substring(value, from, to)),
            (ReplyShape::Type, Reply::Value(name)) => writer.simple(&String::from_utf8_lossy(name)),
            (ReplyShape::Type, Reply::Nil) => writer.simple("none"),
            (ReplyShape::Seconds, Reply::Integer(millis @ 0..)) => {
                writer.integer(millis.saturating_add(500) / 1_000)
            }
            (ReplyShape::ExpiryRemoved, Reply::Integer(_)) => writer.integer(0),
            (ReplyShape::Done, Reply::Integer(_)) | (ReplyShape::Watch, Reply::Value(_)) => {
                writer.simple("OK")
            }
            (ReplyShape::ListOrNone | ReplyShape::Popped | ReplyShape::PoppedScored, Reply::Nil) => {
                writer.null_array()
            }
            (ReplyShape::KeyAndScored, Reply::Nil) => writer.null_array(),
            (ReplyShape::Nested, Reply::Nil) => writer.null_array(),
            (ReplyShape::Nested, Reply::Value(tokens)) => {
                Tokens::new(tokens).for_each(|token| write_token(writer, token))
            }
            (ReplyShape::Score | ReplyShape::NewScore, Reply::Value(score)) => writer.double(double(score)),
            (ReplyShape::NewScore, Reply::Failed(Failure::NotANumber)) => writer.null(),
            (ReplyShape::RefusedIfPresent(text), Reply::Value(_)) => writer.error(text),
            (ReplyShape::InfiniteSum, Reply::Value(value))
                if !Float::parse(value).is_some_and(|it| it.is_proper) =>
            {
                writer.error(Failure::NotADecimal.to_string())
            }
            (ReplyShape::InfiniteSum, Reply::Value(_) | Reply::Nil) => {
                writer.error(Failure::DecimalOverflow.to_string())
            }
            (ReplyShape::RefusedScan(_), Reply::Integer(0)) => {
                writer.array(2);
                writer.bulk("0");
                writer.array(0);
            }
            (ReplyShape::RefusedScan(failure), Reply::Integer(_)) => writer.error(failure.to_string()),
            (_, Reply::Values(values)) => self.write_values(writer, values),
            (_, reply) => write_plain(writer, reply),
        }
    }
}

impl ReplyShape {
    fn write_values(self, writer: &mut Writer<'_>, mut values: Values<'_>) {
        let is_nested = writer.protocol() == Protocol::Resp3;
        match self {
            ReplyShape::Map => writer.map(values.left() / 2),
            ReplyShape::Pairs | ReplyShape::Scored if is_nested => writer.array(values.left() / 2),
            ReplyShape::Set => writer.set(values.left()),
            ReplyShape::Scan | ReplyShape::ScanScored | ReplyShape::Popped | ReplyShape::PoppedScored => {
                writer.array(2);
                writer.bulk(values.next().flatten().unwrap_or_default());
                let pairs = self == ReplyShape::PoppedScored;
                writer.array(if pairs { values.left() / 2 } else { values.left() });
            }
            _ => writer.array(values.left()),
        }
        for (n, value) in values.enumerate() {
            let is_second = n % 2 == 1;
            let is_pair = self == ReplyShape::PoppedScored
                || is_nested && matches!(self, ReplyShape::Pairs | ReplyShape::Scored);
            if is_pair && !is_second {
                writer.array(2);
            }
            let Some(value) = value else {
                writer.null();
                continue;
            };
            match self {
                ReplyShape::Integers => writer.integer(decimal(value).unwrap_or_default()),
                ReplyShape::RankScored if !is_second => writer.integer(decimal(value).unwrap_or_default()),
                ReplyShape::KeyAndScored if n == 2 => writer.double(double(value)),
                ReplyShape::Scores => writer.double(double(value)),
                ReplyShape::ScanScored if is_second => writer.bulk(double_text(double(value))),
                ReplyShape::Scored
                | ReplyShape::ScoredFlat
                | ReplyShape::PoppedScored
                | ReplyShape::RankScored
                    if is_second =>
                {
                    writer.double(double(value));
                }
                _ => writer.bulk(value),
            }
        }
    }
}

/// Writes any reply. The commands of a transaction have `shapes`.
#[inline]
pub(crate) fn write_all(writer: &mut Writer<'_>, shape: ReplyShape, shapes: &[ReplyShape], reply: &[u8]) {
    if shape != ReplyShape::Transaction {
        return shape.write(writer, reply);
    }
    match Reply::decode(reply) {
        Ok(Reply::Values(replies)) => {
            writer.array(replies.left());
            for (shape, reply) in shapes.iter().zip(replies) {
                shape.write(writer, reply.unwrap_or_default());
            }
        }
        Ok(Reply::Nil) => writer.null_array(),
        _ => ReplyShape::Plain.write(writer, reply),
    }
}

/// Decodes a score from the state machine.
fn double(bytes: &[u8]) -> f64 {
    bytes.try_into().map_or(f64::NAN, f64::from_le_bytes)
}

fn write_token(writer: &mut Writer<'_>, token: Token<'_>) {
    match (token, writer.protocol()) {
        (Token::Array(len), _) | (Token::Keyed(len), Protocol::Resp2) => writer.array(len as usize),
        (Token::Map(len) | Token::Keyed(len), _) => writer.map(len as usize),
        (Token::Pair, Protocol::Resp2) => writer.array(2),
        (Token::Pair, Protocol::Resp3) => {}
        (Token::Text(text), _) => writer.bulk(text),
        (Token::Error(text), _) => writer.error(text),
        (Token::Integer(number), _) => writer.integer(number),
        (Token::NilArray, _) => writer.null_array(),
        _ => writer.null(),
    }
}

fn write_plain(writer: &mut Writer<'_>, reply: Reply<'_>) {
    match reply {
        Reply::Ok => writer.simple("OK"),
        Reply::Nil => writer.null(),
        Reply::Integer(number) => writer.integer(number),
        Reply::Value(value) => writer.bulk(value),
        Reply::Values(values) => {
            writer.array(values.left());
            for value in values {
                match value {
                    Some(value) => writer.bulk(value),
                    None => writer.null(),
                }
            }
        }
        Reply::Failed(failure) => writer.error(failure.to_string()),
    }
}
