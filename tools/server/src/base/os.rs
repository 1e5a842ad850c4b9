//! Operating system calls that need care: signals, and children that must not outlive their parent.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::mpsc::{Receiver, channel};
use std::time::Instant;

use rustix::process::{
    Pid, Resource, Rlimit, Signal, getpid, getppid, getrlimit, set_parent_process_death_signal, setrlimit,
};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::base::output::note;

/// The signals that ask a process to stop.
const STOP_SIGNALS: [i32; 3] = [SIGTERM, SIGINT, SIGHUP];

/// Handles stop signals on a dedicated thread. The first arrives through the returned channel; a second one terminates the
/// process immediately. A hang-up stays ignored if it was so at the start, as under `nohup`.
pub fn stop_signals() -> io::Result<Receiver<&'static str>> {
    let mut signals =
        Signals::new(STOP_SIGNALS.into_iter().filter(|&signal| signal != SIGHUP || !is_ignored(signal)))?;
    let (sender, receiver) = channel();
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let mut seen = false;
        for signal in signals.forever() {
            if seen {
                note(format_args!("{}: second signal, exiting immediately", name_of(signal)));
                std::process::exit(128 + signal);
            }
            seen = true;
            // If the receiver is gone, the process is exiting anyway.
            let _ = sender.send(name_of(signal));
        }
    })?;
    Ok(receiver)
}

fn is_ignored(signal: i32) -> bool {
    // SAFETY: all zeroes are a valid `sigaction`, and with a null new action the call only fills in the old one (sigaction(2)).
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

fn name_of(signal: i32) -> &'static str {
    match signal {
        SIGTERM => "SIGTERM",
        SIGINT => "SIGINT",
        _ => "SIGHUP",
    }
}

/// The clock of the supervisor.
#[allow(
    clippy::disallowed_methods,
    reason = "a command line tool waits for people and processes, in real time"
)]
pub fn now() -> Instant {
    Instant::now()
}

/// Blocks the stop signals on this thread and all threads that it spawns, so that the engine's system calls are not interrupted.
/// Call [`stop_signals`] first: its thread receives the signals.
pub fn block_stop_signals() -> io::Result<()> {
    let mut set = std::mem::MaybeUninit::<libc::sigset_t>::uninit();
    // SAFETY: `sigemptyset` initialises the set, the other calls get pointers to it while it lives; the numbers are
    // valid signals, and a null old set is allowed (pthread_sigmask(3)).
    let error = unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        for signal in STOP_SIGNALS {
            libc::sigaddset(set.as_mut_ptr(), signal);
        }
        libc::pthread_sigmask(libc::SIG_BLOCK, set.as_ptr(), std::ptr::null_mut())
    };
    if error == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(error)) }
}

/// Raises the open file limit to the hard limit, and returns the limit now in effect.
pub fn raise_open_files() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    let holds = if setrlimit(Resource::Nofile, raised).is_ok() { raised } else { limit };
    holds.current.unwrap_or(u64::MAX)
}

/// Makes the child receive SIGTERM when the spawning thread exits for any reason. Spawn children from a thread that lives as long
/// as the process.
pub fn exit_with_parent(command: &mut Command) {
    let parent = getpid();
    let prepare = move || prepare_child(parent);
    // SAFETY: between fork and exec the closure makes two system calls and neither allocates nor takes a lock.
    unsafe { command.pre_exec(prepare) };
}

fn prepare_child(parent: Pid) -> io::Result<()> {
    set_parent_process_death_signal(Some(Signal::TERM))?;
    // If the parent exited before the call above, no signal would ever be sent.
    if getppid() == Some(parent) { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::ESRCH)) }
}
