//! A limit on the size of replies, for callers that must find memory for a large one before it is built.

use std::cell::Cell;

/// How many values beyond the limit are measured. Measuring a whole collection would take almost as long as copying it.
const MEASURED_MAX: usize = 4_096;

/// How much larger than its measured part a reply is assumed to be.
const UNMEASURED_FACTOR: usize = 8;

/// The size of a reply that [`with_reply_limit`] kept from being built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Oversized {
    /// The reply has at least this many bytes.
    pub bytes_min: usize,
    /// A limit worth trying next.
    pub bytes_likely: usize,
}

thread_local! {
    static LIMIT: Cell<usize> = const { Cell::new(usize::MAX) };
    static OVERSIZED: Cell<Option<Oversized>> = const { Cell::new(None) };
}

/// Restores the outer limit, also after a panic: entries must be applied without one.
struct Outer(usize, Option<Oversized>);

impl Drop for Outer {
    fn drop(&mut self) {
        LIMIT.set(self.0);
        OVERSIZED.set(self.1);
    }
}

/// Runs queries, or commands on a [`Draft`](super::Draft), without copying more than `bytes_max` into one reply. A larger reply
/// becomes [`ReplyTooLarge`](super::Failure::ReplyTooLarge), and its size is returned. Never apply entries in `run`.
#[inline]
pub fn with_reply_limit<R>(bytes_max: usize, run: impl FnOnce() -> R) -> (R, Option<Oversized>) {
    let _outer = Outer(LIMIT.replace(bytes_max), OVERSIZED.take());
    (run(), OVERSIZED.get())
}

#[inline]
pub(super) fn limit() -> usize {
    LIMIT.get()
}

/// Records that a reply passed the limit at `bytes`, with parts of the sizes in `rest` still to come. One that passes `bytes_max`
/// would fail under any limit, so it is not recorded.
#[cold]
pub(super) fn note_oversized(bytes: usize, mut rest: impl Iterator<Item = usize>, bytes_max: usize) {
    if bytes > bytes_max {
        return;
    }
    let bytes_min = bytes + rest.by_ref().take(MEASURED_MAX).sum::<usize>();
    let factor = if rest.next().is_some() { UNMEASURED_FACTOR } else { 1 };
    let bytes_likely = bytes_min.saturating_mul(factor).min(bytes_max);
    OVERSIZED.set((bytes_min <= bytes_max).then_some(Oversized { bytes_min, bytes_likely }));
}

/// Records that a read needed `bytes` on the way to its reply. It may need `bytes_max` in the end.
#[cold]
pub(super) fn note_workspace(bytes: usize, bytes_max: usize) {
    let bytes_likely = bytes.saturating_mul(UNMEASURED_FACTOR).min(bytes_max).max(bytes);
    OVERSIZED.set(Some(Oversized { bytes_min: bytes, bytes_likely }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reply::{Failure, Reply, put_values};

    #[test]
    fn oversized_reply_is_measured_and_not_built() {
        let (value, mut reply) = (vec![0; 1 << 20], Vec::new());
        let mut ask = |count, bytes| {
            reply.clear();
            let values = std::iter::repeat_n(Some(&value[..bytes]), count);
            let ((), size) = with_reply_limit(1_000, || put_values(&mut reply, values));
            assert!(reply.capacity() < 3_000);
            assert_eq!(Reply::decode(&reply) == Ok(Reply::Failed(Failure::ReplyTooLarge)), count > 1);
            size.map(|size| (size.bytes_min, size.bytes_likely))
        };
        assert_eq!(ask(1, 96), None);
        assert_eq!(ask(20, 96), Some((2_005, 2_005)));
        assert!(ask(100_000, 96).is_some_and(|(min, likely)| min < 500_000 && likely == 8 * min));
        assert_eq!(ask(65, 1 << 20), None, "no limit would admit it");
    }

    #[test]
    fn panic_lifts_the_limit() {
        assert!(std::panic::catch_unwind(|| with_reply_limit(1, || panic!("in a query"))).is_err());
        assert_eq!(limit(), usize::MAX);
    }
}
