//! The cluster that keys are copied to.

use std::time::Duration;

use redis::cluster::ClusterConnection;
use redis::{Cmd, RedisError, RedisResult};

use super::CopyError;
use super::clock::Clock;
use super::source::{Source, moved_to};
use super::stream::{self, Step};

/// The limits on one part of a key, in arguments and bytes. A script's work is limited.
const PART_ARGUMENTS: usize = 1_000;
const PART_BYTES: usize = 256 << 10;

/// A script that changes a key and sets its expiry time, which is the first argument unless that is empty. A key whose time has come is
/// deleted instead, so that a later part cannot bring it back. The scripts are idempotent.
macro_rules! before_expiry {
    ($change:literal) => {
        concat!(
            "
local ends = tonumber(ARGV[1])
if ends then
    local now = redis.call('TIME')
    if now[1] * 1000 + now[2] / 1000 >= ends then return redis.call('DEL', KEYS[1]) end
end",
            $change,
            "
if ends then redis.call('PEXPIREAT', KEYS[1], ARGV[1]) end
return 0"
        )
    };
}

/// Adds a part to a key; the first part replaces the key. The further arguments are the command, the number of list elements before this
/// part, and the part.
const ADD_PART: &str = before_expiry!(
    "
local add, before = ARGV[2], tonumber(ARGV[3])
if before == 0 then
    redis.call('DEL', KEYS[1])
elseif add == 'RPUSH' then
    local len = redis.call('LLEN', KEYS[1])
    if len == before + #ARGV - 3 then return len end
    if len ~= before then return redis.error_reply('ERR another client is writing to this key') end
end
redis.call(add, KEYS[1], unpack(ARGV, 4))"
);

/// Runs commands on a stream, each preceded by its length. An entry or a group that exists comes from an earlier attempt.
const RUN_STEPS: &str = before_expiry!(
    "
local at = 2
while ARGV[at] do
    local last = at + tonumber(ARGV[at])
    local reply = redis.pcall(unpack(ARGV, at + 1, last))
    local err = type(reply) == 'table' and reply.err
    if err and not (err:find('BUSYGROUP', 1, true) or err:find('equal or smaller', 1, true)) then return reply end
    at = last + 1
end"
);

/// A connection to all nodes.
pub(super) struct Target {
    inner: ClusterConnection,
    clock: Clock,
}

/// Errors that concern the whole cluster and abort the import.
const FATAL_ERRORS: &[&str] = &["OOM", "OUTOFSPACE", "CLUSTERDOWN", "LOADING", "NOAUTH", "NOPERM"];

/// Errors that are retried. All commands sent here are idempotent.
const TRANSIENT_ERRORS: &[&str] = &["BUSY", "INDETERMINATE", "TRYAGAIN"];

/// The number of attempts, and the pause between them.
const TRIES: u32 = 20;
const PAUSE: Duration = Duration::from_millis(100);

/// Classifies an error. A lost connection aborts the import; most other errors affect one key.
fn classify(error: RedisError) -> CopyError {
    match error.code() {
        Some(code) if !FATAL_ERRORS.contains(&code) => CopyError::Key(error.to_string()),
        _ => CopyError::Fatal(error),
    }
}

/// An error of the source. Like [`classify`], but keeps a redirection for the caller to follow.
impl From<RedisError> for CopyError {
    fn from(error: RedisError) -> CopyError {
        if moved_to(&error).is_some() { CopyError::Fatal(error) } else { classify(error) }
    }
}

/// Whether a script failed at its limit. A node of the last release limits its time instead.
fn is_too_much_work(reason: &str) -> bool {
    reason.contains("clients.script_work_max") || reason.contains("took more than")
}

/// A call of one of the scripts.
fn eval(script: &str, key: &[u8], end: Option<u64>) -> Cmd {
    let mut eval = redis::cmd("EVAL");
    eval.arg(script).arg(1).arg(key).arg(end.map(|end| end.to_string()).unwrap_or_default());
    eval
}

impl Target {
    pub(super) fn open(address: &str) -> RedisResult<Target> {
        Ok(Target { inner: crate::admin::client::login::connect_cluster(address)?, clock: Clock::default() })
    }

    /// Sends an idempotent command, with retries.
    fn send(&mut self, command: &Cmd) -> Result<(), CopyError> {
        let mut tries = 0;
        loop {
            tries += 1;
            match command.exec(&mut self.inner) {
                Err(error)
                    if tries < TRIES && error.code().is_some_and(|code| TRANSIENT_ERRORS.contains(&code)) =>
                {
                    std::thread::sleep(PAUSE);
                }
                result => return result.map_err(classify),
            }
        }
    }

    /// Copies a key. Returns its size in bytes, or `None` if it no longer exists or has expired meanwhile.
    pub(super) fn copy(&mut self, source: &mut Source, key: &[u8]) -> Result<Option<u64>, CopyError> {
        // The time is taken first, so that a slow answer cannot make the expiry later.
        let now = self.clock.now(&mut self.inner).map_err(CopyError::Fatal)?;
        let Some(found) = source.find(key).map_err(CopyError::Fatal)? else { return Ok(None) };
        let end = u64::try_from(found.left).ok().map(|left| now + left);
        let bytes = match found.type_name.as_str() {
            "string" => self.copy_string(source, key, end),
            "list" => self.copy_list(source, key, end),
            "hash" => self.copy_parts(source, key, end, "HSCAN", "HSET"),
            "set" => self.copy_parts(source, key, end, "SSCAN", "SADD"),
            "zset" => self.copy_parts(source, key, end, "ZSCAN", "ZADD"),
            "stream" => self.copy_stream(source, key, end),
            other => Err(CopyError::Key(format!("keys of type {other} are not supported"))),
        }?;
        let now = self.clock.now(&mut self.inner).map_err(CopyError::Fatal)?;
        Ok(bytes.filter(|_| end.is_none_or(|end| end > now)))
    }

    fn copy_string(
        &mut self,
        source: &mut Source,
        key: &[u8],
        end: Option<u64>,
    ) -> Result<Option<u64>, CopyError> {
        let Some(value) = source.string(key)? else { return Ok(None) };
        let mut set = redis::cmd("SET");
        set.arg(key).arg(&value);
        if let Some(end) = end {
            set.arg("PXAT").arg(end);
        }
        self.send(&set)?;
        Ok(Some((key.len() + value.len()) as u64))
    }

    fn copy_list(
        &mut self,
        source: &mut Source,
        key: &[u8],
        end: Option<u64>,
    ) -> Result<Option<u64>, CopyError> {
        let (mut copied, mut bytes) = (0, key.len() as u64);
        loop {
            let elements = source.list(key, copied)?;
            if elements.is_empty() {
                return Ok((copied > 0).then_some(bytes));
            }
            for part in parts(&elements, 1) {
                bytes += self.add(key, end, "RPUSH", copied, part)?;
                copied += part.len();
            }
        }
    }

    fn copy_parts(
        &mut self,
        source: &mut Source,
        key: &[u8],
        end: Option<u64>,
        scan: &str,
        add: &str,
    ) -> Result<Option<u64>, CopyError> {
        let (mut cursor, mut copied, mut bytes) = (0, 0, key.len() as u64);
        loop {
            let (next, mut items) = source.next(scan, key, cursor)?;
            if add == "ZADD" {
                // ZSCAN returns the score after the member, but ZADD expects it first.
                items.chunks_exact_mut(2).for_each(|pair| pair.swap(0, 1));
            }
            for part in parts(&items, if add == "SADD" { 1 } else { 2 }) {
                bytes += self.add(key, end, add, copied, part)?;
                copied += part.len();
            }
            if next == 0 {
                return Ok((copied > 0).then_some(bytes));
            }
            cursor = next;
        }
    }

    fn copy_stream(
        &mut self,
        source: &mut Source,
        key: &[u8],
        end: Option<u64>,
    ) -> Result<Option<u64>, CopyError> {
        let mut bytes = 0;
        let copied = stream::read(source, key, |steps| {
            bytes += size_of_steps(&steps) as u64;
            if steps.is_empty() { Ok(()) } else { self.run_steps(key, end, &steps) }
        });
        match copied {
            Ok(()) => Ok(Some(bytes)),
            // Unlike the other reads, those of a stream fail once the key is gone.
            Err(CopyError::Key(_)) if source.find(key)?.is_none() => {
                self.send(redis::cmd("DEL").arg(key)).map(|()| None)
            }
            Err(error) => Err(error),
        }
    }

    /// Runs commands on a stream, in parts of bounded size.
    fn run_steps(&mut self, key: &[u8], end: Option<u64>, steps: &[Step]) -> Result<(), CopyError> {
        let is_large =
            size_of_steps(steps) > PART_BYTES || steps.iter().map(Vec::len).sum::<usize>() > PART_ARGUMENTS;
        if !is_large || steps.len() == 1 {
            let mut eval = eval(RUN_STEPS, key, end);
            steps.iter().for_each(|step| _ = eval.arg(step.len()).arg(step));
            match self.send(&eval) {
                Err(CopyError::Key(reason)) if is_too_much_work(&reason) && steps.len() > 1 => {}
                result => return result,
            }
        }
        steps.chunks(steps.len().div_ceil(2)).try_for_each(|half| self.run_steps(key, end, half))
    }

    /// Adds a part to a key, and splits the part if that is too much work for a script.
    fn add(
        &mut self,
        key: &[u8],
        end: Option<u64>,
        command: &str,
        before: usize,
        part: &[Vec<u8>],
    ) -> Result<u64, CopyError> {
        match self.send(eval(ADD_PART, key, end).arg(command).arg(before).arg(part)) {
            Err(CopyError::Key(reason)) if is_too_much_work(&reason) && part.len() > 2 => {
                let (first, second) = part.split_at(part.len().div_ceil(4) * 2);
                self.add(key, end, command, before, first)?;
                self.add(key, end, command, before + first.len(), second)?;
            }
            result => result?,
        }
        Ok(part.iter().map(|item| item.len() as u64).sum())
    }
}

fn size_of_steps(steps: &[Step]) -> usize {
    steps.iter().flatten().map(Vec::len).sum()
}

/// Splits items into parts of bounded size, keeping each run of `together` items in one part.
fn parts(items: &[Vec<u8>], together: usize) -> impl Iterator<Item = &[Vec<u8>]> {
    let mut rest = items;
    std::iter::from_fn(move || {
        let (mut len, mut bytes) = (0, 0);
        while len < rest.len().min(PART_ARGUMENTS) {
            let next = &rest[len..(len + together).min(rest.len())];
            bytes += next.iter().map(Vec::len).sum::<usize>();
            if bytes > PART_BYTES && len > 0 {
                break;
            }
            len += next.len();
        }
        let (part, behind) = rest.split_at(len);
        rest = behind;
        (len > 0).then_some(part)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_bounded_and_pairs_stay_together() {
        let items: Vec<Vec<u8>> =
            (0..5_000).map(|n| vec![0; n % 400]).chain([vec![0; PART_BYTES * 2], vec![]]).collect();
        for together in [1, 2] {
            let cut: Vec<&[Vec<u8>]> = parts(&items, together).collect();
            assert_eq!(cut.concat(), items);
            for part in cut {
                assert!(part.len() <= PART_ARGUMENTS && part.len() % together == 0);
                let bytes: usize = part.iter().map(Vec::len).sum();
                assert!(bytes <= PART_BYTES || part.len() == together);
            }
        }
        assert_eq!(parts(&[], 1).count(), 0);
    }
}
