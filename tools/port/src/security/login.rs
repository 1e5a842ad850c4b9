//! Checks passwords and slows down guessing.
//!
//! Delaying only the failures would not slow a guesser, who treats silence as "wrong" and opens another connection. So after a
//! failure, all attempts from that address for that account wait their turn, and those beyond a short queue are refused
//! unchecked. Repeating a wrong password does not count as a new guess, so a client with an outdated password locks nobody out.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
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
const FAILURE_RETENTION: Duration = Duration::from_secs(60);
/// Addresses remembered per account. Further ones share one record.
const ADDRESSES_MAX: usize = 1_024;
/// Wrong passwords remembered per account.
const WRONG_PASSWORDS_MAX: usize = 64;

/// Where attempts come from: an IPv4 address or an IPv6 /64.
type Source = Option<IpAddr>;

/// A login request.
pub struct Attempt {
    pub from: Option<IpAddr>,
    pub user: String,
    pub password: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Accepted,
    Wrong,
    /// The password was not checked.
    Throttled,
}

/// A verdict, and the time before which the client must not learn it.
pub type Outcome = (Verdict, Moment);

/// One version of the accounts, with the failures against it.
#[derive(Debug)]
pub(crate) struct Logins {
    pub(crate) accounts: Accounts,
    pub(crate) digest: String,
    /// Counts the versions that this process has loaded.
    version: u64,
    checkers: BTreeMap<String, Arc<Checker>>,
}

#[derive(Debug)]
struct Checker {
    account: Account,
    /// The version at which the account was created, or at which all its passwords were last replaced together.
    generation: u64,
    /// Its queue on the helper thread.
    queue: u32,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    failures: BTreeMap<Source, Failures>,
    /// The most recent one first.
    wrong: VecDeque<Fingerprint>,
    /// The number of attempts that wait for the helper thread.
    queued: BTreeMap<Source, u32>,
}

/// One attempt in [`State::queued`].
struct Queued {
    checker: Arc<Checker>,
    from: Source,
}

impl Queued {
    fn new(checker: Arc<Checker>, from: Source) -> Queued {
        *checker.state().queued.entry(from).or_default() += 1;
        Queued { checker, from }
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        let queued = &mut self.checker.state().queued;
        if let Some(count @ 2..) = queued.remove(&self.from) {
            queued.insert(self.from, count - 1);
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Failures {
    next_turn: Moment,
    delay: Duration,
}

impl Logins {
    pub(crate) fn new(accounts: Accounts, former: Option<&Logins>) -> Logins {
        let (version, mut checkers) = (former.map_or(0, |former| former.version + 1), BTreeMap::new());
        for (queue, (name, account)) in (0..).zip(&accounts.by_name) {
            let former = former.and_then(|former| former.checkers.get(name)).map(Arc::as_ref);
            checkers.insert(name.clone(), Arc::new(Checker::new(account.clone(), queue, version, former)));
        }
        Logins { digest: accounts.digest(), accounts, version, checkers }
    }

    pub(crate) fn generation(&self, user: &str) -> Option<u64> {
        self.checkers.get(user).map(|checker| checker.generation)
    }

    /// Decides an attempt, on `pool` if that needs a hash.
    pub(crate) async fn check(&self, pool: &Pool, now: Moment, attempt: Attempt) -> Outcome {
        let Attempt { from, user, password } = attempt;
        let Some(checker) = self.checkers.get(&user) else { return (Verdict::Wrong, now.after(DELAY_MIN)) };
        let fingerprint = Fingerprint::of(&password);
        let from = from.map(source);
        // Waiting attempts may turn out wrong. Overtaking them would skip the delay that they cause.
        let is_first = !checker.state().queued.contains_key(&from);
        let recall = || checker.recall(fingerprint).filter(|_| is_first);
        if let Some(outcome) = checker.decide(now, from, fingerprint, recall) {
            return outcome;
        }
        let queued = Queued::new(checker.clone(), from);
        let job = move || {
            let checker = &queued.checker;
            let verify = || Some(checker.account.passwords.iter().rev().any(|hash| hash.verify(&password)));
            checker.decide(now, from, fingerprint, || checker.recall(fingerprint).or_else(verify))
        };
        pool.run_in_lane(checker.queue, job)
            .await
            .ok()
            .flatten()
            .unwrap_or((Verdict::Throttled, now.after(DELAY_MAX)))
    }
}

fn source(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

impl Checker {
    /// Keeps the cached results of `former` for unchanged passwords.
    fn new(mut account: Account, queue: u32, version: u64, former: Option<&Checker>) -> Checker {
        let mut generation = version;
        for hash in &mut account.passwords {
            if let Some(former) = former
                && let Some(same) = former.account.passwords.iter().find(|old| *old == hash)
            {
                (*hash, generation) = (same.clone(), former.generation);
            }
        }
        Checker { account, generation, queue, state: Mutex::default() }
    }

    /// Whether a password is right, if that is known without hashing.
    fn recall(&self, password: Fingerprint) -> Option<bool> {
        let mut known = self.account.passwords.iter().map(|hash| hash.recall(password));
        if known.clone().any(|matches| matches == Some(true)) {
            return Some(true);
        }
        known.all(|matches| matches.is_some()).then_some(false)
    }

    /// Returns `None` if the outcome depends on `is_right` and that returns `None`.
    fn decide(
        &self,
        now: Moment,
        from: Source,
        password: Fingerprint,
        is_right: impl FnOnce() -> Option<bool>,
    ) -> Option<Outcome> {
        let (from, before) = self.recent_failures(now, from);
        let turn = before.map_or(now, |before| before.next_turn.max(now));
        if self.state().wrong.contains(&password) {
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
        let mut state = self.state();
        state.failures.insert(from, Failures { next_turn, delay });
        state.wrong.push_front(password);
        state.wrong.truncate(WRONG_PASSWORDS_MAX);
        Some((Verdict::Wrong, next_turn))
    }

    /// The key that an address is recorded under, and its recent failures.
    fn recent_failures(&self, now: Moment, from: Source) -> (Source, Option<Failures>) {
        let is_recent = |failures: &Failures| now < failures.next_turn.after(FAILURE_RETENTION);
        let all = &mut self.state().failures;
        if all.len() >= ADDRESSES_MAX {
            all.retain(|_, failures| is_recent(failures));
        }
        let from = from.filter(|_| all.len() < ADDRESSES_MAX || all.contains_key(&from));
        (from, all.get(&from).copied().filter(is_recent))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
            Logins::new(Accounts { by_name: [("app".to_owned(), account)].into() }, None),
            Pool::new("test", 1, 8).unwrap(),
        )
    }

    /// The verdict and its time in milliseconds.
    fn attempt(logins: &(Logins, Pool), ms: u64, from: u32, password: &str) -> (Verdict, u64) {
        attempt_from(logins, ms, from.to_be_bytes().into(), password)
    }

    fn attempt_from(
        (logins, pool): &(Logins, Pool),
        ms: u64,
        from: IpAddr,
        password: &str,
    ) -> (Verdict, u64) {
        let attempt = Attempt { from: Some(from), user: "app".into(), password: password.into() };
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
    fn ipv6_shares_delay_per_64_prefix_but_mapped_ipv4_does_not() {
        let logins = logins();
        let from =
            |address: &str, password: &str| attempt_from(&logins, 0, address.parse().unwrap(), password);
        assert_eq!(from("2001:db8:0:2::1", "a"), (Wrong, 250));
        // These differ from it in the first bit after the prefix, and in the last bit of the prefix.
        assert_eq!(from("2001:db8:0:2:8000::9", "b"), (Wrong, 750));
        assert_eq!(from("2001:db8:0:3::1", "new"), (Accepted, 0));

        // A dual-stack socket maps all IPv4 clients into one /64.
        assert_eq!(from("::ffff:192.0.2.1", "c"), (Wrong, 250));
        assert_eq!(from("192.0.2.1", "new"), (Accepted, 250));
        assert_eq!(from("::ffff:192.0.2.2", "new"), (Accepted, 0));
    }

    #[test]
    fn outdated_passwords_do_not_lock_their_neighbours_out() {
        let logins = logins();
        for ms in 0..800 {
            assert_eq!(attempt(&logins, ms, 1, ["older", "oldest"][ms as usize % 2]).0, Wrong);
        }
        assert_eq!(attempt(&logins, 800, 1, "new"), (Accepted, 800));
    }

    #[test]
    fn cached_passwords_skip_helper_even_after_reload() {
        let first = logins();
        attempt(&first, 0, 1, "new");
        let mut logins = (Logins::new(first.0.accounts.clone(), Some(&first.0)), first.1);
        attempt(&logins, 0, 1, "older");
        logins.1 = Pool::new("full", 0, 0).unwrap();
        let _queued = Queued::new(logins.0.checkers["app"].clone(), Some([0, 0, 0, 9].into()));
        let verdicts = [(2, "new"), (2, "older"), (2, "old"), (9, "new")]
            .map(|(from, it)| attempt(&logins, 0, from, it).0);
        assert_eq!(verdicts, [Accepted, Wrong, Throttled, Throttled]);
    }

    #[test]
    fn remembered_addresses_are_bounded() {
        let logins = logins();
        for from in 0..1_100 {
            attempt(&logins, 0, from, &from.to_string());
        }
        assert_eq!(logins.0.checkers["app"].state().failures.len(), ADDRESSES_MAX + 1);
    }
}
