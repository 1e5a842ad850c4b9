//! `logdrive import`: copies the keys of a running Redis into the cluster.
//!
//! SCAN finds the keys, and several workers copy them. Copying is idempotent, because the first part of a key replaces any
//! existing value. An interrupted import can therefore resume from its last saved cursor, and a repeated import picks up changes.

mod clock;
mod progress;
mod source;
mod stream;
mod target;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::Duration;

use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output;
use redis::{Client, RedisError};

use crate::admin::client::RequestError;
use progress::Progress;
use source::{Source, Sources};
use target::Target;

/// The number of keys requested per SCAN.
const SCAN_COUNT: u32 = 1_000;

/// The number of keys copied between progress reports.
const REPORT_KEYS: u64 = 100_000;

/// The maximum number of failed keys that are listed by name.
const NAMED_MAX: usize = 10;

/// The most redirections followed for one key.
const REDIRECTS_MAX: u32 = 16;

/// Each further redirection waits this much longer, because nodes may name each other during a failover.
const REDIRECT_PAUSE: Duration = Duration::from_millis(50);

/// `logdrive import`
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The source: `redis://[[user]:password@]host[:port][/db]`. For a Redis Cluster, give any node.
    #[arg(value_name = "URL")]
    from: String,
    /// The client address of any node in the target cluster.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7001")]
    addr: String,
    /// Copy only keys that match this pattern, as in SCAN.
    #[arg(long = "match", value_name = "PATTERN", default_value = "*")]
    pattern: String,
    /// Save progress in this file, and resume from it if it exists.
    #[arg(long, value_name = "FILE")]
    resume: Option<std::path::PathBuf>,
    /// The number of keys to copy concurrently.
    #[arg(long, value_name = "NUMBER", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    workers: u16,
}

/// Why a key was not copied.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    /// A fatal error that aborts the import.
    #[error("{0}")]
    Fatal(RedisError),
    /// An error that affects only this key.
    #[error("{0}")]
    Key(String),
}

/// The running totals.
#[derive(Debug, Default)]
struct Tally {
    copied: u64,
    /// Keys that expired or were deleted before they were copied.
    gone: u64,
    bytes: u64,
    failed: u64,
    /// The first few failed keys, each with its reason.
    named: Vec<String>,
}

impl Tally {
    fn count(&mut self, key: &[u8], result: Result<Option<u64>, CopyError>) -> Result<(), RedisError> {
        match result {
            Ok(Some(bytes)) => (self.copied, self.bytes) = (self.copied + 1, self.bytes + bytes),
            Ok(None) => self.gone += 1,
            Err(CopyError::Fatal(error)) => return Err(error),
            Err(CopyError::Key(reason)) => {
                self.failed += 1;
                if self.named.len() < NAMED_MAX {
                    self.named.push(format!("{:?}: {reason}", String::from_utf8_lossy(key)));
                }
            }
        }
        Ok(())
    }
}

/// A URL without its user and password.
fn redacted(url: &str) -> &str {
    url.rsplit('@').next().unwrap_or(url)
}

fn unreachable(what: &str, address: &str, error: &dyn std::error::Error) -> Failure {
    let help = "check the address, the password and that the server is running; with --resume FILE the import continues where it stopped";
    Failure::with_help(Exit::Failed, format!("{what} {}: {error}", redacted(address)), help)
}

/// Runs the import. The exit code says whether every key was copied.
pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    let client = Client::open(args.from.as_str()).map_err(|error| {
        let help = "expected redis://[[user]:password@]host[:port][/db]";
        Failure::with_help(Exit::Refused, format!("{}: {error}", redacted(&args.from)), help)
    })?;
    let left_out = source::other_databases(&client)
        .map_err(|error| unreachable("cannot copy from", &args.from, &error))?;
    let sources =
        source::masters(client).map_err(|error| unreachable("cannot copy from", &args.from, &error))?;
    // Report an unreachable target before reading anything.
    Target::open(&args.addr)
        .map_err(|error| unreachable("cannot copy to", &args.addr, &RequestError::from(error)))?;
    let mut progress = Progress::open(args.resume.as_deref())?;
    let mut tally = Tally::default();
    for source in &sources {
        copy_all(args, source, &mut progress, &mut tally)?;
    }
    let Tally { copied, gone, bytes, failed, named } = tally;
    let ended = if gone > 0 { format!(", {gone} expired or deleted meanwhile") } else { String::new() };
    output::say(format!("{copied} keys copied ({} MiB){ended}, {failed} not copied", bytes >> 20));
    named.iter().for_each(output::note);
    if failed > named.len() as u64 {
        output::note(format!("and {} more", failed - named.len() as u64));
    }
    for (database, keys) in left_out {
        output::note(format!(
            "database {database} has {keys} keys, which were not copied: a cluster has one database; to add them to it, import again with /{database} at the end of the URL"
        ));
    }
    Ok(if failed == 0 { Exit::Done } else { Exit::Unhealthy })
}

/// Copies the keys of one node.
fn copy_all(args: &Args, source: &Client, progress: &mut Progress, tally: &mut Tally) -> Result<(), Failure> {
    let lost =
        |error: &RedisError| unreachable("the import was interrupted while copying from", &args.from, error);
    let mut scanner = Source::open(source).map_err(|error| lost(&error))?;
    let run_id = scanner.run_id().map_err(|error| lost(&error))?;
    let Some(mut cursor) = progress.cursor_of(&run_id) else { return Ok(()) };
    let (orders, queue) = mpsc::channel::<Vec<u8>>();
    let (queue, (results, copied)) = (Mutex::new(queue), mpsc::channel());
    let has_ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // Move the sender in, so that the workers exit however this scope ends.
        let orders = orders;
        for _ in 0..args.workers {
            let (results, queue, has_ended) = (results.clone(), &queue, &has_ended);
            scope.spawn(move || work(source, &args.addr, queue, has_ended, &results));
        }
        drop(results);
        let outcome = (|| {
            let mut reported = tally.copied / REPORT_KEYS;
            loop {
                let (next, keys) =
                    scanner.scan(cursor, &args.pattern, SCAN_COUNT).map_err(|error| lost(&error))?;
                let count = keys.len();
                keys.into_iter().for_each(|key| {
                    // The workers run until the channel closes.
                    let _ = orders.send(key);
                });
                for (key, result) in copied.iter().take(count) {
                    tally.count(&key, result).map_err(|error| lost(&error))?;
                }
                if tally.failed == 0 {
                    // Every key before this cursor has been copied. A resumed import retries the others.
                    progress.set(&run_id, (next != 0).then_some(next))?;
                }
                if tally.copied / REPORT_KEYS > reported {
                    reported = tally.copied / REPORT_KEYS;
                    output::note(format!("{} keys copied so far", tally.copied));
                }
                if next == 0 {
                    return Ok(());
                }
                cursor = next;
            }
        })();
        has_ended.store(true, Ordering::Release);
        drop(orders);
        outcome
    })
}

type Copied = (Vec<u8>, Result<Option<u64>, CopyError>);

/// Copies keys until there are no more.
fn work(
    source: &Client,
    target: &str,
    queue: &Mutex<mpsc::Receiver<Vec<u8>>>,
    has_ended: &AtomicBool,
    results: &mpsc::Sender<Copied>,
) {
    let mut ends = None;
    loop {
        // No thread panics while holding the lock.
        let next = queue.lock().unwrap_or_else(PoisonError::into_inner).recv();
        let Ok(key) = next else { return };
        if has_ended.load(Ordering::Acquire) {
            return;
        }
        let open = || Ok((Sources::default(), Target::open(target)?));
        let opened = match ends.take() {
            Some(ends) => Ok(ends),
            None => open().map_err(CopyError::Fatal),
        };
        let result = opened.and_then(|(mut sources, mut target)| {
            let result = copy_key(source, &mut sources, &mut target, &key);
            // After a lost connection, all connections are reopened.
            if !matches!(result, Err(CopyError::Fatal(_))) {
                ends = Some((sources, target));
            }
            result
        });
        if results.send((key, result)).is_err() {
            return;
        }
    }
}

/// Copies a key from the node that has it now. A redirection restarts the key, because a cursor is valid on one node only.
fn copy_key(
    scanned: &Client,
    sources: &mut Sources,
    target: &mut Target,
    key: &[u8],
) -> Result<Option<u64>, CopyError> {
    let (mut address, mut redirects) = (None, 0);
    loop {
        let result = target.copy(sources.get(scanned, address).map_err(CopyError::Fatal)?, key);
        address = match &result {
            Err(CopyError::Fatal(error)) if redirects < REDIRECTS_MAX => source::moved_to(error),
            _ => None,
        };
        if address.is_none() {
            return result;
        }
        std::thread::sleep(REDIRECT_PAUSE * redirects);
        redirects += 1;
    }
}
