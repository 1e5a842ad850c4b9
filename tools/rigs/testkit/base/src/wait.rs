//! Waiting in real time on a busy machine. A wait that outlasts [`patience`] fails the test.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// How often [`rerun_if_disturbed`] runs a scenario at most.
const RUNS_MAX: u32 = 5;

/// The timeout of every wait, long enough for a busy machine. `LOGDRIVE_PATIENCE_S` overrides it for scaled-up tests.
pub fn patience() -> Duration {
    let seconds = std::env::var("LOGDRIVE_PATIENCE_S").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or(60))
}

/// The current time.
#[allow(clippy::disallowed_methods, reason = "tests of threads and processes wait in real time")]
pub fn now() -> Instant {
    Instant::now()
}

/// Polls something in this process until `ask` returns a value.
#[track_caller]
pub fn eventually<T>(what: &str, mut ask: impl FnMut() -> Option<T>) -> T {
    poll(what, Duration::from_millis(2), || ask().ok_or("timed out"))
}

/// Polls something in this process until `holds` is true.
#[track_caller]
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    eventually(what, || holds().then_some(()));
}

/// Like [`eventually`], but polls less often, as suits another process.
#[track_caller]
pub fn wait_for<T>(what: &str, mut ask: impl FnMut() -> Option<T>) -> T {
    retry(what, || ask().ok_or("timed out"))
}

/// Repeats `attempt` until it succeeds. Fails the test with the last error if it never does.
#[track_caller]
pub fn retry<T, E: Display>(what: &str, attempt: impl FnMut() -> Result<T, E>) -> T {
    poll(what, Duration::from_millis(20), attempt)
}

/// Runs a scenario that proves nothing if a stall hits it at the wrong moment. It returns an error in that case and runs again.
/// A failed assertion fails the test at once, and one run must complete.
#[track_caller]
pub fn rerun_if_disturbed(mut scenario: impl FnMut() -> Result<(), String>) {
    let mut reasons = Vec::new();
    for _ in 0..RUNS_MAX {
        match scenario() {
            Ok(()) => return,
            Err(reason) => reasons.push(reason),
        }
    }
    panic!("no run completed: {reasons:#?}");
}

#[track_caller]
fn poll<T, E: Display>(what: &str, pause: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let deadline = now() + patience();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(now() < deadline, "waited {} s for {what}: {error}", patience().as_secs()),
        }
        std::thread::sleep(pause);
    }
}
