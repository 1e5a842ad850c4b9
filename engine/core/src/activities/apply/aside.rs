//! Going on after a helper thread has done its task.

use crate::api::{Error, ReadPolicy};
use crate::owners::apply::helpers::{Helpers, LongRead};
use crate::parts::Parts;

/// Answers the reads whose tasks have ended, and queues the groups that waited.
#[inline]
pub(super) fn poll_helpers(parts: &mut Parts, helpers: &mut Helpers) {
    while let Some(((slot, read), outcome)) = helpers.poll(parts.now) {
        let Some(LongRead { from, request_bytes, applied, age }) = read else {
            // After a panic the core applies the entry itself, and deals with what happens then.
            parts.groups.queue_apply(slot);
            continue;
        };
        match outcome {
            Ok(mut reply) => {
                ReadPolicy::append_age(age, &mut reply);
                parts.requests.finish(from, request_bytes, Ok(applied), &reply);
            }
            Err(message) => {
                tracing::error!(slot, message, "the state machine panicked during a read");
                parts.requests.finish(from, request_bytes, Err(Error::QueryFailed), &[]);
            }
        }
        parts.groups.queue_reads(slot);
    }
}
