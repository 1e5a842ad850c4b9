//! The waiting linearizable reads of each group, in order of arrival. A round confirms them, or the echoes of a pulse.

use logdrive_shard::{LogIndex, Moment};

use crate::base::slot::put;
use crate::base::stages::Stamps;
use crate::base::window::NIL;
use crate::ids::PortId;
use crate::mutant;
use crate::prefetch::{prefetch, prefetch_allocation};

/// A linearizable read that waits.
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingRead {
    pub(crate) port: PortId,
    pub(crate) token: u64,
    pub(crate) request: Vec<u8>,
    pub(crate) stamps: Stamps,
    /// When it was queued.
    since: Moment,
    round: u64,
    /// The index that must be applied; `u64::MAX` until the round is confirmed.
    index: u64,
    echo: Echo,
    /// Unless 0: the read waits for a time entry, and is answered as of this time.
    pub(crate) time: u64,
    next: u32,
}

/// How echoes confirm a read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Echo {
    /// The first pulse after the read arrived; 0 if only a round can confirm it.
    pub(crate) pulse: u64,
    /// The commit index when it arrived.
    pub(crate) commit: LogIndex,
}

/// A group's reads, in the order of their rounds.
#[derive(Clone, Copy, Debug)]
struct ReadQueue {
    head: u32,
    tail: u32,
    count: u32,
    /// The echoes that links await for the group.
    echoes: u32,
    confirmed_round: u64,
    confirmed_index: u64,
    /// The latest pulse that a read depends on, or 0. Unless it is 0, `echoes` is not.
    pulse: u64,
}

const EMPTY: ReadQueue =
    ReadQueue { head: NIL, tail: NIL, count: 0, echoes: 0, confirmed_round: 0, confirmed_index: 0, pulse: 0 };

/// All reads of a core that wait, one queue per group in one slab.
#[derive(Debug)]
pub(super) struct ReadQueues {
    queues: Vec<ReadQueue>,
    slab: Vec<PendingRead>,
    free: Vec<u32>,
}

impl ReadQueues {
    pub(super) fn new(slots: usize) -> ReadQueues {
        ReadQueues { queues: vec![EMPTY; slots], slab: Vec::new(), free: Vec::new() }
    }

    pub(super) fn add_slot(&mut self, slot: u32) {
        put(&mut self.queues, slot, EMPTY);
    }

    /// Reads that wait for a group.
    pub(super) fn count(&self, slot: usize) -> u32 {
        self.queues[slot].count
    }

    /// Adds a read in `round`. Returns whether that round is already confirmed.
    pub(super) fn push(
        &mut self,
        slot: usize,
        (port, token): (PortId, u64),
        round: u64,
        request: &[u8],
        now: Moment,
    ) -> bool {
        let at = self.free.pop().unwrap_or_else(|| {
            self.slab.push(PendingRead::default());
            (self.slab.len() - 1) as u32
        });
        if let [.., later, next] = self.free[..] {
            prefetch(&self.slab[later as usize]);
            prefetch_allocation(&self.slab[next as usize].request);
        }
        let queue = &mut self.queues[slot];
        let confirmed = round <= queue.confirmed_round;
        let read = &mut self.slab[at as usize];
        read.port = port;
        read.token = token;
        read.since = now;
        read.stamps = Stamps::new(slot as u32, now).confirmed_by(if confirmed { now } else { Moment::NEVER });
        read.request.clear();
        read.request.extend_from_slice(request);
        read.round = round;
        read.index = if confirmed { queue.confirmed_index } else { u64::MAX };
        read.echo = Echo::default();
        read.time = 0;
        read.next = NIL;
        if queue.head == NIL {
            queue.head = at;
        } else {
            self.slab[queue.tail as usize].next = at;
        }
        queue.tail = at;
        queue.count += 1;
        confirmed
    }

    /// Adds a read that only waits for `index` to be applied.
    pub(super) fn push_confirmed(
        &mut self,
        slot: usize,
        from: (PortId, u64),
        index: LogIndex,
        request: &[u8],
        now: Moment,
    ) {
        self.push(slot, from, 0, request, now);
        let tail = self.queues[slot].tail;
        self.slab[tail as usize].index = index.0;
    }

    /// Puts a dequeued read back in front, to wait for the time entry at `index`.
    pub(super) fn push_timed(
        &mut self,
        slot: usize,
        from: (PortId, u64),
        index: LogIndex,
        request: &[u8],
        (now, time): (Moment, u64),
    ) -> &mut PendingRead {
        let ReadQueue { head, tail, .. } = self.queues[slot];
        self.push_confirmed(slot, from, index, request, now);
        let queue = &mut self.queues[slot];
        let at = queue.tail;
        self.slab[at as usize].time = time;
        if head != NIL && !mutant::TIMED_READ_OVERTAKEN.on() {
            self.slab[tail as usize].next = NIL;
            self.slab[at as usize].next = head;
            (queue.head, queue.tail) = (at, tail);
        }
        &mut self.slab[at as usize]
    }

    /// Lets the confirmed reads at the front share the time entry at `index`. Otherwise each of them could meet a newer expiry, and
    /// hold up the rest for another commit.
    pub(super) fn share_time(&mut self, slot: usize, index: LogIndex, time: u64) {
        let mut at = self.queues[slot].head;
        while at != NIL && self.slab[at as usize].index != u64::MAX && !mutant::TIMED_READ_OVERTAKEN.on() {
            let read = &mut self.slab[at as usize];
            (read.index, read.time) = (read.index.max(index.0), time);
            at = read.next;
        }
    }

    /// Lets echoes confirm the read that was just added. If it is the group's first for that pulse, `ask` must ask for them and return
    /// their number.
    #[inline]
    pub(super) fn await_echoes(&mut self, slot: usize, echo: Echo, ask: impl FnOnce() -> u32) {
        let queue = &mut self.queues[slot];
        self.slab[queue.tail as usize].echo = echo;
        if std::mem::replace(&mut queue.pulse, echo.pulse) != echo.pulse {
            queue.echoes += ask();
        }
    }

    /// Counts an echo that is no longer awaited. Returns whether reads depend on echoes.
    #[inline]
    pub(super) fn end_echo(&mut self, slot: usize) -> bool {
        let queue = &mut self.queues[slot];
        // The echo may have been for the slot's previous group.
        queue.echoes = queue.echoes.saturating_sub(1);
        queue.pulse != 0
    }

    /// A quorum has echoed `pulse`: the reads from before it wait for their commit index to be applied.
    #[inline]
    pub(super) fn confirm_echoed(&mut self, slot: usize, pulse: u64, now: Moment) {
        let queue = &mut self.queues[slot];
        if queue.pulse <= pulse {
            queue.pulse = 0;
        }
        let mut at = queue.head;
        while at != NIL && self.slab[at as usize].echo.pulse <= pulse {
            let read = &mut self.slab[at as usize];
            if read.index == u64::MAX && read.echo.pulse != 0 {
                (read.index, read.round, read.stamps.confirmed) = (read.echo.commit.0, 0, now);
            }
            at = read.next;
        }
    }

    /// Stops depending on echoes, unless they `may_confirm` and some are still to come. Returns whether reads need a round instead.
    #[inline]
    pub(super) fn give_up_echoes(&mut self, slot: usize, may_confirm: bool) -> bool {
        let queue = &mut self.queues[slot];
        (!may_confirm || queue.echoes == 0) && std::mem::take(&mut queue.pulse) != 0
    }

    /// Rounds up to `round` are confirmed: their reads wait for `index` to be applied.
    pub(super) fn confirm(&mut self, slot: usize, round: u64, index: LogIndex, now: Moment) {
        let queue = &mut self.queues[slot];
        queue.confirmed_round = round;
        queue.confirmed_index = index.0;
        let mut at = queue.head;
        while at != NIL {
            let read = &mut self.slab[at as usize];
            if read.round > round {
                break;
            }
            if read.index == u64::MAX {
                (read.index, read.stamps.confirmed) = (index.0, now);
                // This round must count as past, however a later leadership numbers its rounds.
                read.round = 0;
            }
            at = read.next;
        }
    }

    /// Visits a group's reads in order, each with its index if it is confirmed, while `visit` returns true.
    pub(super) fn visit(
        &mut self,
        slot: usize,
        mut visit: impl FnMut(Option<u64>, &mut PendingRead) -> bool,
    ) {
        let mut at = self.queues[slot].head;
        while let Some(read) = self.slab.get_mut(at as usize) {
            at = if visit((read.index != u64::MAX).then_some(read.index), read) { read.next } else { NIL };
        }
    }

    /// A read that has waited for a time entry counts as confirmed when it is dequeued.
    #[inline]
    pub(super) fn confirmed_by(&mut self, at: u32, now: Moment) -> &PendingRead {
        let read = &mut self.slab[at as usize];
        read.stamps = read.stamps.confirmed_by(now);
        read
    }

    /// Dequeues the group's first read if its index is applied. Return it with [`ReadQueues::recycle`].
    pub(super) fn pop_ready(&mut self, slot: usize, applied: LogIndex) -> Option<u32> {
        let head = self.queues[slot].head;
        if head == NIL || self.slab[head as usize].index > applied.0 {
            return None;
        }
        let queue = &mut self.queues[slot];
        queue.head = self.slab[head as usize].next;
        queue.count -= 1;
        Some(head)
    }

    /// The requests that [`ReadQueues::pop_ready`] would dequeue, in order.
    pub(super) fn ready(&self, slot: usize, applied: LogIndex) -> impl Iterator<Item = &[u8]> {
        let at = |at: u32| (at != NIL).then(|| &self.slab[at as usize]);
        let reads = std::iter::successors(at(self.queues[slot].head), move |read| at(read.next));
        reads.take_while(move |read| read.index <= applied.0).map(|read| &read.request[..])
    }

    /// After a loss of leadership: removes the unconfirmed reads, and passes each to `gone`. Confirmed reads stay, because their
    /// index is committed. The exception is reads that wait for a time entry, which may be replaced.
    pub(super) fn cut_unconfirmed(&mut self, slot: usize, mut gone: impl FnMut(PortId, u64, usize)) {
        self.queues[slot].confirmed_round = 0;
        let (mut kept, mut at) = (NIL, self.queues[slot].head);
        while at != NIL && self.slab[at as usize].index != u64::MAX {
            let read = &self.slab[at as usize];
            let next = read.next;
            if read.time == 0 {
                kept = at;
            } else {
                gone(read.port, read.token, read.request.len());
                match kept {
                    NIL => self.queues[slot].head = next,
                    kept => self.slab[kept as usize].next = next,
                }
                self.queues[slot].count -= 1;
                self.recycle(at);
            }
            at = next;
        }
        let queue = &mut self.queues[slot];
        match kept {
            NIL => queue.head = NIL,
            kept => self.slab[kept as usize].next = NIL,
        }
        queue.tail = kept;
        self.drop_from(slot, at, &mut gone);
    }

    /// Removes all reads of a group, confirmed or not, and passes each to `gone`.
    pub(super) fn cut_all(&mut self, slot: usize, mut gone: impl FnMut(PortId, u64, usize)) {
        let queue = &mut self.queues[slot];
        let first = queue.head;
        (queue.head, queue.tail, queue.confirmed_round) = (NIL, NIL, 0);
        self.drop_from(slot, first, &mut gone);
    }

    /// Removes the reads that arrived by `until` from the front of the queue, and passes each to `gone` with its index, if known.
    /// Stops at the first unconfirmed read unless `all` is set.
    pub(super) fn cut_older(
        &mut self,
        slot: usize,
        until: Moment,
        all: bool,
        mut gone: impl FnMut(&PendingRead, Option<LogIndex>),
    ) {
        loop {
            let queue = &mut self.queues[slot];
            let head = queue.head;
            if head == NIL {
                queue.tail = NIL;
                return;
            }
            let read = &self.slab[head as usize];
            let is_confirmed = read.index != u64::MAX;
            if read.since > until || !(is_confirmed || all) {
                return;
            }
            queue.head = read.next;
            queue.count -= 1;
            gone(read, is_confirmed.then_some(LogIndex(read.index)));
            self.recycle(head);
        }
    }

    fn drop_from(&mut self, slot: usize, mut at: u32, gone: &mut impl FnMut(PortId, u64, usize)) {
        while at != NIL {
            let read = &self.slab[at as usize];
            gone(read.port, read.token, read.request.len());
            let next = read.next;
            self.queues[slot].count -= 1;
            self.recycle(at);
            at = next;
        }
    }

    pub(super) fn get(&self, read: u32) -> &PendingRead {
        &self.slab[read as usize]
    }

    /// Takes a read's memory back for the next one.
    pub(super) fn recycle(&mut self, read: u32) {
        let request = &mut self.slab[read as usize].request;
        if request.capacity() > 4096 {
            *request = Vec::new();
        }
        self.free.push(read);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_served_in_order_once_confirmed_and_applied() {
        let mut reads = ReadQueues::new(1);
        assert!(!reads.push(0, (PortId(0), 1), 1, b"a", Moment(1)));
        assert!(!reads.push(0, (PortId(0), 2), 2, b"b", Moment(2)));
        assert!(reads.pop_ready(0, LogIndex(100)).is_none());
        reads.confirm(0, 1, LogIndex(10), Moment(0));
        assert!(reads.pop_ready(0, LogIndex(9)).is_none());
        let read = reads.pop_ready(0, LogIndex(10)).expect("served");
        assert_eq!((reads.get(read).token, &reads.get(read).request[..]), (1, &b"a"[..]));
        reads.recycle(read);
        assert!(reads.pop_ready(0, LogIndex(10)).is_none());
        assert_eq!(reads.count(0), 1);
        // A round that was confirmed while the read was registered: a group with one voter.
        reads.confirm(0, 3, LogIndex(11), Moment(0));
        assert!(reads.push(0, (PortId(0), 3), 3, b"c", Moment(3)));
        for token in [2, 3] {
            let read = reads.pop_ready(0, LogIndex(11)).expect("served");
            assert_eq!(reads.get(read).token, token);
            reads.recycle(read);
        }
    }

    #[test]
    fn leadership_loss_fails_only_unconfirmed_reads() {
        let mut reads = ReadQueues::new(1);
        reads.push(0, (PortId(0), 1), 8, b"a", Moment(1));
        reads.push(0, (PortId(0), 2), 9, b"bc", Moment(2));
        reads.confirm(0, 8, LogIndex(5), Moment(0));
        let mut gone = Vec::new();
        reads.cut_unconfirmed(0, |_, token, bytes| gone.push((token, bytes)));
        assert_eq!(gone, [(2, 2)]);
        assert!(
            !reads.push(0, (PortId(0), 3), 1, b"", Moment(3)),
            "the old round says nothing about the new one"
        );
        reads.confirm(0, 1, LogIndex(6), Moment(0));
        for token in [1, 3] {
            let read = reads.pop_ready(0, LogIndex(6)).expect("served");
            assert_eq!(reads.get(read).token, token);
            reads.recycle(read);
        }
        assert_eq!(reads.count(0), 0);
    }

    #[test]
    fn leadership_loss_fails_reads_waiting_for_time_entry() {
        let mut reads = ReadQueues::new(1);
        reads.push_confirmed(0, (PortId(0), 1), LogIndex(5), b"a", Moment(1));
        reads.push_timed(0, (PortId(0), 2), LogIndex(5_000), b"bc", (Moment(2), 77));
        reads.push_confirmed(0, (PortId(0), 3), LogIndex(6), b"", Moment(3));
        reads.push_timed(0, (PortId(0), 4), LogIndex(5_001), b"d", (Moment(4), 78));
        let mut gone = Vec::new();
        reads.cut_unconfirmed(0, |_, token, bytes| gone.push((token, bytes)));
        assert_eq!(gone, [(4, 1), (2, 2)]);
        for token in [1, 3] {
            let read = reads.pop_ready(0, LogIndex(6)).expect("served");
            assert_eq!(reads.get(read).token, token);
            reads.recycle(read);
        }
        assert_eq!(reads.count(0), 0);
        reads.push_confirmed(0, (PortId(0), 5), LogIndex(6), b"", Moment(5));
        assert!(reads.pop_ready(0, LogIndex(6)).is_some(), "the queue goes on");
    }

    #[test]
    fn timed_read_returns_to_front_and_shares_its_entry() {
        let mut reads = ReadQueues::new(1);
        reads.push_confirmed(0, (PortId(0), 2), LogIndex(5), b"", Moment(1));
        reads.push(0, (PortId(0), 3), 1, b"", Moment(1));
        reads.share_time(0, LogIndex(6), 77);
        reads.push_timed(0, (PortId(0), 1), LogIndex(6), b"", (Moment(2), 77));
        reads.push(0, (PortId(0), 4), 1, b"", Moment(3));
        reads.confirm(0, 1, LogIndex(5), Moment(0));
        assert!(reads.pop_ready(0, LogIndex(5)).is_none());
        for expected in [(1, 77), (2, 77), (3, 0), (4, 0)] {
            let read = reads.pop_ready(0, LogIndex(6)).expect("served");
            assert_eq!((reads.get(read).token, reads.get(read).time), expected);
        }
        assert!(reads.pop_ready(0, LogIndex(6)).is_none());
    }

    #[test]
    fn old_reads_expire_from_front_of_queue() {
        let cut = |reads: &mut ReadQueues, until, all| {
            let mut gone = Vec::new();
            reads.cut_older(0, Moment(until), all, |read, index| gone.push((read.token, index)));
            gone
        };
        let mut reads = ReadQueues::new(1);
        for token in 1..=4 {
            reads.push(0, (PortId(0), token), token, b"", Moment(token * 10));
        }
        reads.confirm(0, 2, LogIndex(7), Moment(0));
        assert_eq!(cut(&mut reads, 9, true), []);
        assert_eq!(cut(&mut reads, 19, true), [(1, Some(LogIndex(7)))]);
        assert_eq!(cut(&mut reads, 35, false), [(2, Some(LogIndex(7)))], "the third is not confirmed");
        assert_eq!(cut(&mut reads, 35, true), [(3, None)]);
        assert_eq!(reads.count(0), 1);
        assert_eq!(cut(&mut reads, 100, true), [(4, None)]);
        // The emptied queue still works.
        reads.push(0, (PortId(0), 5), 9, b"", Moment(200));
        reads.confirm(0, 9, LogIndex(8), Moment(0));
        let read = reads.pop_ready(0, LogIndex(8)).expect("served");
        assert_eq!((reads.get(read).token, reads.count(0)), (5, 0));
    }
}
