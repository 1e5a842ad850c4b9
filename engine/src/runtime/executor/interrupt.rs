//! Waking a parked executor, or interrupting it with a signal, for the watchdog.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, Once, PoisonError};
use std::task::Waker;

/// Used only to interrupt system calls. It is ignored by default, so a late delivery is harmless.
const SIGNAL: libc::c_int = libc::SIGURG;

/// An executor's thread, while the executor is running.
#[derive(Default)]
pub(crate) struct ExecutorThread {
    running: Mutex<Option<(libc::pthread_t, Waker)>>,
    is_alone: AtomicBool,
}

/// Unregisters the thread when dropped.
pub(crate) struct ThreadRegistration<'a>(&'a ExecutorThread);

impl ExecutorThread {
    /// Registers the current thread, which is about to run the executor.
    pub(crate) fn begin(&self, rouser: Waker) -> ThreadRegistration<'_> {
        handle_signal();
        // SAFETY: the set is initialised by `sigemptyset` before it is used, and a null old set is allowed (pthread_sigmask(3)).
        let thread = unsafe {
            let mut set = std::mem::MaybeUninit::uninit();
            libc::sigemptyset(set.as_mut_ptr());
            libc::sigaddset(set.as_mut_ptr(), SIGNAL);
            libc::pthread_sigmask(libc::SIG_UNBLOCK, set.as_ptr(), std::ptr::null_mut());
            libc::pthread_self()
        };
        *self.running.lock().unwrap_or_else(PoisonError::into_inner) = Some((thread, rouser));
        ThreadRegistration(self)
    }

    /// Notes whether the loop runs without glommio, and so cannot oversleep.
    pub(crate) fn set_alone(&self, is_alone: bool) {
        self.is_alone.store(is_alone, Ordering::SeqCst);
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.is_alone.load(Ordering::SeqCst)
    }

    /// Wakes the executor even if a wake-up is already pending. Returns false if no thread is registered.
    pub(crate) fn wake(&self) -> bool {
        let thread = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        thread.as_ref().inspect(|(_, rouser)| rouser.wake_by_ref()).is_some()
    }

    /// Interrupts the thread's blocking system call. Returns false if no thread is registered.
    pub(crate) fn interrupt(&self) -> bool {
        let thread = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        // SAFETY: the thread cannot exit while we hold the lock, because dropping its `ThreadRegistration`
        // takes the lock first.
        thread.as_ref().is_some_and(|(thread, _)| unsafe { libc::pthread_kill(*thread, SIGNAL) } == 0)
    }
}

impl Drop for ThreadRegistration<'_> {
    fn drop(&mut self) {
        *self.0.running.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

extern "C" fn do_nothing(_: libc::c_int) {}

/// Installs a no-op handler so that the signal interrupts system calls. An existing handler works too and is
/// kept.
fn handle_signal() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // SAFETY: a `sigaction` of zeroes is a valid one, the pointers are to locals, and the handler touches nothing (sigaction(2)).
        unsafe {
            let mut old: libc::sigaction = std::mem::zeroed();
            libc::sigaction(SIGNAL, std::ptr::null(), &mut old);
            if old.sa_sigaction == libc::SIG_DFL || old.sa_sigaction == libc::SIG_IGN {
                let mut action: libc::sigaction = std::mem::zeroed();
                action.sa_sigaction = do_nothing as *const () as usize;
                libc::sigemptyset(&mut action.sa_mask);
                libc::sigaction(SIGNAL, &action, std::ptr::null_mut());
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn interrupt_wakes_thread_blocked_in_syscall() {
        let sleeper = Arc::new(ExecutorThread::default());
        let asleep = Arc::clone(&sleeper);
        let thread = std::thread::spawn(move || {
            let _asleep = asleep.begin(Waker::noop().clone());
            rustix::event::poll(&mut [], None).map(|_| ())
        });
        // The signal may arrive before the thread sleeps.
        while !thread.is_finished() {
            sleeper.interrupt();
            std::thread::yield_now();
        }
        assert_eq!(thread.join().ok(), Some(Err(rustix::io::Errno::INTR)));
        assert!(!sleeper.interrupt(), "the thread is unregistered");
    }
}
