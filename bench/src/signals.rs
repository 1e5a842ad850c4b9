//! Ctrl-C: the first ends the measurement and keeps its results, the second ends the process. Both remove the temporary data.

use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

use anyhow::{Context, Result, ensure};

use crate::{clock, directory, terminal};

/// Termination signals.
const ENDING: [libc::c_int; 3] = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP];
/// A second signal within this time is a duplicate: `timeout` signals both the process and its group.
const REPEAT_MILLIS: u128 = 200;

static KEEPS_RESULTS: AtomicBool = AtomicBool::new(false);
/// The first signal, or 0.
static RECEIVED: AtomicI32 = AtomicI32::new(0);

/// From now on the caller watches [`interrupted`], so the first signal does not end the process.
pub(crate) fn keep_results() {
    KEEPS_RESULTS.store(true, Ordering::Relaxed);
}

/// Like [`keep_results`], and tells the user. For benchmarks that print nothing else for minutes when redirected.
pub(crate) fn offer_early_stop(bar: &indicatif::ProgressBar) {
    if !KEEPS_RESULTS.swap(true, Ordering::Relaxed) {
        bar.suspend(|| terminal::note("running; Ctrl-C stops early and reports the results so far"));
    }
}

pub(crate) fn interrupted() -> bool {
    exit_code().is_some()
}

/// Fails after an interrupt. For waits that have no partial result.
pub(crate) fn check() -> Result<()> {
    ensure!(!interrupted(), "interrupted before anything was measured");
    Ok(())
}

/// The exit code of an interrupted process.
pub(crate) fn exit_code() -> Option<u8> {
    Some(RECEIVED.load(Ordering::Relaxed)).filter(|signal| *signal != 0).map(|signal| 128 + signal as u8)
}

/// Handles termination signals on a dedicated thread and blocks them on all others, so that no executor's system call is
/// interrupted. Call this before starting any thread.
pub(crate) fn install() -> Result<()> {
    let set = mask(libc::SIG_BLOCK).context("cannot block signals")?;
    let next = move || {
        let mut signal: libc::c_int = 0;
        // SAFETY: both point to live values of the right type.
        while unsafe { libc::sigwait(&set, &mut signal) } != 0 {}
        signal
    };
    let wait = move || {
        let signal = next();
        if KEEPS_RESULTS.load(Ordering::Relaxed) {
            RECEIVED.store(signal, Ordering::Relaxed);
            terminal::note("stopping to report the results so far; press Ctrl-C again to quit at once");
            let first = clock::now_nanos();
            next();
            while clock::since(first).as_millis() < REPEAT_MILLIS {
                next();
            }
        }
        directory::remove_temporary();
        std::process::exit(128 + signal);
    };
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(wait)
        .context("cannot start the signal thread")?;

    // A panic aborts the process without running destructors.
    let earlier = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        earlier(panic);
        directory::remove_temporary();
    }));
    Ok(())
}

/// For a child process, which would inherit the mask.
pub(crate) fn unblock() -> std::io::Result<()> {
    mask(libc::SIG_UNBLOCK).map(drop)
}

fn mask(how: libc::c_int) -> std::io::Result<libc::sigset_t> {
    let mut set = MaybeUninit::<libc::sigset_t>::uninit();
    // SAFETY: sigemptyset initialises the set it is given, sigaddset changes it, and pthread_sigmask reads it; the old
    // mask is not asked for.
    let (set, result) = unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        for signal in ENDING {
            libc::sigaddset(set.as_mut_ptr(), signal);
        }
        let set = set.assume_init();
        (set, libc::pthread_sigmask(how, &set, std::ptr::null_mut()))
    };
    if result == 0 { Ok(set) } else { Err(std::io::Error::from_raw_os_error(result)) }
}
