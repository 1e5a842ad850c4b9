//! Helpers that encode the result of an operation.

use crate::reply::{Failure, Reply, put_values};

/// The result of an operation. A failure changes nothing.
pub(super) type Outcome = Result<(), Failure>;

pub(super) fn reply_integer(reply: &mut Vec<u8>, number: usize) -> Outcome {
    Reply::Integer(number as i64).encode(reply);
    Ok(())
}

pub(super) fn reply_value(reply: &mut Vec<u8>, value: Option<&[u8]>) -> Outcome {
    value.map_or(Reply::Nil, Reply::Value).encode(reply);
    Ok(())
}

/// Replies with a list of values, none of them nil.
pub(super) fn reply_values<'v>(reply: &mut Vec<u8>, values: impl Iterator<Item = &'v [u8]>) -> Outcome {
    put_values(reply, values.map(Some));
    Ok(())
}
