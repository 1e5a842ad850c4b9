//! Sends the operations of one domain.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_channel::mpsc;

use super::batcher;
use super::bundle::{Bundle, Call};
use super::host::Host;
use crate::error::Error;
use crate::format::id::{Outcome, TransactionId};
use crate::format::keys::{Domain, Span};
use crate::format::requests::{Answer, OnKey, OnRange, Operation, Page, RangeState, Scan};
use crate::format::rows::{Claim, LIFETIME_MS};

/// After this, cleaning up is left to whoever meets the key.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(10);
/// More than one transaction can meet.
const CLAIMS_MET_MAX: usize = 32_768;

pub(crate) struct Link {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) domain: Domain,
    pub(super) requests: Arc<AtomicU64>,
    pub(super) lock_waits: AtomicU64,
    /// The last claim met at each key, and since when.
    claims_met: Mutex<BTreeMap<Vec<u8>, (Claim, Duration)>>,
    calls: mpsc::UnboundedSender<Call>,
}

/// A link with a deadline.
#[derive(Clone, Copy)]
pub(crate) struct Calls<'a> {
    pub(crate) link: &'a Link,
    pub(super) deadline: Duration,
}

impl Link {
    /// The future does the link's work.
    pub(crate) fn new(
        host: Arc<dyn Host>,
        domain: Domain,
    ) -> (Link, impl Future<Output = ()> + Send + 'static) {
        let ((calls, receiver), requests) = (mpsc::unbounded(), Arc::<AtomicU64>::default());
        let work = batcher::run(host.clone(), domain, requests.clone(), receiver);
        (
            Link {
                host,
                domain,
                requests,
                lock_waits: AtomicU64::new(0),
                claims_met: Mutex::default(),
                calls,
            },
            work,
        )
    }

    pub(crate) fn within(&self, timeout: Duration) -> Calls<'_> {
        Calls { link: self, deadline: self.host.now().saturating_add(timeout) }
    }

    /// Releases a claim that has outlived its time by this client's clock, since the range's may stand still.
    pub(super) fn on_claim(&self, key: &[u8], claim: Claim) {
        let (now, mut met) =
            (self.host.now(), self.claims_met.lock().unwrap_or_else(PoisonError::into_inner));
        if met.len() >= CLAIMS_MET_MAX {
            met.clear();
        }
        let since = met.remove(key).filter(|(last, _)| *last == claim).map_or(now, |(_, since)| since);
        if now >= since + Duration::from_millis(LIFETIME_MS) {
            self.in_background([key.into()], OnKey::Release { ticket: claim.ticket });
        } else {
            met.insert(key.into(), (claim, since));
        }
    }

    /// Whether others have lately claimed any of these keys.
    pub(super) fn has_met_claims(&self, keys: &BTreeSet<Vec<u8>>) -> bool {
        let (now, met) = (self.host.now(), self.claims_met.lock().unwrap_or_else(PoisonError::into_inner));
        keys.iter()
            .filter_map(|key| met.get(key))
            .any(|(_, since)| now < *since + Duration::from_millis(LIFETIME_MS))
    }

    pub(super) fn in_background(&self, keys: impl IntoIterator<Item = Vec<u8>>, action: OnKey) {
        let operations = keys.into_iter().map(|key| Operation::Key { key, action: action.clone() });
        self.within(BACKGROUND_TIMEOUT).queue(operations, false);
    }

    /// Takes a range that does not answer off the start of `span`.
    pub(crate) async fn skip_range(&self, span: &mut Span) {
        let bounds = self.host.bounds_after(span.from.clone()).await;
        span.from.clone_from(bounds.first().unwrap_or(&span.end));
    }
}

impl Calls<'_> {
    fn queue(self, operations: impl Iterator<Item = Operation>, is_awaited: bool) -> Arc<Bundle> {
        let bundle = Bundle::new(operations, self.link.domain, self.deadline, is_awaited);
        if let Some(call) = Call::first(&bundle) {
            let _ = self.link.calls.unbounded_send(call);
        }
        bundle
    }

    pub(super) fn is_late(self) -> bool {
        self.link.host.now() >= self.deadline
    }

    /// Sends at once, before the future is polled.
    pub(super) fn call_all(
        self,
        operations: &mut dyn Iterator<Item = Operation>,
    ) -> impl Future<Output = Result<Vec<Answer>, Error>> + use<> {
        let bundle = self.queue(operations, true);
        std::future::poll_fn(move |context| bundle.poll(context))
    }

    pub(crate) fn call(self, operation: Operation) -> impl Future<Output = Result<Answer, Error>> + use<> {
        let answers = self.call_all(&mut std::iter::once(operation));
        async { answers.await?.pop().ok_or_else(Error::bad_reply) }
    }

    pub(crate) async fn number(self, operation: Operation) -> Result<u64, Error> {
        let Answer::Number(number) = self.call(operation).await? else { return Err(Error::bad_reply()) };
        Ok(number)
    }

    pub(super) async fn decide(self, id: TransactionId, number: Option<u64>) -> Result<Outcome, Error> {
        let Answer::Outcome(outcome) = self.call(Operation::Decide { id, number }).await? else {
            return Err(Error::bad_reply());
        };
        Ok(outcome)
    }

    pub(crate) async fn page(self, scan: Scan) -> Result<Page, Error> {
        let Answer::Page(page) = self.call(Operation::Scan(scan)).await? else {
            return Err(Error::bad_reply());
        };
        Ok(page)
    }

    /// Acts on the first range of `span`, and takes that range's part off it. `None` once the span is empty.
    pub(crate) async fn next_range(
        self,
        span: &mut Span,
        action: OnRange,
    ) -> Result<Option<(Span, RangeState)>, Error> {
        if span.from >= span.end {
            return Ok(None);
        }
        let Answer::Range(state) = self.call(Operation::Range { row: span.from.clone(), action }).await?
        else {
            return Err(Error::bad_reply());
        };
        let part = span.within((&span.from, state.end.as_deref())).ok_or_else(Error::bad_reply)?;
        span.from.clone_from(&part.end);
        Ok(Some((part, state)))
    }
}
