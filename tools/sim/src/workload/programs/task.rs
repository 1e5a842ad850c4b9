//! One run of a program.

use std::error::Error;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use super::client::SimClient;

/// How a program ends. An error is a violation.
pub type ClientResult = Result<(), Box<dyn Error>>;

type Running = Pin<Box<dyn Future<Output = ClientResult>>>;

/// Starts a program.
pub(crate) type Logic = Rc<dyn Fn(SimClient) -> Running>;

pub(crate) fn logic<F: Future<Output = ClientResult> + 'static>(
    start: impl Fn(SimClient) -> F + 'static,
) -> Logic {
    Rc::new(move |client| Box::pin(start(client)))
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

pub(crate) struct Task {
    running: Running,
    woken: Arc<Woken>,
}

impl Task {
    pub(crate) fn new(logic: &Logic, client: SimClient) -> Task {
        Task::of(logic(client))
    }

    pub(crate) fn of(running: Running) -> Task {
        Task { running, woken: Arc::new(Woken(AtomicBool::new(true))) }
    }

    pub(crate) fn is_woken(&self) -> bool {
        self.woken.0.load(Ordering::Relaxed)
    }

    pub(crate) fn poll(&mut self) -> Poll<ClientResult> {
        self.woken.0.store(false, Ordering::Relaxed);
        self.running.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&self.woken))))
    }
}
