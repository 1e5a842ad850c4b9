//! Sends single operations of one domain.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_channel::{mpsc, oneshot};

use super::batcher::{self, Call};
use super::host::Host;
use crate::error::{Error, ErrorKind};
use crate::format::codec::Codec;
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
            self.in_background(key.into(), OnKey::Release { ticket: claim.ticket });
        } else {
            met.insert(key.into(), (claim, since));
        }
    }

    pub(super) fn in_background(&self, key: Vec<u8>, action: OnKey) {
        self.within(BACKGROUND_TIMEOUT).queue(&Operation::Key { key, action }, None);
    }
}

impl Calls<'_> {
    fn queue(self, operation: &Operation, caller: Option<oneshot::Sender<Result<Answer, Error>>>) {
        let (class, row, mut bytes) =
            (operation.class(), operation.row(self.link.domain), Vec::with_capacity(128));
        operation.put(&mut bytes);
        let _ = self.link.calls.unbounded_send(Call {
            class,
            row,
            operation: bytes,
            deadline: self.deadline,
            caller,
            failure: None,
        });
    }

    pub(super) fn is_late(self) -> bool {
        self.link.host.now() >= self.deadline
    }

    /// Sends at once, before the future is polled.
    pub(crate) fn call(self, operation: Operation) -> impl Future<Output = Result<Answer, Error>> + use<> {
        let ((caller, answer), domain) = (oneshot::channel(), self.link.domain);
        self.queue(&operation, Some(caller));
        async move {
            let stopped =
                |_| Error::new(ErrorKind::Failed, "the client's thread has ended; make a new `Database`");
            accept(answer.await.map_err(stopped)??, domain)
        }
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

/// Turns a refusal into its error.
pub(crate) fn accept(answer: Answer, domain: Domain) -> Result<Answer, Error> {
    let (kind, text) = match answer {
        Answer::TooOld => (
            ErrorKind::TooOld,
            "the transaction is too old: the versions that it needs are gone. Begin a new one, and keep it shorter",
        ),
        Answer::InDoubt => (
            ErrorKind::InDoubt,
            "closed after a restore or recovery. A recovery may have lost parts of transactions. To go on, run `logdrive-txn reopen HOST:PORT`",
        ),
        Answer::Full => (
            ErrorKind::Full,
            "the disks are nearly full, and deletes have used their share of the reserve. Try again in half a minute, or with fewer keys",
        ),
        Answer::Unreadable => {
            (ErrorKind::Failed, "a row has an unknown format. Upgrade the nodes to the version that wrote it")
        }
        answer => return Ok(answer),
    };
    Err(Error::new(kind, format!("domain {}: {text}", domain.0)))
}
