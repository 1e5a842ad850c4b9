//! A key keeps the value and the deadline that its script or transaction saw. It lives until then, and never comes back.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};

use super::load::Workload;
use super::tags::tags;
use crate::client::{Client, Command, Reply, command};
use crate::options::Options;
use crate::report::{lock, retry};

/// It goes on for a while, so that a short deadline passes before its entry is appended.
const SCRIPT: &str = "local time = redis.call('time') \
    redis.call('set', KEYS[1], 100, 'pxat', time[1] * 1000 + math.floor(time[2] / 1000) + ARGV[1]) \
    local left = redis.call('decr', KEYS[1]) \
    for _ = 1, ARGV[2] do end \
    return {left, redis.call('pexpiretime', KEYS[1])}";

/// How far the cluster's time may be ahead of this machine's clock.
const CLOCK_ERROR_MS: i64 = 1000;

/// How many keys are looked at in turn, until each was found absent twice.
const TRACKED: usize = 8;

struct Quota {
    tag: String,
    key: String,
    deadline_ms: i64,
    has_expired: bool,
}

pub(crate) struct Expiry {
    tags: Vec<String>,
    next_key: AtomicU64,
    tracked: Mutex<Vec<Quota>>,
}

impl Expiry {
    pub(crate) fn new(options: &Options) -> Expiry {
        Expiry { tags: tags(options), next_key: AtomicU64::new(0), tracked: Mutex::default() }
    }

    fn create(&self, client: &mut Client) -> Result<()> {
        let tag = self.tags[client.rng.usize(..self.tags.len())].clone();
        let key = format!("{tag}quota{}", self.next_key.fetch_add(1, Ordering::Relaxed));
        let lifetime_ms = [1, 2, 5, 50, 500, 3000][client.rng.usize(..6)];
        let outcome = if client.rng.u32(..4) == 0 {
            let set = command!["SET", key, 100, "PX", lifetime_ms];
            client.transaction(&tag, &[set, command!["DECR", key], command!["PEXPIRETIME", key]])
        } else {
            let turns = client.rng.u32(..100_000);
            client.call(&tag, command!["EVAL", SCRIPT, 1, key, lifetime_ms, turns])
        };
        match outcome.reply().map(Reply::items) {
            None => {}
            Some(&[.., Reply::Integer(99), Reply::Integer(deadline_ms @ 1..)]) => {
                lock(&self.tracked).push(Quota { tag, key, deadline_ms, has_expired: false });
            }
            Some(_) => bail!("{key} was set to 100 with a deadline, and decremented: {outcome:?}"),
        }
        Ok(())
    }
}

impl Workload for Expiry {
    fn name(&self) -> &'static str {
        "expiry"
    }

    fn pace(&self) -> (usize, u64) {
        (1, 4)
    }

    fn step(&self, client: &mut Client, _: usize) -> Result<()> {
        if lock(&self.tracked).len() < TRACKED {
            return self.create(client);
        }
        let mut tracked = lock(&self.tracked);
        let at = client.rng.usize(..tracked.len());
        let mut quota = tracked.swap_remove(at);
        let had_expired = quota.has_expired;
        let outcome = client.transaction(&quota.tag, &quota.reads());
        outcome.reply().map(|reply| quota.judge(reply.items(), unix_ms())).transpose()?;
        if !had_expired {
            tracked.push(quota);
        }
        Ok(())
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        for quota in lock(&self.tracked).iter_mut() {
            retry(client.options.long_patience(), || {
                let judged =
                    client.insist(&quota.tag, &quota.reads()).and_then(|read| quota.judge(&read, unix_ms()));
                ensure!(judged.is_err() || quota.has_expired, "{} outlives its deadline", quota.key);
                Ok(judged)
            })??;
        }
        Ok(())
    }

    /// Makes a key outlive its deadline, which the check must notice.
    fn sabotage(&self, client: &mut Client) -> Result<()> {
        let tracked = lock(&self.tracked);
        let quota = tracked.last().context("no key has a deadline yet")?;
        client.insist(&quota.tag, &[command!["SET", quota.key, 99]]).map(drop)
    }
}

impl Quota {
    fn reads(&self) -> [Command; 2] {
        [command!["GET", self.key], command!["PEXPIRETIME", self.key]]
    }

    /// Judges the replies to [`Quota::reads`], which arrived by `now_ms`.
    fn judge(&mut self, replies: &[Reply], now_ms: i64) -> Result<()> {
        let Quota { key, deadline_ms, .. } = self;
        if replies == [Reply::Nil, Reply::Integer(-2)] {
            self.has_expired = true;
            let early_ms = *deadline_ms - now_ms;
            ensure!(early_ms <= CLOCK_ERROR_MS, "{key} is gone {early_ms} ms before its deadline");
        } else {
            let expected = [Reply::Text("99".to_owned()), Reply::Integer(*deadline_ms)];
            ensure!(
                replies == expected,
                "the value and deadline of {key} are {replies:?}; its writer saw {expected:?}"
            );
            ensure!(!self.has_expired, "{key} is back after it had expired");
        }
        Ok(())
    }
}

#[allow(clippy::disallowed_methods, reason = "deadlines are times of day")]
fn unix_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_changed_or_revived_key_is_a_violation() {
        let quota = || Quota { tag: String::new(), key: "k".into(), deadline_ms: 5000, has_expired: false };
        let present = |value: &str, deadline_ms| [Reply::Text(value.into()), Reply::Integer(deadline_ms)];
        let absent = [Reply::Nil, Reply::Integer(-2)];
        assert!(quota().judge(&absent, 3000).is_err());
        assert!(quota().judge(&present("-1", -1), 3000).is_err());
        assert!(quota().judge(&present("99", 5001), 3000).is_err());
        let mut quota = quota();
        assert!(quota.judge(&present("99", 5000), 3000).is_ok());
        assert!(quota.judge(&absent, 5000).is_ok());
        assert!(quota.judge(&present("99", 5000), 5000).is_err());
    }
}
