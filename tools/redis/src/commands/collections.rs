//! Commands on hashes, sets, lists and sorted sets. The state machine parses their arguments; this module locates their keys and
//! chooses the shape of their replies.

use logdrive::kv::{AnyCommand, AnyQuery, Operation};
use logdrive_port::resp::request::{Arguments, decimal, is};
use logdrive_shard::Moment;

use super::checks::{Refusal, add_options, check};
use crate::backend::Backend;
use crate::connection::Connection;
use crate::connection::request_order::EngineRequest;
use crate::context::CoreContext;
use crate::resp::shape::ReplyShape;
use crate::slots::common_slot;
use crate::table::{Command, Id};

impl Connection {
    /// Submits a command on a collection.
    pub(crate) fn call<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        command: &Command,
        operation: Operation,
        arguments: Arguments<'_>,
    ) {
        if operation == Operation::HSet && !arguments.len().is_multiple_of(2) {
            return self.wrong_arity(context, command.name);
        }
        let mut keys = command.keys_of(arguments).peekable();
        let slot = match keys.peek() {
            Some(_) => common_slot(keys),
            // The key count is invalid; the state machine reports the error.
            None => Some(0),
        };
        let Some(slot) = slot else { return self.cross_slot(context) };
        let shape = if command.id == Id::HMSet { ReplyShape::Done } else { shape_of(operation, arguments) };
        let mut arguments: Vec<&[u8]> = arguments.from(1).collect();
        let rewrites = match check(operation, &mut arguments) {
            Ok(rewrites) => rewrites,
            Err(Refusal::Arity) => return self.wrong_arity(context, command.name),
            Err(Refusal::Failed(failure)) => return self.error(context, failure.to_string()),
            Err(Refusal::Text(text)) => return self.error(context, text),
            Err(Refusal::ScanOptions(failure)) => {
                let operation = match operation {
                    Operation::HScan => Operation::HLen,
                    Operation::SScan => Operation::SCard,
                    _ => Operation::ZCard,
                };
                let len = EngineRequest::Read(AnyQuery::Call { operation, arguments: &arguments[..1] });
                return self.submit_as(context, now, slot, len, ReplyShape::RefusedScan(failure));
            }
        };
        rewrites.iter().for_each(|(at, text)| arguments[*at] = text.as_bytes());
        let operation = match operation.is_write() {
            true => EngineRequest::Write(AnyCommand::Call { operation, arguments: &arguments }),
            false => EngineRequest::Read(AnyQuery::Call { operation, arguments: &arguments }),
        };
        self.submit_as(context, now, slot, operation, shape);
    }
}

/// The shape of a command's reply.
fn shape_of(operation: Operation, arguments: Arguments<'_>) -> ReplyShape {
    let len = arguments.len();
    // Look for an option after the required arguments, so that a key is not mistaken for one.
    let has = |option: &str, from: usize| arguments.from(from).any(|argument| is(argument, option));
    let adds_with = |option: &str| add_options(arguments.from(2)).any(|argument| is(argument, option));
    let behind_keys =
        || decimal(arguments.get(1)).map_or(len, |count| count.clamp(0, len as i64) as usize + 2);
    let with_scores =
        |from: usize| if has("withscores", from) { ReplyShape::Scored } else { ReplyShape::Plain };
    match operation {
        Operation::HGetAll => ReplyShape::Map,
        Operation::HRandField if has("withvalues", 3) => ReplyShape::Pairs,
        Operation::SMembers | Operation::SInter | Operation::SUnion | Operation::SDiff => ReplyShape::Set,
        Operation::SPop if len > 2 => ReplyShape::Set,
        Operation::SMIsMember | Operation::BitField | Operation::BitFieldRo => ReplyShape::Integers,
        Operation::LPos if has("count", 3) => ReplyShape::Integers,
        Operation::LPop | Operation::RPop if len > 2 => ReplyShape::ListOrNone,
        Operation::LMPop => ReplyShape::Popped,
        Operation::ZMPop => ReplyShape::PoppedScored,
        Operation::HScan | Operation::SScan => ReplyShape::Scan,
        Operation::ZScan => ReplyShape::ScanScored,
        Operation::ZScore | Operation::ZIncrBy => ReplyShape::Score,
        Operation::ZAdd if adds_with("incr") && adds_with("nx") => ReplyShape::NewScore,
        Operation::ZAdd if adds_with("incr") => ReplyShape::Score,
        Operation::ZMScore => ReplyShape::Scores,
        Operation::ZRank | Operation::ZRevRank if len > 3 => ReplyShape::RankScored,
        Operation::ZPopMin | Operation::ZPopMax if len > 2 => ReplyShape::Scored,
        Operation::ZPopMin | Operation::ZPopMax => ReplyShape::ScoredFlat,
        Operation::ZRandMember => with_scores(3),
        Operation::ZRange | Operation::ZRevRange | Operation::ZRangeByScore | Operation::ZRevRangeByScore => {
            with_scores(4)
        }
        Operation::ZUnion | Operation::ZInter | Operation::ZDiff => with_scores(behind_keys()),
        _ if operation.has_nested_reply() => ReplyShape::Nested,
        _ => ReplyShape::Plain,
    }
}
