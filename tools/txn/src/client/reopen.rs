//! Ending the doubt that a restore or recovery leaves.

use std::time::Duration;

use super::link::Link;
use crate::error::{Error, ErrorKind};
use crate::format::keys::Span;
use crate::format::requests::{OnCounter, OnRange, Operation, RangeState};

/// Another recovery or a merge changes a range's doubt, which takes another round.
const ROUNDS_MAX: usize = 8;
/// How long a range of other domains may take to answer.
const OUTSIDE_TIMEOUT: Duration = Duration::from_secs(5);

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
        clear_outside(link, timeout).await?;
        if !has_doubt(&walk(&all, OnRange::Inspect).await?) {
            return Ok(was_in_doubt);
        }
    }
    Err(Error::new(
        ErrorKind::Unavailable,
        "ranges keep falling into doubt; reopen the domain when the recovery has ended",
    ))
}

/// A merge would bring the doubt of other ranges back into the domain. That would only close it again, so this skips ranges that fail.
async fn clear_outside(link: &Link, timeout: Duration) -> Result<(), Error> {
    let (mut rest, mut patience) = (Span::everything(), timeout);
    while !patience.is_zero() {
        match link.within(patience.min(OUTSIDE_TIMEOUT)).next_range(&mut rest, OnRange::ClearOutside).await {
            Ok(Some(_)) => {}
            Ok(None) => break,
            Err(error) if error.kind == ErrorKind::Denied => return Err(error),
            Err(error) => {
                tracing::warn!("reopen domain {} once more when all ranges are back: {error}", link.domain.0);
                patience = patience.saturating_sub(OUTSIDE_TIMEOUT);
                link.skip_range(&mut rest).await;
            }
        }
    }
    Ok(())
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
