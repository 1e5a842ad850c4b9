//! Ending the doubt that a restore or recovery leaves.

use std::time::Duration;

use super::link::Link;
use crate::error::{Error, ErrorKind};
use crate::format::keys::Span;
use crate::format::requests::{OnCounter, OnRange, Operation, RangeState};

/// Another recovery or a merge changes a range's doubt, which takes another round.
const ROUNDS_MAX: usize = 8;

pub(super) async fn run(link: &Link, timeout: Duration) -> Result<bool, Error> {
    let (all, mut was_in_doubt) = (link.domain.all(), false);
    let walk = |span: &Span, action| walk(link, timeout, span.clone(), action);
    let has_doubt = |ranges: &[(Span, RangeState)]| ranges.iter().any(|(_, state)| state.doubt.is_some());
    for _ in 0..ROUNDS_MAX {
        // Only these recoveries are known to precede the jump.
        let ranges = walk(&all, OnRange::Inspect).await?;
        if has_doubt(&ranges) {
            was_in_doubt = true;
            let seen = ranges.iter().map(|(_, state)| state.floor.max(state.written)).max().unwrap_or(0);
            let floor = link.within(timeout).number(Operation::Counter(OnCounter::Jump { seen })).await?;
            walk(&all, OnRange::Raise { floor }).await?;
            for (span, state) in ranges {
                if let Some(doubt) = state.doubt {
                    walk(&span, OnRange::Clear { doubt, floor }).await?;
                }
            }
        }
        // A merge would bring the doubt of other ranges back into the domain.
        if !has_doubt(&walk(&Span::everything(), OnRange::ClearOutside).await?) {
            return Ok(was_in_doubt);
        }
    }
    Err(Error::new(
        ErrorKind::Unavailable,
        "ranges keep falling into doubt; reopen the domain when the recovery has ended",
    ))
}

async fn walk(
    link: &Link,
    timeout: Duration,
    mut span: Span,
    action: OnRange,
) -> Result<Vec<(Span, RangeState)>, Error> {
    let mut ranges = Vec::new();
    while let Some(range) = link.within(timeout).next_range(&mut span, action).await? {
        ranges.push(range);
    }
    Ok(ranges)
}
