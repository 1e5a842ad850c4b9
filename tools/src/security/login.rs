//! Checks passwords and slows down guessing.
//!
//! Delaying only the failures would not slow a guesser, who takes silence for "wrong" and opens the next connection. So
//! after a failure all attempts from that address for that account wait their turn, and those beyond a short queue are
//! refused unchecked. Repeating a wrong password is no new guess: a client with an outdated one locks nobody out.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use logdrive_shard::Moment;
use logdrive_tls::Pool;

use super::accounts::{Account, Accounts};
use super::password::Fingerprint;

/// The delay of the first failure. It doubles with each further one.
const DELAY_MIN: Duration = Duration::from_millis(250);
const DELAY_MAX: Duration = Duration::from_secs(1);
/// An attempt that would wait longer for its turn is refused.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// How long failures are remembered.
const MEMORY: Duration = Duration::from_secs(60);
/// Addresses remembered per account. Further ones share one record.
const ADDRESSES_MAX: usize = 1_024;

/// A login request.
pub(crate) struct Attempt {
    pub(crate) from: Option<IpAddr>,
    pub(crate) user: String,
    pub(crate) password: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Accepted,
    Wrong,
    /// The password was not checked.
    Throttled,
}

/// A verdict, and the time before which the client must not learn it.
pub(crate) type Outcome = (Verdict, Moment);

/// One version of the accounts, with the failures against it.
#[derive(Debug)]
pub(crate) struct Logins {
    pub(crate) accounts: Accounts,
    pub(crate) digest: String,
    /// Each attempt that waits for the helper thread holds a further reference.
    checkers: BTreeMap<String, Arc<Checker>>,
}

#[derive(Debug)]
struct Checker {
    account: Account,
    failures: Mutex<BTreeMap<Option<IpAddr>, Failures>>,
}

#[derive(Clone, Copy, Debug)]
struct Failures {
    next_turn: Moment,
    delay: Duration,
    last: Fingerprint,
}

impl Logins {
    pub(crate) fn new(accounts: Accounts) -> Logins {
        let checker =
            |account: &Account| Arc::new(Checker { account: account.clone(), failures: Mutex::default() });
        let checkers =
            accounts.by_name.iter().map(|(name, account)| (name.clone(), checker(account))).collect();
        Logins { digest: accounts.digest(), accounts, checkers }
    }

    /// Decides an attempt, on `pool` if that needs a hash.
    pub(crate) async fn check(&self, pool: &Pool, now: Moment, attempt: Attempt) -> Outcome {
        let Attempt { from, user, password } = attempt;
        let Some(checker) = self.checkers.get(&user) else { return (Verdict::Wrong, now.after(DELAY_MIN)) };
        let fingerprint = Fingerprint::of(&password);
        // Waiting attempts may turn out wrong. Overtaking them would skip the delay that they cause.
        let is_first = Arc::strong_count(checker) == 1;
        let recall = || checker.recall(fingerprint).filter(|_| is_first);
        if let Some(outcome) = checker.decide(now, from, fingerprint, recall) {
            return outcome;
        }
        let checker = checker.clone();
        let job = move || {
            let verify = || Some(checker.account.passwords.iter().rev().any(|hash| hash.verify(&password)));
            checker.decide(now, from, fingerprint, || checker.recall(fingerprint).or_else(verify))
        };
        pool.run(job).await.ok().flatten().unwrap_or((Verdict::Throttled, now.after(DELAY_MAX)))
    }
}

impl Checker {
    /// Whether a password is right, if that is known without hashing.
    fn recall(&self, password: Fingerprint) -> Option<bool> {
        let mut known = self.account.passwords.iter().map(|hash| hash.recall(password));
        if known.clone().any(|matches| matches == Some(true)) {
            return Some(true);
        }
        known.all(|matches| matches.is_some()).then_some(false)
    }

    /// Returns `None` if the outcome depends on `is_right`, and that does not know.
    fn decide(
        &self,
        now: Moment,
        from: Option<IpAddr>,
        password: Fingerprint,
        is_right: impl FnOnce() -> Option<bool>,
    ) -> Option<Outcome> {
        let (from, before) = self.history(now, from);
        let turn = before.map_or(now, |before| before.next_turn.max(now));
        if before.is_some_and(|before| before.last == password) {
            return Some((Verdict::Wrong, now.after(DELAY_MIN)));
        }
        if turn.since(now) > WAIT_MAX {
            return Some((Verdict::Throttled, now.after(DELAY_MAX)));
        }
        if is_right()? {
            return Some((Verdict::Accepted, turn));
        }
        let delay = before.map_or(DELAY_MIN, |before| (before.delay * 2).min(DELAY_MAX));
        let next_turn = turn.after(delay);
        self.failures().insert(from, Failures { next_turn, delay, last: password });
        Some((Verdict::Wrong, next_turn))
    }

    /// The key that an address is recorded under, and its recent failures.
    fn history(&self, now: Moment, from: Option<IpAddr>) -> (Option<IpAddr>, Option<Failures>) {
        let is_recent = |failures: &Failures| now < failures.next_turn.after(MEMORY);
        let mut all = self.failures();
        if all.len() >= ADDRESSES_MAX {
            all.retain(|_, failures| is_recent(failures));
        }
        let from = from.filter(|_| all.len() < ADDRESSES_MAX || all.contains_key(&from));
        (from, all.get(&from).copied().filter(is_recent))
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<Option<IpAddr>, Failures>> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Accepted, Throttled, Wrong};
    use super::*;
    use crate::security::{PasswordHash, Rights};

    fn logins() -> (Logins, Pool) {
        let hash = |password: &[u8; 3]| PasswordHash::with_iterations(password, 10.try_into().unwrap());
        let account =
            Account { rights: Rights::ALL, passwords: [b"old", b"new"].map(hash).into(), no_password: false };
        (
            Logins::new(Accounts { by_name: [("app".to_owned(), account)].into() }),
            Pool::new("test", 1, 8).unwrap(),
        )
    }

    /// The verdict and its time in milliseconds.
    fn attempt((logins, pool): &(Logins, Pool), ms: u64, from: u32, password: &str) -> (Verdict, u64) {
        let attempt =
            Attempt { from: Some(from.to_be_bytes().into()), user: "app".into(), password: password.into() };
        let (verdict, at) =
            futures_lite::future::block_on(logins.check(pool, Moment(ms * 1_000_000), attempt));
        (verdict, at.0 / 1_000_000)
    }

    #[test]
    fn parallel_guesses_queue_up_and_other_addresses_do_not() {
        let logins = logins();
        let outcomes =
            ["old", "a", "b", "new", "c", "d", "e", "new"].map(|guess| attempt(&logins, 0, 1, guess));
        assert_eq!(outcomes[..4], [(Accepted, 0), (Wrong, 250), (Wrong, 750), (Accepted, 750)]);
        assert_eq!(outcomes[4..], [(Wrong, 1_750), (Wrong, 2_750), (Wrong, 3_750), (Throttled, 1_000)]);
        assert_eq!(attempt(&logins, 0, 2, "new"), (Accepted, 0));
        assert_eq!(attempt(&logins, 4_000, 1, "new"), (Accepted, 4_000));
        assert_eq!(attempt(&logins, 70_000, 1, "f"), (Wrong, 70_250));
    }

    #[test]
    fn an_outdated_password_does_not_lock_its_neighbours_out() {
        let logins = logins();
        (0..500).for_each(|ms| assert_eq!(attempt(&logins, ms, 1, "older"), (Wrong, ms + 250)));
        assert_eq!(attempt(&logins, 500, 1, "new"), (Accepted, 500));
    }

    #[test]
    fn remembered_addresses_are_bounded() {
        let logins = logins();
        for from in 0..1_100 {
            attempt(&logins, 0, from, "guess");
        }
        assert_eq!(logins.0.checkers["app"].failures().len(), ADDRESSES_MAX + 1);
    }
}
