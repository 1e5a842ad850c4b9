//! The run's clock, its messages, and what it has found.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How many violations of one check are printed.
const SHOWN_MAX: u64 = 3;

/// A longer wait says once what it is waiting for.
const SILENCE_MAX: Duration = Duration::from_secs(20);

static BEGUN: LazyLock<Instant> = LazyLock::new(logdrive_testkit_base::wait::now);
static KEEPS_GOING: AtomicBool = AtomicBool::new(false);
static LONGEST_STALL_NS: AtomicU64 = AtomicU64::new(0);
/// By check: the time of its first violation, and their number.
static VIOLATIONS: Mutex<BTreeMap<&str, (u64, u64)>> = Mutex::new(BTreeMap::new());
/// By subject and outcome.
static COUNTS: Mutex<BTreeMap<String, BTreeMap<String, u64>>> = Mutex::new(BTreeMap::new());

/// Starts the clock, and a thread that notices when the machine itself stands still.
pub(crate) fn begin(keeps_going: bool) {
    LazyLock::force(&BEGUN);
    KEEPS_GOING.store(keeps_going, Ordering::Relaxed);
    std::thread::spawn(|| {
        loop {
            let due = after(Duration::from_millis(50));
            sleep_ms(50);
            LONGEST_STALL_NS.fetch_max(now().saturating_sub(due), Ordering::Relaxed);
        }
    });
}

/// Nanoseconds since the run began.
pub(crate) fn now() -> u64 {
    BEGUN.elapsed().as_nanos() as u64
}

/// What [`now`] will be after `time`.
pub(crate) fn after(time: Duration) -> u64 {
    now() + time.as_nanos() as u64
}

pub(crate) fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

pub(crate) fn sleep_ms(milliseconds: u64) {
    std::thread::sleep(Duration::from_millis(milliseconds));
}

pub(crate) fn sleep_until(time: u64) {
    std::thread::sleep(Duration::from_nanos(time.saturating_sub(now())));
}

/// Repeats `attempt` until it succeeds, for at most `time`. Returns the last result.
pub(crate) fn retry<T>(time: Duration, mut attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let (begun, deadline) = (now(), after(time));
    let mut remark_at = after(SILENCE_MAX);
    loop {
        match attempt() {
            Err(error) if (remark_at..deadline).contains(&now()) => {
                say(format_args!("still waiting: {error:#}"));
                remark_at = u64::MAX;
            }
            Err(_) if now() < deadline => sleep_ms(((now() - begun) / 4_000_000).clamp(5, 250)),
            result => return result.map_err(|error| error.context(format!("waited {} s", time.as_secs()))),
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // The thread that panicked fails the run when it is joined.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn say(text: impl Display) {
    println!("{:7.2}  {text}", seconds(now()));
}

/// Records that `check` has failed.
pub(crate) fn violation(check: &'static str, evidence: impl Display) {
    let mut violations = lock(&VIOLATIONS);
    let (_, count) = violations.entry(check).or_insert((now(), 0));
    *count += 1;
    if *count <= SHOWN_MAX {
        say(format_args!("VIOLATION of {check}: {evidence}"));
    }
}

/// Records an error as a violation of `check`.
pub(crate) fn require<T>(check: &'static str, result: anyhow::Result<T>) -> Option<T> {
    result.map_err(|error| violation(check, format_args!("{error:#}"))).ok()
}

/// The checks that have failed.
pub(crate) fn violated() -> Vec<&'static str> {
    lock(&VIOLATIONS).keys().copied().collect()
}

/// Whether a violation ends the run early.
pub(crate) fn should_stop() -> bool {
    !KEEPS_GOING.load(Ordering::Relaxed) && !lock(&VIOLATIONS).is_empty()
}

/// Counts an outcome for the summary.
pub(crate) fn count(subject: &str, outcome: &str) {
    *lock(&COUNTS).entry(subject.to_owned()).or_default().entry(outcome.to_owned()).or_default() += 1;
}

pub(crate) fn counted(subject: &str, outcome: &str) -> u64 {
    lock(&COUNTS).get(subject).and_then(|outcomes| outcomes.get(outcome).copied()).unwrap_or(0)
}

pub(crate) fn print_summary() {
    for (subject, outcomes) in lock(&COUNTS).iter() {
        let outcomes: Vec<_> = outcomes.iter().map(|(outcome, count)| format!("{count} {outcome}")).collect();
        println!("{subject:>16}: {}", outcomes.join(", "));
    }
    println!(
        "the machine stood still for at most {:.2} s",
        seconds(LONGEST_STALL_NS.load(Ordering::Relaxed))
    );
    for (check, (first, count)) in lock(&VIOLATIONS).iter() {
        println!("violations of {check}: {count}, the first after {:.1} s", seconds(*first));
    }
}
