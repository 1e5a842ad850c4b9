//! Delays the end of a process that a query has caused, so that the node can warn its peers and answer the read.
//!
//! A fatal signal and `exit` both run handlers on the guilty thread. These mark the thread, sleep, and let the end take its course. The
//! node cannot live on, because the thread may hold any lock.

use std::cell::{Cell, OnceCell};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;
use std::{mem, ptr};

use libc::{c_int, c_void, siginfo_t};

use crate::core::queries::{Queries, QueryThread, ThreadRole};

/// The time for the warning and the answer to leave.
const GRACE: Duration = Duration::from_secs(1);
/// After an overflow, this handler runs around and inside that of the standard library, whose own stack is only sure to fit one.
const SIGNAL_STACK_BYTES: usize = 64 << 10;
/// A stack overflow and a failed allocation end in the first.
const SIGNALS: [c_int; 7] =
    [libc::SIGABRT, libc::SIGSEGV, libc::SIGBUS, libc::SIGILL, libc::SIGFPE, libc::SIGTRAP, libc::SIGSYS];

/// The actions that the program had for them.
static EARLIER: OnceLock<[(c_int, libc::sigaction); SIGNALS.len()]> = OnceLock::new();

thread_local! {
    static WATCHED: OnceCell<Watched> = const { OnceCell::new() };
    // The handlers use only these two, which have no destructors.
    static THREAD: Cell<*const QueryThread> = const { Cell::new(ptr::null()) };
    static FLAG: Cell<*const AtomicBool> = const { Cell::new(ptr::null()) };
}

struct Watched {
    thread: Arc<QueryThread>,
    _stack: SignalStack,
}

/// Watches the queries of this thread from now on. A second call does nothing.
pub(crate) fn watch_thread(queries: &Arc<Queries>, role: ThreadRole) {
    static HANDLERS: Once = Once::new();
    let watch = || {
        HANDLERS.call_once(install_handlers);
        // SAFETY: the call has no arguments, and cannot fail (gettid(2)).
        let thread = queries.register(unsafe { libc::syscall(libc::SYS_gettid) } as i32, role);
        THREAD.set(Arc::as_ptr(&thread));
        Watched { thread, _stack: SignalStack::install() }
    };
    WATCHED.with(|watched| _ = watched.get_or_init(watch));
}

/// See [`QueryThread::is_demoted`].
pub(super) fn is_demoted() -> bool {
    WATCHED.with(|watched| watched.get().is_some_and(|it| it.thread.is_demoted.load(Relaxed)))
}

/// Runs `work` on a watched thread, and sets `flag` if a query in it ends the process.
pub(super) fn flag_death(flag: &AtomicBool, work: impl FnOnce()) {
    struct Flagging;
    impl Drop for Flagging {
        fn drop(&mut self) {
            FLAG.set(ptr::null());
        }
    }
    FLAG.set(flag);
    let _flagging = Flagging;
    work();
}

impl Drop for Watched {
    /// With glibc, `exit` runs this before its handlers.
    fn drop(&mut self) {
        delay_end();
        THREAD.set(ptr::null());
    }
}

fn install_handlers() {
    let earlier = EARLIER.get_or_init(|| SIGNALS.map(|signal| (signal, action_of(signal))));
    for (signal, _) in earlier.iter().filter(|(_, action)| action.sa_sigaction != libc::SIG_IGN) {
        set_handler(*signal, on_signal as *const () as usize);
    }
    // SAFETY: the function may run on any thread, at any time (atexit(3)).
    unsafe { libc::atexit(delay_end) };
}

fn action_of(signal: c_int) -> libc::sigaction {
    // SAFETY: a `sigaction` of zeros is valid, and the call writes only that (sigaction(2)).
    unsafe {
        let mut action = mem::zeroed();
        libc::sigaction(signal, ptr::null(), &raw mut action);
        action
    }
}

fn set_handler(signal: c_int, handler: libc::sighandler_t) {
    let mut action = action_of(signal);
    (action.sa_sigaction, action.sa_flags) = (handler, action.sa_flags | libc::SA_SIGINFO | libc::SA_ONSTACK);
    // SAFETY: the handler is the default or `on_signal`, which has that signature and is async-signal-safe.
    unsafe { libc::sigaction(signal, &raw const action, ptr::null_mut()) };
}

/// The program's handler comes first, because it may resolve a fault, as those of virtual machines do.
extern "C" fn on_signal(signal: c_int, info: *mut siginfo_t, context: *mut c_void) {
    type WithInfo = extern "C" fn(c_int, *mut siginfo_t, *mut c_void);
    if signal == libc::SIGABRT {
        delay_end();
    }
    let earlier = EARLIER.get().into_iter().flatten().find(|it| it.0 == signal);
    if let Some((_, earlier)) = earlier.filter(|it| it.1.sa_sigaction != libc::SIG_DFL) {
        // SAFETY: the program has installed this function for the signal, and the flag names its signature.
        unsafe {
            match earlier.sa_flags & libc::SA_SIGINFO {
                0 => mem::transmute::<usize, extern "C" fn(c_int)>(earlier.sa_sigaction)(signal),
                _ => mem::transmute::<usize, WithInfo>(earlier.sa_sigaction)(signal, info, context),
            }
        }
        if action_of(signal).sa_sigaction != libc::SIG_DFL {
            return;
        }
        // It has given up. The same fault on a second thread must not cut the delay short.
        set_handler(signal, on_signal as *const () as usize);
    }
    delay_end();
    set_handler(signal, libc::SIG_DFL);
    // SAFETY: the call is async-signal-safe. The signal stays blocked until this returns.
    unsafe { libc::raise(signal) };
}

/// Does nothing outside a query, or for the second time.
extern "C" fn delay_end() {
    // SAFETY: each pointer is set only while this thread holds or borrows its target.
    let (thread, flag) = unsafe { (THREAD.get().as_ref(), FLAG.get().as_ref()) };
    if thread.is_some_and(|thread| thread.query().is_some() && !thread.is_dying.swap(true, Relaxed)) {
        flag.iter().for_each(|flag| flag.store(true, Relaxed));
        std::thread::sleep(GRACE);
    }
}

struct SignalStack(Vec<u8>);

impl SignalStack {
    fn install() -> SignalStack {
        let mut stack = SignalStack(Vec::with_capacity(SIGNAL_STACK_BYTES));
        stack.set(0);
        stack
    }

    fn set(&mut self, ss_flags: libc::c_int) {
        let stack =
            libc::stack_t { ss_sp: self.0.as_mut_ptr().cast(), ss_flags, ss_size: SIGNAL_STACK_BYTES };
        // SAFETY: the memory has that size, and is freed only after this thread has disabled it (sigaltstack(2)).
        unsafe { libc::sigaltstack(&raw const stack, ptr::null_mut()) };
    }
}

impl Drop for SignalStack {
    fn drop(&mut self) {
        self.set(libc::SS_DISABLE);
    }
}
