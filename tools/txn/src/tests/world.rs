//! A `Harness` behind a network and a clock that follow a seed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use logdrive_db::{Harness, Machine};
use logdrive_random::Random;

use crate::client::host::Host;
use crate::client::link::Link;
use crate::format::codec::Codec;
use crate::format::keys::Domain;
use crate::format::requests::{Answer, Class, Header, Operation, Reply};
use crate::machine::metrics::{Event, Metrics};
use crate::{Database, Error, ErrorKind, Outcome, TransactionId, Versions, node};

#[derive(Clone)]
pub(super) struct World {
    state: Arc<Mutex<State>>,
    rights: Rights,
}

#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(super) enum Rights {
    Read,
    Write,
    Admin,
}

pub(super) struct State {
    pub(super) harness: Harness<Versions>,
    pub(super) random: Random,
    pub(super) bounds: BTreeSet<Vec<u8>>,
    /// Whether messages are lost, late and repeated.
    pub(super) is_lossy: bool,
    pub(super) is_full: bool,
    pub(super) is_clock_stopped: bool,
    /// The start of a range that does not answer.
    pub(super) down: Option<Vec<u8>>,
    pub(super) commands: u64,
    /// The commits that the machine has stored, whoever has heard of them.
    pub(super) committed: BTreeMap<TransactionId, u64>,
    metrics: Arc<Metrics>,
    now_ms: u64,
    timers: BTreeMap<u64, Vec<oneshot::Sender<()>>>,
    spawned: Vec<BoxFuture<'static, ()>>,
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Woken>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The counter, the keys below "2", the other keys and the outcomes each have a range. Versions stay for a minute.
pub(super) fn story(body: impl AsyncFnOnce(&World, &Database)) {
    World::run(0, Duration::from_secs(60), async |world| {
        ["0/k", "0/k2", "0/o"].into_iter().for_each(|bound| world.split_or_merge(bound));
        body(world, &world.database(0, Rights::Write)).await
    })
}

impl World {
    pub(super) fn run<T>(seed: u64, retention: Duration, body: impl AsyncFnOnce(&World) -> T) -> T {
        let (machine, blocked_reads) = Versions::new();
        let metrics = machine.metrics.clone();
        let state = State {
            harness: Harness::new(machine),
            random: Random::new(seed),
            bounds: BTreeSet::from([Vec::new()]),
            is_lossy: false,
            is_full: false,
            is_clock_stopped: false,
            down: None,
            commands: 0,
            committed: BTreeMap::new(),
            metrics: metrics.clone(),
            now_ms: 0,
            timers: BTreeMap::new(),
            spawned: Vec::new(),
        };
        let world = World { state: Arc::new(Mutex::new(state)), rights: Rights::Admin };
        world.spawn(node::serve(Arc::new(world.clone()), retention, metrics, blocked_reads));
        let (woken, mut tasks) = (Arc::new(Woken(false.into())), FuturesUnordered::new());
        let (waker, mut body) = (Waker::from(woken.clone()), Box::pin(body(&world)));
        loop {
            let context = &mut Context::from_waker(&waker);
            if let Poll::Ready(result) = body.poll_unpin(context) {
                return result;
            }
            tasks.extend(world.state().spawned.drain(..));
            while tasks.poll_next_unpin(context) == Poll::Ready(Some(())) {}
            if !woken.0.swap(false, Ordering::Relaxed) && world.state().spawned.is_empty() {
                world.state().fire_timers();
            }
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        self.state().random.below(bound)
    }

    pub(super) fn pass_ms(&self, time_ms: u64) -> BoxFuture<'static, ()> {
        self.sleep(Duration::from_millis(time_ms))
    }

    pub(super) fn link(&self, domain: u8, rights: Rights) -> Link {
        let (link, work) = Link::new(Arc::new(World { rights, ..self.clone() }), Domain(domain));
        self.spawn(work);
        link
    }

    /// Another process.
    pub(super) fn database(&self, domain: u8, rights: Rights) -> Database {
        Database::on(self.link(domain, rights), self.below(u64::MAX))
    }

    pub(super) fn split_or_merge(&self, bound: impl AsRef<[u8]>) {
        let (mut state, bound) = (self.state(), bound.as_ref());
        if state.bounds.remove(bound) {
            state.harness.merge(bound).unwrap();
        } else {
            state.harness.split(bound).unwrap();
            state.bounds.insert(bound.into());
        }
    }

    pub(super) fn restore(&self) {
        let State { bounds, harness, .. } = &mut *self.state();
        bounds.iter().for_each(|bound| harness.recover(bound));
    }

    /// The number and size of the rows with this prefix.
    pub(super) fn rows(&self, prefix: &str) -> (usize, usize) {
        let rows =
            self.state().harness.rows().into_iter().filter(|(row, _)| row.starts_with(prefix.as_bytes()));
        rows.fold((0, 0), |(count, bytes), (row, value)| (count + 1, bytes + row.len() + value.len()))
    }

    pub(super) fn count(&self, event: Event) -> u64 {
        self.state().metrics.get(event as usize)
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.state().spawned.push(task.boxed());
    }

    fn has_fault(&self) -> bool {
        let mut state = self.state();
        state.is_lossy && state.random.one_in(25)
    }

    async fn travel(&self) -> Result<(), Error> {
        self.pass_ms(1 + self.below(if self.has_fault() { 500 } else { 2 })).await;
        if self.has_fault() { Err(Error::new(ErrorKind::Unavailable, "lost")) } else { Ok(()) }
    }

    fn deliver(&self, class: Class, row: &[u8], request: &[u8]) -> Result<Vec<u8>, Error> {
        let mut state = self.state();
        if state.bounds.range(..=row.to_vec()).next_back() == state.down.as_ref() {
            return Err(Error::new(ErrorKind::Unavailable, "down"));
        } else if class == Class::Query {
            return Ok(state.harness.read(row, request).unwrap());
        } else if self.rights < if Versions::needs_admin(request) { Rights::Admin } else { Rights::Write } {
            return Err(Error::new(ErrorKind::Denied, "denied"));
        } else if state.is_full && Versions::new().0.may_grow(request) {
            return Err(Error::new(ErrorKind::Full, "full"));
        }
        state.commands += 1;
        let (reply, mut operations) =
            (state.harness.write(row, request).unwrap(), Header::split(request).unwrap().1);
        for answer in Reply::decode(&reply).unwrap().answers {
            if let (Some(Operation::Decide { id, .. }), Answer::Outcome(Outcome::Committed(number))) =
                (Operation::take(&mut operations), answer)
            {
                assert_eq!(*state.committed.entry(id).or_insert(number), number);
            }
        }
        Ok(reply)
    }
}

impl State {
    fn fire_timers(&mut self) {
        let (due_ms, _senders) = self.timers.pop_first().unwrap();
        assert!(due_ms < 3_600_000, "stuck for a simulated hour");
        self.harness.advance_time(if self.is_clock_stopped { 0 } else { due_ms - self.now_ms });
        self.now_ms = due_ms;
    }
}

impl Host for World {
    fn send(&self, class: Class, row: Vec<u8>, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Error>> {
        Box::pin(async move {
            if class != Class::Query && self.has_fault() {
                let (world, row, request) = (self.clone(), row.clone(), request.clone());
                self.spawn(
                    self.pass_ms(1 << self.below(14))
                        .map(move |()| drop(world.deliver(class, &row, &request))),
                );
            }
            self.travel().await?;
            let reply = self.deliver(class, &row, &request);
            self.travel().await.and(reply)
        })
    }

    fn bounds_after(&self, row: Vec<u8>) -> BoxFuture<'_, Vec<Vec<u8>>> {
        Box::pin(async move { self.state().bounds.iter().filter(|bound| **bound > row).cloned().collect() })
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.state().now_ms)
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        let (due, (sender, receiver)) = (self.now() + time, oneshot::channel());
        self.state().timers.entry(due.as_millis() as u64).or_default().push(sender);
        receiver.map(drop).boxed()
    }
}
