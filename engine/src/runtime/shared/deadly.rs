//! Fails a read before it ends the process, so that its client does not take it to the next node.
//!
//! A stack overflow, a failed allocation and `abort` all raise `SIGABRT` on the guilty thread. Its handler tells the core, gives that
//! time to answer, and lets the signal take its course. The node cannot live on, because the thread may hold any lock.

use std::cell::Cell;
use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// The time for the answer to leave.
const GRACE: Duration = Duration::from_secs(1);
/// After an overflow, this handler runs inside that of the standard library, whose own stack is only sure to fit one.
const SIGNAL_STACK_BYTES: usize = 64 << 10;

/// The action that the program had for the signal.
static EARLIER: OnceLock<libc::sigaction> = OnceLock::new();

thread_local! {
    static FLAG: Cell<*const AtomicBool> = const { Cell::new(ptr::null()) };
    static SIGNAL_STACK: SignalStack = SignalStack::install();
}

/// Runs `work`, and sets `flag` if that aborts.
pub(super) fn watch(flag: &AtomicBool, work: impl FnOnce()) {
    struct Watching;
    impl Drop for Watching {
        fn drop(&mut self) {
            FLAG.set(ptr::null());
        }
    }
    // SAFETY: a `sigaction` of zeros is valid, the pointers are to locals, and the handler is async-signal-safe (sigaction(2)).
    EARLIER.get_or_init(|| unsafe {
        let [mut ours, mut earlier]: [libc::sigaction; 2] = std::mem::zeroed();
        ours.sa_sigaction = on_abort as *const () as usize;
        libc::sigaction(libc::SIGABRT, &raw const ours, &raw mut earlier);
        earlier
    });
    SIGNAL_STACK.with(|_| FLAG.set(flag));
    let _watching = Watching;
    work();
}

extern "C" fn on_abort(signal: libc::c_int) {
    // SAFETY: the pointer is set only while `watch` borrows the flag, on this thread.
    if let Some(flag) = unsafe { FLAG.get().as_ref() } {
        flag.store(true, Relaxed);
        std::thread::sleep(GRACE);
    }
    // SAFETY: zeros are the default action, and both calls are async-signal-safe. The signal stays blocked until this returns.
    unsafe {
        libc::sigaction(signal, EARLIER.get().unwrap_or(&std::mem::zeroed()), ptr::null_mut());
        libc::raise(signal);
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
