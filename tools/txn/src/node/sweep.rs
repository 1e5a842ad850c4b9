//! Removing old versions, locks and outcomes. Any number of sweeps may run at once; the lease only saves work.

use std::time::Duration;

use crate::client::bundle::accept;
use crate::client::link::Link;
use crate::client::locks::{self, Waiter};
use crate::error::Error;
use crate::format::keys::Span;
use crate::format::requests::{Answer, Filter, OnCounter, OnKey, OnRange, Operation, Scan};
use crate::format::rows::{Counter, SWEEP_LEASE_MS};

/// For each request. It is longer than any lock's lifetime.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);

/// The counter, if this node is to sweep now. An idle domain costs one read.
pub(crate) async fn plan(link: &Link, retention: Duration) -> Option<Counter> {
    let ask = |action| async move {
        let Ok(Answer::Counter(counter)) = link.within(TIMEOUT).call(Operation::Counter(action)).await else {
            return None;
        };
        Some(counter)
    };
    ask(OnCounter::Inspect).await.filter(|counter| counter.current > counter.swept)?;
    ask(OnCounter::PlanSweep { retention_ms: retention.as_millis().try_into().unwrap_or(u64::MAX) }).await
}

pub(crate) async fn run(link: &Link, counter: Counter) -> Result<(), Error> {
    let renew = async {
        loop {
            link.host.sleep(Duration::from_millis(SWEEP_LEASE_MS / 3)).await;
            let _ = link.within(TIMEOUT).call(Operation::Counter(OnCounter::RenewLease)).await;
        }
    };
    let floor = counter.target.number;
    futures_lite::future::or(sweep_keys(link, floor, counter.swept.number), renew).await?;
    // No lock below the floor is left, and none can come.
    let mut outcomes = link.domain.outcomes();
    while link.within(TIMEOUT).next_range(&mut outcomes, OnRange::Forget { floor }).await?.is_some() {}
    link.within(TIMEOUT)
        .call(Operation::Counter(OnCounter::EndSweep { target: counter.target }))
        .await
        .map(drop)
}

/// Goes on after a failure, since old versions need only their own range.
async fn sweep_keys(link: &Link, floor: u64, swept: u64) -> Result<(), Error> {
    let (mut rest, mut result) = (link.domain.keys(b"", None), Ok(()));
    loop {
        let step = match link.within(TIMEOUT).next_range(&mut rest, OnRange::Raise { floor }).await {
            Ok(None) => return result,
            Ok(Some((_, state))) if state.doubt.is_some() => accept(Answer::InDoubt, link.domain).map(drop),
            Ok(Some((_, state))) if state.written <= swept => Ok(()),
            Ok(Some((span, _))) => prune(link, span).await,
            Err(error) => {
                link.skip_range(&mut rest).await;
                Err(error)
            }
        };
        result = result.and(step);
    }
}

async fn prune(link: &Link, span: Span) -> Result<(), Error> {
    let (mut rest, mut result) = (Some(span), Ok(()));
    while let Some(span) = rest {
        let page = link
            .within(TIMEOUT)
            .page(Scan { span, is_descending: false, limit: u64::MAX, filter: Filter::Sweep })
            .await?;
        let keys = Vec::from_iter(page.keys.into_iter().map(|(key, _)| key));
        let pruned = locks::on_keys(link.within(TIMEOUT), &keys, Waiter::Other, |_, _| OnKey::Prune).await;
        (rest, result) = (page.rest, result.and(pruned.map(drop)));
    }
    result
}
