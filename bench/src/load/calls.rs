//! A generator's calls in flight. Each place keeps its waker, so a call costs one allocation and no search.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::LocalBoxFuture;
use logdrive_api::prefetch::prefetch;

/// Futures with a `Note` each.
pub(super) struct Calls<'a, Note, T> {
    places: Vec<Place<'a, Note, T>>,
    free: Vec<usize>,
    /// The places to poll next. One may be empty, or listed twice.
    due: Vec<usize>,
    woken: Arc<Mutex<Woken>>,
}

struct Place<'a, Note, T> {
    waker: Waker,
    call: Option<(Note, LocalBoxFuture<'a, T>)>,
}

#[derive(Default)]
struct Woken {
    places: Vec<usize>,
    owner: Option<Waker>,
}

struct PlaceWaker(usize, Arc<Mutex<Woken>>);

impl Wake for PlaceWaker {
    fn wake(self: Arc<Self>) {
        let mut woken = lock(&self.1);
        woken.places.push(self.0);
        if let Some(owner) = woken.owner.take() {
            drop(woken);
            owner.wake();
        }
    }
}

impl<'a, Note, T> Calls<'a, Note, T> {
    pub(super) fn new() -> Self {
        Calls { places: Vec::new(), free: Vec::new(), due: Vec::new(), woken: Arc::default() }
    }

    pub(super) fn count(&self) -> usize {
        self.places.len() - self.free.len()
    }

    pub(super) fn push(&mut self, note: Note, call: LocalBoxFuture<'a, T>) {
        let at = self.free.pop().unwrap_or_else(|| {
            let waker = Arc::new(PlaceWaker(self.places.len(), self.woken.clone())).into();
            self.places.push(Place { waker, call: None });
            self.places.len() - 1
        });
        self.places[at].call = Some((note, call));
        self.due.push(at);
    }

    /// Waits until a call has been woken.
    pub(super) fn poll_woken(&self, context: &Context<'_>) -> Poll<()> {
        let mut woken = lock(&self.woken);
        woken.owner = woken.places.is_empty().then(|| context.waker().clone());
        if woken.owner.is_some() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Polls the calls that are new or woken.
    pub(super) fn run(&mut self, ended: &mut Vec<(Note, T)>) {
        self.due.append(&mut lock(&self.woken).places);
        for (n, at) in self.due.iter().enumerate() {
            if let Some((_, next)) = self.due.get(n + 1).and_then(|next| self.places[*next].call.as_ref()) {
                prefetch(&**next);
            }
            let Place { waker, call } = &mut self.places[*at];
            if let Some((_, future)) = call
                && let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(waker))
            {
                ended.extend(call.take().map(|(note, _)| (note, result)));
                self.free.push(*at);
            }
        }
        self.due.clear();
    }

    /// Drops the calls.
    pub(super) fn into_notes(self) -> impl Iterator<Item = Note> {
        self.places.into_iter().filter_map(|place| Some(place.call?.0))
    }
}

fn lock(woken: &Mutex<Woken>) -> MutexGuard<'_, Woken> {
    woken.lock().unwrap_or_else(PoisonError::into_inner)
}
