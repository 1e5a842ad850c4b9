//! Tracks the groups whose entries the disk lost at run time, and the reads that serve other members' repairs.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive_shard::{LogIndex, Moment};
use logdrive_wal::{AppendError, Disk, EntryHeader, Ticket};

use super::Log;
use crate::ids::CoreId;
use crate::owners::groups::Groups;

/// How long to wait for the answer to a fetch before asking another member.
const FETCH_TIMEOUT: Duration = Duration::from_millis(500);
/// The most groups that send a fetch in one turn.
const FETCHES_PER_TURN_MAX: usize = 64;
/// The most reads in flight for peers. Further fetches are dropped, and their senders retry.
const SERVING_MAX: usize = 16;
/// Payload bytes of one answer, unless a single entry is larger.
const ANSWER_BYTES_MAX: u32 = 512 << 10;
/// The first token of reads for peers. Cold reads use lower ones.
const FIRST_TOKEN: u64 = 1 << 32;

/// A group with entries missing.
#[derive(Debug)]
struct Repair {
    /// When to send the next fetch.
    fetch_at: Moment,
    /// The number of unanswered fetches.
    asked: usize,
    /// Once all entries are rewritten: the ticket that makes them durable.
    durable_with: Option<Ticket>,
}

/// A peer's fetch that waits for a read.
#[derive(Debug)]
pub(crate) struct PeerFetch {
    pub(crate) slot: u32,
    pub(crate) link: usize,
    pub(crate) connection: u32,
}

/// The repairs in progress on a core.
#[derive(Debug)]
pub(crate) struct Repairs {
    /// A member lacked some of its data when it started.
    pub(crate) has_started_with_losses: bool,
    damaged: BTreeMap<u32, Repair>,
    serving: BTreeMap<u64, PeerFetch>,
    next_token: u64,
    /// The disk has lost repaired data again.
    failing: bool,
}

impl Repairs {
    pub(crate) fn new() -> Repairs {
        Repairs {
            has_started_with_losses: false,
            damaged: BTreeMap::new(),
            serving: BTreeMap::new(),
            next_token: FIRST_TOKEN,
            failing: false,
        }
    }

    /// Whether a read of the log was for another member.
    pub(super) fn is_token(token: u64) -> bool {
        token >= FIRST_TOKEN
    }

    pub(crate) fn is_damaged(&self, slot: u32) -> bool {
        self.damaged.contains_key(&slot)
    }

    /// Whether a repair, or a read for a peer, refers to a slot.
    pub(crate) fn uses_slot(&self, slot: u32) -> bool {
        self.is_damaged(slot) || self.serving.values().any(|fetch| fetch.slot == slot)
    }

    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.damaged.is_empty()
    }

    /// Whether the disk lost repaired data again. Nothing is repaired after that.
    #[inline]
    pub(crate) fn is_disk_failing(&self) -> bool {
        self.failing
    }

    /// Returns true once, when the log first reports its disk as failing.
    pub(crate) fn poll_failing_disk(&mut self, log: &mut Log, core: CoreId) -> bool {
        let Some(place) = log.wal.failing().filter(|_| !self.failing).map(ToString::to_string) else {
            return false;
        };
        tracing::error!(
            core = core.0,
            damage = place,
            disk = log.wal.disk().describe(),
            directory = log.wal.disk().root(),
            "this disk lost data again after a repair. Repairs have stopped, and this core is moving its leaders away. Replace \
             the disk: move the groups to another node, or set this node up again on a healthy disk"
        );
        self.failing = true;
        true
    }

    /// Starts a repair for the next group in which the log has found damage, and returns its slot.
    pub(crate) fn poll_damage(&mut self, log: &mut Log, groups: &Groups, now: Moment) -> Option<u32> {
        loop {
            let lost = log.wal.poll_damage()?;
            // Nothing reads an obsolete stream.
            let Some(slot) = log.slot_of_stream(groups, lost.stream) else { continue };
            tracing::error!(
                group = %groups.id(slot), first = lost.first, last = lost.last, damage = %lost.place,
                "the disk lost entries of the group; fetching them from the other members"
            );
            let repair =
                self.damaged.entry(slot).or_insert(Repair { fetch_at: now, asked: 0, durable_with: None });
            (repair.durable_with, repair.fetch_at) = (None, repair.fetch_at.min(now));
            return Some(slot);
        }
    }

    /// Begins to repair what was found damaged before the stream had its group. Returns whether anything was.
    pub(crate) fn adopt_damage(&mut self, log: &Log, slot: u32, now: Moment) -> bool {
        let is_damaged = !log.wal.damaged_ranges(log.streams[slot as usize]).is_empty();
        self.damaged
            .extend(is_damaged.then_some((slot, Repair { fetch_at: now, asked: 0, durable_with: None })));
        is_damaged
    }

    /// The groups whose entries are all durable again. Call [`Repairs::finish`] for each.
    pub(crate) fn repaired(&mut self, log: &Log) -> Vec<u32> {
        for (&slot, repair) in self.damaged.iter_mut().filter(|(_, repair)| repair.durable_with.is_none()) {
            // The entries were repaired, replaced by a leader, or compacted.
            if log.wal.damaged_ranges(log.streams[slot as usize]).is_empty() {
                (repair.durable_with, repair.fetch_at) = (Some(log.wal.last_ticket()), Moment::NEVER);
            }
        }
        let durable = log.wal.durable();
        let is_durable = |repair: &Repair| repair.durable_with.is_some_and(|ticket| ticket <= durable);
        self.damaged.iter().filter(|(_, repair)| is_durable(repair)).map(|(slot, _)| *slot).collect()
    }

    pub(crate) fn finish(&mut self, slot: u32) {
        self.damaged.remove(&slot);
    }

    pub(crate) fn next_fetch(&self) -> Moment {
        self.damaged.values().map(|repair| repair.fetch_at).min().unwrap_or(Moment::NEVER)
    }

    /// The groups that should fetch entries in this turn.
    pub(crate) fn due(&self, now: Moment) -> Vec<u32> {
        let due = self.damaged.iter().filter(|(_, repair)| repair.fetch_at <= now);
        due.map(|(slot, _)| *slot).take(FETCHES_PER_TURN_MAX).collect()
    }

    /// Returns the first and last index to fetch, and how many earlier fetches went unanswered. `None` if no fetch should be sent now.
    pub(crate) fn begin_fetch(
        &mut self,
        log: &Log,
        now: Moment,
        slot: u32,
        awaits_snapshot: bool,
    ) -> Option<(u64, u64, usize)> {
        let repair = self.damaged.get_mut(&slot)?;
        let &(first, last) = log.wal.damaged_ranges(log.streams[slot as usize]).first()?;
        if self.failing {
            repair.fetch_at = Moment::NEVER;
            return None;
        }
        repair.fetch_at = now.after(FETCH_TIMEOUT);
        if awaits_snapshot {
            return None;
        }
        repair.asked += 1;
        Some((first, last, repair.asked - 1))
    }

    /// A fetch repaired some entries: the next one is due at once.
    pub(crate) fn on_progress(&mut self, now: Moment, slot: u32) {
        if let Some(repair) = self.damaged.get_mut(&slot) {
            (repair.fetch_at, repair.asked) = (now, 0);
        }
    }

    /// Whether another read for a peer may start.
    pub(crate) fn can_serve(&self) -> bool {
        self.serving.len() < SERVING_MAX
    }

    /// Starts to read the entries that a peer has asked for.
    pub(crate) fn begin_serving(&mut self, log: &mut Log, fetch: PeerFetch, first: LogIndex, last: LogIndex) {
        let token = self.next_token;
        self.next_token += 1;
        log.wal.read(token, log.streams[fetch.slot as usize], first.0, last.0, ANSWER_BYTES_MAX);
        log.has_completions = true;
        self.serving.insert(token, fetch);
    }

    /// Returns the fetch that a completed read was for.
    pub(crate) fn end_serving(&mut self, token: u64) -> Option<PeerFetch> {
        self.serving.remove(&token)
    }
}

impl Log {
    /// Rewrites a damaged entry.
    pub(crate) fn repair_entry(
        &mut self,
        slot: u32,
        header: EntryHeader,
        payload: &[u8],
    ) -> Result<Ticket, AppendError> {
        self.wal.repair(self.streams[slot as usize], header, payload)
    }
}
