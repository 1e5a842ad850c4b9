//! Which concurrent read runs next, and how many run at once. A core shares this with its readers.
//!
//! The core adds a turn's reads and takes the finished ones under one lock. A reader takes one read at a time, so a slow one holds up
//! no other. Clients take turns of equal time, and a client's groups take turns read by read. Deadlines and memory are checked only
//! then, right before the work.

use std::cell::LazyCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, Moment};

use super::failure::Failure;
use super::read::{Read, View};
use crate::api::{Busy, DiskSettings, Error, PagePool};
use crate::base::context::RequestContext;
use crate::base::errors::busy;
use crate::ids::PortId;

/// A read that has taken this long no longer counts against the concurrency.
pub(crate) const SLOW_AFTER: Duration = Duration::from_millis(2);
/// A query that has taken this long may never return.
pub(super) const SUSPECT_AFTER: Duration = Duration::from_secs(1);
/// Nothing can end a query, so after this long another thread takes its place.
pub(super) const HUNG_AFTER: Duration = Duration::from_secs(5);
/// The most threads that are replaced.
pub(super) const HUNG_MAX: usize = 1024;
/// A client with less than a full queue divided by this may still add reads, so that one which has stalled shuts out no other.
const SHARE_DIVISOR: u32 = 16;
/// The longest that a read without a deadline waits here.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The length of a client's turn. Less work than this is not worth a second thread.
const TURN: Duration = Duration::from_micros(100);
/// Smaller replies reserve nothing, which spares most reads a write that all cores share.
const RESERVED_BYTES_MIN: u64 = 64 << 10;
/// What a client's first reads reserve.
const FIRST_REPLY_BYTES: u64 = 1 << 20;
/// A client begins this many queries before the size of any reply is known. Each may be as large as the whole budget.
const FIRST_QUERIES_MAX: usize = 2;
/// Those that have run for this long are probably slow rather than large, so their number may double.
const FIRST_QUERIES_WAIT: Duration = Duration::from_millis(250);
/// No read begins while this many bytes wait for the core.
const DONE_BYTES_MAX: usize = 2 << 20;

/// A client has a turn for each kind, so its gets do not wait behind its own scans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Row,
    Plain,
    Query,
}

/// A read that runs on a view.
pub(crate) struct ViewRead {
    pub(crate) read: Read,
    pub(crate) group: GroupId,
    pub(crate) kind: Kind,
    /// The cache awaits its reply, under this generation and this part of the request.
    pub(crate) fill: Option<(u64, Range<usize>)>,
    /// That of its view.
    pub(crate) index: LogIndex,
    pub(crate) fault: Option<Box<Failure>>,
    pub(crate) reservation: Option<Reservation>,
}

/// A part of the node's memory for replies.
pub(crate) struct Reservation(Arc<AtomicU64>, u64);

/// A reader's side of a running read.
pub(crate) struct Begun {
    pub(super) read: ViewRead,
    pub(super) view: Arc<View>,
    pub(super) expected: Duration,
}

/// The core's side of it.
pub(crate) struct Running {
    /// Its origin and the size of its request, until the core answers it without the reader.
    pub(crate) unanswered: Option<((PortId, u64), usize)>,
    pub(crate) context: RequestContext,
    pub(crate) group: GroupId,
    pub(crate) kind: Kind,
    pub(crate) view: Arc<View>,
    pub(crate) reservation: Option<Reservation>,
    /// Its age. A process that was paused blames no read.
    pub(crate) sweeps: u32,
    since: Moment,
    is_hung: bool,
}

#[derive(Clone)]
pub(crate) struct SharedSchedule(Arc<Mutex<Schedule>>);

#[derive(Default)]
pub(crate) struct Schedule {
    concurrency: usize,
    readers: usize,
    reply_bytes: Arc<AtomicU64>,
    reply_bytes_max: u64,
    /// The clients that have reads, each once.
    turns: VecDeque<(u64, Kind)>,
    clients: BTreeMap<(u64, Kind), Client>,
    groups: BTreeMap<GroupId, Group>,
    queued: usize,
    queries: usize,
    /// Those that had run for [`SUSPECT_AFTER`] at the last sweep, without the hung ones.
    suspects: usize,
    /// Those whose threads are replaced.
    hung: usize,
    /// By how many microseconds recent reads have waited more than they have computed.
    waiting: i64,
    /// By reader.
    pub(crate) running: Vec<Option<Running>>,
    busy_readers: usize,
    done: Vec<ViewRead>,
    done_bytes: usize,
    buffers: Vec<Vec<u8>>,
    buffer_bytes: usize,
}

#[derive(Default)]
struct Client {
    /// The groups that it has reads for, each once.
    turns: VecDeque<GroupId>,
    reads: BTreeMap<GroupId, VecDeque<ViewRead>>,
    /// Of its present turn.
    spent: Duration,
    /// The mean time and the largest reply of its recent reads.
    recent: Option<(Duration, u64)>,
    running: usize,
    is_idle: bool,
}

struct Group {
    /// At least as new as any of its reads needs.
    view: Arc<View>,
    /// By kind.
    queued: [u32; 3],
    queries: usize,
    /// The client of each that had run for [`SUSPECT_AFTER`] at the last sweep.
    suspects: Vec<u64>,
    /// Its queries compute for long, so more threads would only take processors from the cores.
    computes_until: Moment,
}

impl SharedSchedule {
    pub(crate) fn new(
        settings: &DiskSettings,
        readers: usize,
        reply_bytes: Arc<AtomicU64>,
    ) -> SharedSchedule {
        SharedSchedule(Arc::new(Mutex::new(Schedule {
            concurrency: settings.concurrency.max(1) as usize,
            reply_bytes,
            reply_bytes_max: settings.reply_bytes_max.max(1),
            readers,
            running: (0..readers).map(|_| None).collect(),
            ..Schedule::default()
        })))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Schedule> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Schedule {
    /// Queues reads of one group, whose queue is full at `queued_max`. Returns the view that they replace.
    pub(crate) fn push(
        &mut self,
        reads: &mut Vec<ViewRead>,
        view: &Arc<View>,
        queued_max: u32,
    ) -> Option<Arc<View>> {
        let new = || Group {
            view: Arc::clone(view),
            queued: [0; 3],
            queries: 0,
            suspects: Vec::new(),
            computes_until: Moment(0),
        };
        let group = self.groups.entry(reads.first()?.group).or_insert_with(new);
        let is_newer =
            !Arc::ptr_eq(&group.view, view) && (view.index >= group.view.index || group.queued == [0; 3]);
        for read in reads.drain(..) {
            let key = (read.read.context.client(), read.kind);
            let client = self.clients.entry(key).or_default();
            let queue = client.reads.entry(read.group).or_default();
            let extra = if queue.len() < (queued_max / SHARE_DIVISOR) as usize { queued_max / 2 } else { 0 };
            if group.queued[read.kind as usize] >= queued_max.saturating_add(extra) {
                self.done.push(read.refused(busy(Busy::GroupReads)));
                continue;
            }
            group.queued[read.kind as usize] += 1;
            self.queued += 1;
            self.turns.extend(client.turns.is_empty().then_some(key));
            client.turns.extend(queue.is_empty().then_some(read.group));
            client.is_idle = false;
            queue.push_back(read);
        }
        is_newer.then(|| std::mem::replace(&mut group.view, Arc::clone(view)))
    }

    pub(crate) fn has_queued(&self) -> bool {
        self.queued > 0
    }

    /// Whether one more read may run. Reads that mostly wait, as for a disk, take all threads.
    pub(super) fn has_room(&self, now: Moment) -> bool {
        self.busy_readers - self.hung < self.readers
            && (self.waiting > 0
                || self.busy_readers < self.concurrency
                || self.active(now) < self.concurrency)
    }

    /// Begins a read on an idle reader, unless the others will soon be through the queue.
    pub(crate) fn add_reader(&mut self, now: Moment) -> Option<(usize, Begun)> {
        let next = self.clients.get(self.turns.front()?)?;
        let is_worthwhile = self.waiting > 0
            || next.running == 0
            || next.expected() * self.queued as u32 >= TURN
            || self.active(now) == 0;
        let number =
            self.running.iter().position(Option::is_none).filter(|_| is_worthwhile && self.has_room(now))?;
        Some((number, self.begin(now, number)?))
    }

    /// Gives a reader the next read that is still wanted.
    pub(super) fn begin(&mut self, now: Moment, reader: usize) -> Option<Begun> {
        loop {
            let (mut read, expected, reply_bytes) = self.pop(now)?;
            let context = std::mem::take(&mut read.read.context);
            if let Err(error) = context.check_wanted(now, expected, Busy::GroupReads) {
                self.done.push(read.refused(error));
                continue;
            }
            let (reservation, is_query) = (self.reserve(reply_bytes), usize::from(read.kind == Kind::Query));
            self.clients.entry((context.client(), read.kind)).or_default().running += 1;
            let group = self.groups.get_mut(&read.group).expect("a group stays while it has reads");
            group.queries += is_query;
            self.queries += is_query;
            self.busy_readers += 1;
            (read.index, read.read.reply) = (group.view.index, self.buffers.pop().unwrap_or_default());
            self.buffer_bytes -= read.read.reply.capacity();
            if read.read.reply.capacity() == 0 && reply_bytes < FIRST_REPLY_BYTES {
                // Growing would copy it.
                read.read.reply.reserve(reply_bytes.next_power_of_two() as usize);
            }
            self.running[reader] = Some(Running {
                unanswered: Some((read.read.from, read.read.request.len())),
                context,
                group: read.group,
                kind: read.kind,
                view: Arc::clone(&group.view),
                reservation,
                sweeps: 0,
                since: now,
                is_hung: false,
            });
            return Some(Begun { read, view: Arc::clone(&group.view), expected });
        }
    }

    /// The reader must still hold the view, so that no file is deleted under the lock.
    pub(super) fn end(
        &mut self,
        now: Moment,
        reader: usize,
        mut read: ViewRead,
        (took, has_waited): (Duration, bool),
    ) {
        let running = self.running[reader].take().expect("the reader has begun a read");
        let (client, bytes) =
            (self.clients.entry((running.context.client(), read.kind)).or_default(), read.read.reply.len());
        let (mean, largest) = client.recent.unwrap_or((took, 0));
        client.recent = Some(((mean * 3 + took) / 4, (largest - largest / 16).max(bytes as u64)));
        client.running -= 1;
        self.busy_readers -= 1;
        let micros = took.as_micros().clamp(1, 500) as i64;
        self.waiting = (self.waiting + if has_waited { micros } else { -micros }).clamp(-2_000, 2_000);
        if read.kind == Kind::Query {
            let group = self.groups.get_mut(&read.group).expect("a group stays while it has reads");
            group.queries -= 1;
            self.queries -= 1;
            self.hung -= usize::from(running.is_hung);
            if took >= SLOW_AFTER && !has_waited {
                group.computes_until = now.after((took * 2).min(Duration::from_secs(1)));
            }
        }
        if running.unanswered.is_some() {
            read.reservation = self.reserve(bytes as u64);
            self.done_bytes += bytes;
            self.done.push(read);
        }
    }

    /// Moves the finished reads to `done`.
    pub(crate) fn take_done(&mut self, done: &mut Vec<ViewRead>) {
        done.append(&mut self.done);
        self.done_bytes = 0;
    }

    /// Keeps some buffers for the next replies.
    pub(crate) fn recycle(&mut self, buffers: &mut Vec<Vec<u8>>) {
        while let Some(mut buffer) =
            buffers.pop_if(|it| self.buffer_bytes + it.capacity() <= PagePool::BYTES_MAX)
        {
            buffer.clear();
            self.buffer_bytes += buffer.capacity();
            self.buffers.push(buffer);
        }
    }

    /// Refuses the queued reads that `check` fails, in one group or in all.
    pub(crate) fn refuse(&mut self, only: Option<GroupId>, check: impl Fn(&Read) -> Result<(), Error>) {
        for client in self.clients.values_mut() {
            let ids = only.map_or(GroupId(0)..=GroupId(u64::MAX), |id| id..=id);
            for (id, queue) in client.reads.range_mut(ids) {
                if queue.iter().all(|read| check(&read.read).is_ok()) {
                    continue;
                }
                for read in std::mem::take(queue) {
                    let Err(error) = check(&read.read) else {
                        queue.push_back(read);
                        continue;
                    };
                    self.groups.entry(*id).and_modify(|group| group.queued[read.kind as usize] -= 1);
                    self.queued -= 1;
                    self.done.push(read.refused(error));
                }
                client.turns.retain(|other| other != id || !queue.is_empty());
            }
        }
        self.turns.retain(|key| !self.clients[key].turns.is_empty());
    }

    /// Refuses the reads that nobody waits for, and forgets what is idle. Returns whether anything is left.
    pub(crate) fn sweep(&mut self, now: Moment, retired: &mut Vec<Arc<View>>) -> bool {
        self.refuse(None, |read| match read.context.deadline() {
            Moment::NEVER if now.since(read.stamps.confirmed) >= WAIT_MAX => Err(busy(Busy::GroupReads)),
            _ => read.context.check_wanted(now, Duration::ZERO, Busy::GroupReads),
        });
        self.find_suspects(now);
        self.clients.retain(|_, client| {
            client.reads.retain(|_, queue| !queue.is_empty());
            !std::mem::replace(&mut client.is_idle, true) || client.running + client.turns.len() > 0
        });
        self.groups.retain(|id, group| {
            if group.queued != [0; 3] {
                return true;
            }
            retired.push(Arc::clone(&group.view));
            // A query that hangs must pin no view but its own.
            let query = self.running.iter().flatten().find(|it| (it.group, it.kind) == (*id, Kind::Query));
            query.map(|query| group.view = Arc::clone(&query.view)).is_some()
        });
        if self.clients.is_empty() {
            (self.buffers, self.buffer_bytes) = Default::default();
            self.done.shrink_to_fit();
        }
        !self.clients.is_empty()
    }

    fn find_suspects(&mut self, now: Moment) {
        self.suspects = 0;
        self.groups.values_mut().for_each(|group| group.suspects.clear());
        let queries = self.running.iter_mut().flatten().filter(|read| read.kind == Kind::Query);
        for read in queries.filter(|read| now.since(read.since) >= SUSPECT_AFTER) {
            if !read.is_hung && now.since(read.since) >= HUNG_AFTER && self.hung < HUNG_MAX {
                (read.is_hung, self.hung) = (true, self.hung + 1);
            }
            self.suspects += usize::from(!read.is_hung);
            self.groups.entry(read.group).and_modify(|group| group.suspects.push(read.context.client()));
        }
        self.running.resize_with(self.running.len().max(self.readers + self.hung), || None);
    }

    /// The running queries of all groups that compute for long, without those that may hang.
    fn computing(&self, now: Moment) -> usize {
        let queries = self.running.iter().flatten().filter(|read| read.kind == Kind::Query);
        queries
            .filter(|read| {
                now.since(read.since) < SUSPECT_AFTER && self.groups[&read.group].computes_until > now
            })
            .count()
    }

    fn active(&self, now: Moment) -> usize {
        let running = self.running.iter().flatten().take(self.busy_readers);
        running.filter(|read| now.since(read.since) < SLOW_AFTER).count()
    }

    /// The next read that has a thread and memory, with the time and the bytes that it may take. Those that it passes keep their place.
    fn pop(&mut self, now: Moment) -> Option<(ViewRead, Duration, u64)> {
        if self.done_bytes >= DONE_BYTES_MAX {
            return None;
        }
        let (turn, place) =
            self.turns.iter().zip(0..).find_map(|(key, turn)| Some((turn, self.next_of(now, *key)?)))?;
        let client = self.clients.get_mut(&self.turns[turn])?;
        let id = client.turns.remove(place)?;
        let queue = client.reads.get_mut(&id)?;
        let read = queue.pop_front()?;
        client.turns.extend((!queue.is_empty()).then_some(id));
        client.spent += client.expected().max(Duration::from_micros(1));
        if client.spent >= TURN || client.turns.is_empty() {
            let key = self.turns.remove(turn);
            self.turns.extend(key.filter(|_| !client.turns.is_empty()));
            client.spent = Duration::ZERO;
        }
        self.groups.entry(id).and_modify(|group| group.queued[read.kind as usize] -= 1);
        self.queued -= 1;
        Some((read, client.expected(), client.reply_bytes()))
    }

    /// The place of the first group in which a client may read. Queries leave a quarter of the threads to gets and scans, and those of
    /// one group take at most half. While half may hang, the rest must last for many groups. So a group then takes one. Once those
    /// threads are replaced, a group with hung queries runs one more, for its other clients.
    fn next_of(&self, now: Moment, key: (u64, Kind)) -> Option<usize> {
        let (client, readers) = (&self.clients[&key], self.readers);
        let lacks_memory = client.reply_bytes() >= RESERVED_BYTES_MIN && !self.has_memory_for(key.0);
        if lacks_memory || client.reads[client.turns.front()?].front()?.read.context.lacks_memory() {
            return None;
        }
        if key.1 != Kind::Query {
            return Some(0);
        }
        if client.recent.is_none() && self.awaits_first_reply(now, key.0, client.running) {
            return None;
        }
        let (half, most) = (readers.div_ceil(2), readers - readers / 4);
        let computing = LazyCell::new(|| self.computing(now));
        let has_thread = |Group { queries, suspects, computes_until, .. }: &Group| {
            let share = match suspects.len() {
                _ if self.suspects + self.hung < half => half,
                _ if self.suspects >= half || self.hung >= HUNG_MAX / 4 => 1,
                0 => half,
                _ if suspects.contains(&key.0) => 1,
                count => (count + 1).min(most),
            };
            *queries < share && (*computes_until <= now || *computing < 2 * self.concurrency)
        };
        (self.queries - self.hung < most)
            .then(|| client.turns.iter().position(|id| has_thread(&self.groups[id])))?
    }

    /// Whether a client that runs this many queries, and has finished none, must wait before it begins another.
    fn awaits_first_reply(&self, now: Moment, client: u64, running: usize) -> bool {
        let is_slow = |read: &&Running| {
            (read.context.client(), read.kind) == (client, Kind::Query)
                && now.since(read.since) >= FIRST_QUERIES_WAIT
        };
        running >= FIRST_QUERIES_MAX && running >= 2 * self.running.iter().flatten().filter(is_slow).count()
    }

    /// One client takes at most half, because its connection must then hold those replies.
    fn has_memory_for(&self, client: u64) -> bool {
        let own = self.running.iter().flatten().filter(|read| read.context.client() == client);
        let own_bytes: u64 = own.flat_map(|read| &read.reservation).map(|it| it.1).sum();
        self.reply_bytes.load(Relaxed).max(2 * own_bytes) < self.reply_bytes_max
    }

    fn reserve(&self, bytes: u64) -> Option<Reservation> {
        (bytes >= RESERVED_BYTES_MIN).then(|| {
            self.reply_bytes.fetch_add(bytes, Relaxed);
            Reservation(Arc::clone(&self.reply_bytes), bytes)
        })
    }
}

impl Client {
    fn expected(&self) -> Duration {
        self.recent.map_or(TURN, |(took, _)| took)
    }

    fn reply_bytes(&self) -> u64 {
        self.recent.map_or(FIRST_REPLY_BYTES, |(_, bytes)| bytes)
    }
}

impl ViewRead {
    pub(crate) fn new(read: Read, group: GroupId, kind: Kind) -> ViewRead {
        ViewRead { read, group, kind, fill: None, index: LogIndex(0), fault: None, reservation: None }
    }

    fn refused(mut self, error: Error) -> ViewRead {
        self.read.result = Err(error);
        self
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

#[cfg(test)]
mod tests;
