//! The handle of a domain, and the loop that runs a closure again.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logdrive_db::Client;
use rustix::rand::{GetRandomFlags, getrandom};

use super::commit::{Footprint, conflict};
use super::link::{Calls, Link};
use super::locks::{self, LIFETIME_MS_MAX};
use super::queues::Place;
use super::transaction::{Session, Shared, Transaction};
use super::{host, reopen};
use crate::error::{Error, ErrorKind};
use crate::format::id::{Outcome, TransactionId};
use crate::format::keys::{DOMAINS, Domain};
use crate::format::requests::OnKey;
use crate::format::rows::{LIFETIME_MS, Owner};

const TIMEOUT: Duration = Duration::from_secs(30);
/// After this many conflicts, a transaction claims its keys before it takes its start.
const CONFLICTS_BEFORE_CLAIM: u32 = 3;
/// A closure that is too old more often would probably stay so.
const TOO_OLD_RETRIES_MAX: u32 = 3;

/// Runs transactions on the keys of one *domain*. It works from any thread and any async runtime.
///
/// Make one for each process, and clone it: clones share one thread, their requests, and their queues for contended keys.
#[derive(Clone)]
pub struct Database(Session);

/// What a [`Database`] and its clones have done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// Transactions that have succeeded, also read-only ones.
    pub commits: u64,
    /// Attempts that have ended in a conflict.
    pub conflicts: u64,
    /// How often another transaction's lock was in the way.
    pub lock_waits: u64,
    /// Requests to the cluster. Each may serve many transactions.
    pub requests: u64,
}

/// What a closure's attempts pass on to the next.
struct Retries<'a> {
    session: &'a Session,
    calls: Calls<'a>,
    conflicts: u32,
    too_old: u32,
    lifetime_ms: u64,
    /// From the first conflict on.
    place: Option<Place<'a>>,
    contended: BTreeSet<Vec<u8>>,
    claimed: BTreeSet<Vec<u8>>,
}

impl Database {
    /// The number of domains. Each has its own keys and its own order of commits.
    pub const DOMAINS: u8 = DOMAINS;

    /// Most programs need only domain 0. The client's timeout and read policy do not apply.
    pub fn new(client: &Client, domain: u8) -> Result<Database, Error> {
        if domain >= DOMAINS {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!("there is no domain {domain}; choose one below {DOMAINS}"),
            ));
        }
        let mut random = [0; 8];
        getrandom(&mut random, GetRandomFlags::empty())
            .map_err(|error| Error::new(ErrorKind::Failed, format!("no random bytes for an id: {error}")))?;
        let (link, work) = Link::new(host::of_client(client), Domain(domain));
        host::spawn("txn-client", work)?;
        Ok(Database::on(link, u64::from_le_bytes(random)))
    }

    pub(crate) fn on(link: Link, client: u64) -> Database {
        let (queues, sequence, commits, conflicts) = Default::default();
        let shared = Arc::new(Shared { link, queues, client, sequence, commits, conflicts });
        Database(Session { shared, timeout: TIMEOUT, hook: None })
    }

    /// A clone that gives each read and each commit this long, and whose `run` begins no attempt after it. The default is 30 seconds.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Database {
        Database(Session { timeout, ..self.0.clone() })
    }

    /// For tests: a clone that calls `hook` before each step of a commit. If that returns false, the commit stops as if its process had died.
    #[doc(hidden)]
    #[must_use]
    pub fn with_step_hook(
        &self,
        hook: impl Fn(&'static str, TransactionId) -> bool + Send + Sync + 'static,
    ) -> Database {
        Database(Session { hook: Some(Arc::new(hook)), ..self.0.clone() })
    }

    /// Runs `body`, and commits if it succeeds. After a conflict it runs `body` again, ahead of transactions that began later.
    ///
    /// At most one attempt commits, but `body` must tolerate being repeated. If you drop the future, the outcome is unknown.
    pub async fn run<T, F: Future<Output = Result<T, Error>>>(
        &self,
        mut body: impl FnMut(Transaction) -> F,
    ) -> Result<T, Error> {
        let mut retries = Retries::new(&self.0);
        loop {
            let transaction = self.0.begin(true).await?;
            match (body(transaction.clone()).await, transaction.end()) {
                (Ok(value), Ok(footprint)) => match retries.commit(transaction.id(), &footprint).await {
                    Ok(_) => return Ok(value),
                    Err(error) if error.kind == ErrorKind::Conflict => {
                        // Boxed, since few transactions need its memory.
                        Box::pin(retries.await_turn(transaction.id(), footprint, error)).await?
                    }
                    Err(error) => retries.tolerate(error)?,
                },
                (Err(error), Ok(_)) => return Err(error),
                (_, Err(error)) => retries.tolerate(error)?,
            }
        }
    }

    /// Begins a transaction that you [commit](Transaction::commit) yourself, or drop to roll it back. Conflicts are yours to retry.
    pub async fn begin(&self) -> Result<Transaction, Error> {
        self.0.begin(false).await
    }

    /// Aborts a transaction unless it has committed, and returns its outcome. Any process may call this, any number of times.
    pub async fn settle(&self, id: TransactionId) -> Result<Outcome, Error> {
        if id.domain != u64::from(self.0.shared.link.domain.0) {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!("settle transaction {id} in its own domain, {}", id.domain),
            ));
        }
        self.0.calls().decide(id, None).await
    }

    /// Accepts transactions again after a restore or recovery, and returns whether the domain was in doubt. Earlier transactions are
    /// then too old. It needs the admin right, and is safe to repeat.
    pub async fn reopen(&self) -> Result<bool, Error> {
        reopen::run(&self.0.shared.link, self.0.timeout).await
    }

    /// The key of the row that stores `key`, for splits and placement rules.
    pub fn row_key(&self, key: impl AsRef<[u8]>) -> Vec<u8> {
        self.0.shared.link.domain.head(key.as_ref())
    }

    /// The counts since [`Database::new`].
    pub fn stats(&self) -> Stats {
        let Shared { link, commits, conflicts, .. } = &*self.0.shared;
        let [commits, conflicts, lock_waits, requests] =
            [commits, conflicts, &link.lock_waits, &link.requests].map(|count| count.load(Ordering::Relaxed));
        Stats { commits, conflicts, lock_waits, requests }
    }
}

impl<'a> Retries<'a> {
    fn new(session: &'a Session) -> Retries<'a> {
        let (conflicts, too_old, place, contended, claimed) = Default::default();
        Retries {
            session,
            calls: session.calls(),
            conflicts,
            too_old,
            lifetime_ms: LIFETIME_MS,
            place,
            contended,
            claimed,
        }
    }

    async fn commit(&mut self, id: TransactionId, footprint: &Footprint) -> Result<u64, Error> {
        if self.place.is_none() && self.session.shared.queues.has_any(footprint.writes.keys()) {
            return self.session.count(Err(conflict("other transactions are waiting for its keys")));
        }
        let owner = Owner {
            id,
            ticket: self.place.as_ref().map_or(id, |place| place.ticket),
            lifetime_ms: self.lifetime_ms,
        };
        let lifetime = self.calls.link.within(Duration::from_millis(self.lifetime_ms));
        let result = self.session.commit(owner, footprint, &mut self.contended).await;
        // A lock releases its claim.
        self.claimed.retain(|key| result.is_err() || !footprint.writes.contains_key(key));
        // On a slow cluster, readers would otherwise take every attempt for dead.
        if result.is_err() && lifetime.is_late() {
            self.lifetime_ms = LIFETIME_MS_MAX.min(2 * self.lifetime_ms);
        }
        result
    }

    /// Succeeds if another attempt may do better.
    fn tolerate(&mut self, error: Error) -> Result<(), Error> {
        self.too_old += 1;
        let may_retry =
            error.kind == ErrorKind::TooOld && self.too_old <= TOO_OLD_RETRIES_MAX && !self.calls.is_late();
        if may_retry { Ok(()) } else { Err(error) }
    }

    /// Waits for earlier transactions on the same keys: those of this process, and after several conflicts those of all.
    async fn await_turn(
        &mut self,
        id: TransactionId,
        footprint: Footprint,
        conflict: Error,
    ) -> Result<(), Error> {
        let (calls, queues) = (self.calls, &self.session.shared.queues);
        let place = self.place.get_or_insert_with(|| Place { queues, calls, ticket: id });
        let (ticket, mut keys) = (place.ticket, self.contended.clone());
        keys.extend(footprint.writes.into_keys());
        place.wait(keys.clone()).await;
        self.conflicts += 1;
        // Many may share a key that they only read, and would then take turns for nothing.
        if self.conflicts >= 2 * CONFLICTS_BEFORE_CLAIM {
            keys.extend(footprint.reads);
        }
        // Among claims, an attempt without any would only lose, or spoil the turn of another.
        if self.conflicts >= CONFLICTS_BEFORE_CLAIM || calls.link.has_met_claims(&keys) {
            self.set_claimed(keys.clone());
            // Without claims, as on full disks, the attempt may still succeed.
            let _ = locks::claim(calls, &Vec::from_iter(keys), ticket).await;
        }
        match calls.is_late() {
            true => Err(Error::new(
                ErrorKind::Conflict,
                format!("timed out after attempt {}: {conflict}", self.conflicts),
            )),
            false => Ok(()),
        }
    }

    /// Releases all other claims.
    fn set_claimed(&mut self, keys: BTreeSet<Vec<u8>>) {
        let Some(Place { ticket, .. }) = self.place else { return };
        self.calls.link.in_background(self.claimed.difference(&keys).cloned(), OnKey::Release { ticket });
        self.claimed = keys;
    }
}

impl Drop for Retries<'_> {
    fn drop(&mut self) {
        self.set_claimed(BTreeSet::new());
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database").field("domain", &self.0.shared.link.domain.0).finish_non_exhaustive()
    }
}
