//! Interrupting a parked executor with a signal, for the watchdog.

use std::sync::{Mutex, Once, PoisonError};

/// Interrupts system calls and does nothing else. Ignored by default, so that nobody comes to harm by one that comes late.
const SIGNAL: libc::c_int = libc::SIGURG;

/// The thread of an executor, while it runs one.
#[derive(Default)]
pub(crate) struct ExecutorThread(Mutex<Option<libc::pthread_t>>);

/// The executor runs on this thread until this is dropped.
pub(crate) struct ThreadRegistration<'a>(&'a ExecutorThread);

impl ExecutorThread {
    /// The executor is about to run on this thread.
    pub(crate) fn begin(&self) -> ThreadRegistration<'_> {
        handle_signal();
        // SAFETY: the set is initialised by `sigemptyset` before it is used, and a null old set is allowed (pthread_sigmask(3)).
        let thread = unsafe {
            let mut set = std::mem::MaybeUninit::uninit();
            libc::sigemptyset(set.as_mut_ptr());
            libc::sigaddset(set.as_mut_ptr(), SIGNAL);
            libc::pthread_sigmask(libc::SIG_UNBLOCK, set.as_ptr(), std::ptr::null_mut());
            libc::pthread_self()
        };
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(thread);
        ThreadRegistration(self)
    }

    /// Ends the system call that the thread sleeps in. Whether there is a thread.
    pub(crate) fn interrupt(&self) -> bool {
        let thread = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // SAFETY: the thread cannot end as long as the lock is held: it takes it before (`ThreadRegistration`).
        thread.is_some_and(|thread| unsafe { libc::pthread_kill(thread, SIGNAL) } == 0)
    }
}

impl Drop for ThreadRegistration<'_> {
    fn drop(&mut self) {
        *self.0.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

extern "C" fn do_nothing(_: libc::c_int) {}

/// Sees to it that the signal interrupts. If the program that embeds the engine handles it, that does as well.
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
    fn a_thread_that_sleeps_in_a_system_call_with_nothing_to_wait_for_is_woken() {
        let sleeper = Arc::new(ExecutorThread::default());
        let asleep = Arc::clone(&sleeper);
        let thread = std::thread::spawn(move || {
            let _asleep = asleep.begin();
            rustix::event::poll(&mut [], None).map(|_| ())
        });
        // It may be hit before it sleeps.
        while !thread.is_finished() {
            sleeper.interrupt();
            std::thread::yield_now();
        }
        assert_eq!(thread.join().ok(), Some(Err(rustix::io::Errno::INTR)));
        assert!(!sleeper.interrupt(), "nobody is there any more");
    }
}
