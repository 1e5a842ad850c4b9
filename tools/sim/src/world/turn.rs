//! Runs the turns of cores and passes their effects to the checks.

use logdrive::core::{Event as CoreEvent, GroupSummary, Slot};
use logdrive::wire::{Address, FrameView, VERSION_MAX, frame_len};
use logdrive_shard::{AppendOutcome, GroupId, LogIndex, Moment, NodeId, Role, Term};

use super::clock::{MICROSECOND, MILLISECOND, Nanos, SECOND};
use super::faults::{Stop, TurnPoint};
use super::machine::Applied;
use super::node::CoreAt;
use super::observer::{ChangedSlot, CheckResult, Violation, ensure};
use super::placement::NO_GROUP;
use super::trace::{TraceEvent, TracedMessage};
use super::world::World;

/// The token of requests whose answers are ignored: transfers and snapshots.
pub(super) const UNTRACKED_TOKEN: u64 = u64::MAX;

/// Whether a slot became leader in a turn.
pub(super) fn took_over(changed: &ChangedSlot) -> bool {
    let ChangedSlot { before, now, .. } = changed;
    now.role == Role::Leader && (before.role != Role::Leader || before.term != now.term)
}

/// The state of a group before it had a slot.
fn blank(id: GroupId) -> GroupSummary {
    let [commit, applied, last, durable] = [LogIndex(0); 4];
    GroupSummary {
        id,
        role: Role::Follower,
        term: Term(0),
        leader: NodeId::NONE,
        commit,
        applied,
        last,
        durable,
    }
}

impl World {
    /// Passes an event to a core and schedules a turn. Returns false if the core rejected it.
    ///
    /// A core reads its clock only when it turns, so events between turns, even during a pause, carry the
    /// previous turn's time.
    pub(super) fn input(&mut self, at: CoreAt, event: CoreEvent<'_>) -> bool {
        let state = &mut self.cores[at.0];
        let now = state.read_clock;
        let Some(live) = &mut state.live else { return true };
        let taken = live.core.handle(now, event);
        self.wake(at);
        taken.is_ok()
    }

    /// Schedules a turn shortly.
    pub(super) fn wake(&mut self, at: CoreAt) {
        let delay = self.random.schedule.below(40 * MICROSECOND);
        let state = &mut self.cores[at.0];
        state.turns_without_input = 0;
        state.turn_at = state.turn_at.min(self.now + delay + state.turn_takes);
    }

    /// Crashes the node if a crash is planned at this point. Returns true if so.
    pub(super) fn maybe_crash_at(&mut self, node: usize, point: TurnPoint) -> Result<bool, Box<Violation>> {
        match self.nodes[node].pending_crash {
            Some((planned, how, down)) if planned == point => {
                self.nodes[node].pending_crash = None;
                self.reach("crashes inside a turn");
                self.stop_node(node, how)?;
                self.start_later(node, down);
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    pub(super) fn turn(&mut self, at: CoreAt) -> CheckResult {
        let node = self.cores[at.0].node;
        let stalled_until = self.stalled_until(at);
        if stalled_until > self.now {
            self.cores[at.0].turn_at = stalled_until;
            return Ok(());
        }
        self.trace.mix(self.now ^ 2 << 62 ^ at.0 as u64);
        self.count_turn(at)?;
        if self.flush_stalled_output(at)? {
            return Ok(());
        }
        if self.maybe_crash_at(node, TurnPoint::BeforeTurn)? {
            return Ok(());
        }
        self.advance_jobs(at)?;
        let clock = &self.nodes[node].clock;
        let now = Moment(clock.shows(self.now));
        let time = self.system_time(node);
        let state = &mut self.cores[at.0];
        state.read_clock = now;
        let Some(live) = &mut state.live else { return Ok(()) };
        live.core.set_clock(now, time);
        live.core.wal().disk().inner.advance(self.now);
        let _ = live.core.handle(now, CoreEvent::Disk);
        if live.core.snapshot_disk().inner.next_due().is_some_and(|due| due <= self.now) {
            live.core.snapshot_disk().inner.advance(self.now);
            let _ = live.core.handle(now, CoreEvent::SnapshotDisk);
        }
        let turned = live.core.turn(now);
        state.disk_busy_until = live.core.wal().disk().inner.last_due().unwrap_or(0);
        let due = live.core.wal().disk().inner.next_due().unwrap_or(Nanos::MAX);
        let due = due.min(live.core.snapshot_disk().inner.next_due().unwrap_or(Nanos::MAX));
        let next = clock.moment(live.core.next_deadline().0).min(due);
        // Every turn takes some time, so that the clock always advances.
        state.turn_at = next.max(self.now + MICROSECOND + state.turn_takes);
        if turned.is_ok() {
            self.take_jobs(at);
            self.show_turn(at)?;
        }
        if let Err(fatal) = turned {
            return self.log_failed(node, &fatal.to_string());
        }
        if self.maybe_die(node)? {
            return Ok(());
        }
        if self.maybe_crash_at(node, TurnPoint::AfterTurn)? || self.maybe_crash_in_snapshot(at)? {
            return Ok(());
        }
        if self.maybe_stall_after_turn(at) {
            return Ok(());
        }
        self.send_turn_output(at)
    }

    /// Handles a poisoned log by restarting the process.
    fn log_failed(&mut self, node: usize, fatal: &str) -> CheckResult {
        // Ask the disks, because a later fault may have replaced the planned crash point.
        let is_halted = self.cores_of(node).any(|at| self.cores[at.0].platter.halted());
        if is_halted {
            let pending_crash = self.nodes[node].pending_crash.take();
            let (how, down) = pending_crash.map_or((Stop::Kill, SECOND), |(_, how, down)| (how, down));
            self.reach("crashes inside a disk operation");
            self.stop_node(node, how)?;
            self.start_later(node, down);
            return Ok(());
        }
        let id = self.nodes[node].id;
        if !self.nodes[node].disk_is_suspect {
            return Err(Violation::new("a log fails only after a disk fault", fatal).on_node(id));
        }
        self.reach("logs poisoned");
        self.note(Some(node), || fatal.to_owned());
        self.stop_node(node, Stop::Kill)?;
        let pause = 50 * MILLISECOND + self.random.schedule.below(200 * MILLISECOND);
        self.start_later(node, pause);
        Ok(())
    }

    /// Whether a core's durable log end has moved since the last call.
    fn log_moved(&mut self, at: CoreAt) -> bool {
        let Some(live) = &mut self.cores[at.0].live else { return false };
        let durable_end = live.core.log().durable_end();
        std::mem::replace(&mut live.durable_end, durable_end) != durable_end
    }

    /// Records a command that a core has applied, and tells the observers.
    pub(super) fn show_applied(&mut self, at: CoreAt, applied: &Applied) -> CheckResult {
        let attempt = applied.attempt.and_then(|attempt| self.client_history.attempts.get(attempt as usize));
        if let Some(attempt) = attempt {
            self.applied_positions.entry(attempt.op).or_insert(applied.place + 1);
        }
        self.notify(|observer, world| observer.applied(world, at, applied))
    }

    /// Tells the observers what a turn did.
    fn show_turn(&mut self, at: CoreAt) -> CheckResult {
        self.show_disk(at)?;
        let applied = match &self.cores[at.0].live {
            Some(live) => std::mem::take(&mut *live.applied.borrow_mut()),
            None => return Ok(()),
        };
        let has_new_slots = self.update_slots(at);
        let changed = self.find_changes(at, has_new_slots);
        self.note_cuts()?;
        self.note_stages(at, &changed);
        for applied in &applied {
            self.trace.mix(applied.index.0 ^ u64::from(applied.crc) << 32);
            self.show_applied(at, applied)?;
        }
        if !changed.is_empty() || has_new_slots || self.log_moved(at) {
            self.trace_changes(at, &changed);
            self.notify(|observer, world| observer.turned(world, at, &changed))?;
            self.check_leases(at, &changed)?;
            self.orders_for_new_leaders(at, &changed);
            self.race_with_intents(at, &changed)?;
        }
        self.trace_leaders(at);
        Ok(())
    }

    /// Checks that a leader is elected only after older leases have expired on their holders' clocks;
    /// otherwise they could serve stale reads. A lease in a later term is fine, because a leader elected by
    /// such late votes can commit nothing.
    fn check_leases(&mut self, at: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        if !self.shape.leases_hold {
            return Ok(());
        }
        for now in changed.iter().filter(|changed| took_over(changed)).map(|changed| changed.now) {
            for node in (0..self.nodes.len()).filter(|&node| !self.nodes[node].has_lost_data) {
                let Some((other, slot)) = self.live_home(node, now.id) else { continue };
                let is_later =
                    self.summaries(other).get(slot.0 as usize).is_some_and(|it| it.term > now.term);
                let shows = Moment(self.nodes[node].clock.shows(self.now));
                let live = self.cores[other.0].live.as_mut().filter(|_| other != at && !is_later);
                let Some(live) = live else { continue };
                let holds = live.core.holds_lease(shows, slot);
                ensure(!holds, "leases end before the next leader is elected", || {
                    format!("node {} holds a lease while term {} has a leader", self.nodes[node].id, now.term)
                })
                .map_err(|broken| broken.in_group(now.id).on_node(self.node_id(at)))?;
            }
        }
        Ok(())
    }

    pub(super) fn show_disk(&mut self, at: CoreAt) -> CheckResult {
        let events = match self.cores[at.0].live.as_ref().and_then(|live| live.disk_events.as_ref()) {
            Some(events) if !events.borrow().is_empty() => std::mem::take(&mut *events.borrow_mut()),
            _ => return Ok(()),
        };
        events.iter().try_for_each(|event| self.notify(|observer, world| observer.disk(world, at, event)))
    }

    /// The slots whose state changed since the last call. Skips the scan unless a group stepped, applied or
    /// was retired.
    fn find_changes(&mut self, at: CoreAt, has_new_slots: bool) -> Vec<ChangedSlot> {
        let Some(live) = &mut self.cores[at.0].live else { return Vec::new() };
        let counters = live.core.counters();
        let steps = [counters.steps, counters.applied, counters.retired];
        // A group that resumes may apply entries that no counter shows, without a step.
        if live.steps == steps && !has_new_slots && self.store_factory.is_none() && !self.fatal.has_struck() {
            return Vec::new();
        }
        live.steps = steps;
        let mut list = std::mem::take(&mut self.scratch.summaries);
        list.clear();
        live.core.slot_list(&mut list);
        let change = |(slot, &now): (usize, &GroupSummary)| {
            let before = live.summaries.get(slot).copied().filter(|before| before.id == now.id);
            (before != Some(now) && now.id != NO_GROUP).then(|| ChangedSlot {
                slot: Slot(slot as u32),
                before: before.unwrap_or_else(|| blank(now.id)),
                now,
            })
        };
        let changed = list.iter().enumerate().filter_map(change).collect();
        std::mem::swap(&mut live.summaries, &mut list);
        self.scratch.summaries = list;
        changed
    }

    fn trace_changes(&mut self, at: CoreAt, changed: &[ChangedSlot]) {
        let node = self.node_id(at);
        for ChangedSlot { now, .. } in changed {
            let what = TraceEvent::State {
                role: now.role,
                term: now.term,
                leader: now.leader,
                commit: now.commit,
                applied: now.applied,
                last: now.last,
            };
            self.trace.record(self.now, node, Some(now.id), what);
        }
    }

    fn trace_leaders(&mut self, at: CoreAt) {
        let Some(live) = &mut self.cores[at.0].live else { return };
        let mut changes = Vec::new();
        live.core.leadership_changes(&mut changes);
        let led = changes.iter().filter(|(_, leader)| leader.is_some()).count() as u64;
        if led > 0 {
            *self.reached.entry("leaders learned of").or_default() += led;
        }
    }

    /// Sends the frames of all links. Returns true if the node crashed partway.
    pub(super) fn send_frames(&mut self, at: CoreAt) -> Result<bool, Box<Violation>> {
        let mut links = Vec::new();
        let Some(live) = &mut self.cores[at.0].live else { return Ok(true) };
        live.core.links_with_frames(&mut links);
        if links.is_empty() {
            return Ok(false);
        }
        let node = self.cores[at.0].node;
        let mut frames = std::mem::take(&mut self.scratch.frames);
        for (sent, link) in links.into_iter().enumerate() {
            if self.maybe_crash_at(node, TurnPoint::AfterFrames(sent as u8))? {
                return Ok(true);
            }
            let Some(live) = &mut self.cores[at.0].live else { return Ok(true) };
            let connection = live.connections[usize::from(link.0)];
            let ends = self.connections[connection].ends;
            let to = usize::from(ends[0] == at);
            let state = &self.connections[connection];
            if state.is_open && state.is_socket_full(to, self.shape.socket_bytes) {
                self.reach("sockets full");
                continue;
            }
            frames.clear();
            while live.core.take_frames(link, &mut frames) {}
            let mut rest = &frames[..];
            while !rest.is_empty() {
                let len = frame_len(rest, VERSION_MAX)
                    .map_err(|error| Violation::new("frames have a length", error.to_string()))?;
                let (frame, later) = rest.split_at(len);
                rest = later;
                let view = World::read_own(frame)?;
                self.trace_frame(at, ends[to], &view);
                self.notify(|observer, world| observer.frame_left(world, at, ends[to], &view))?;
                if self.connections[connection].is_open {
                    let has_verdicts = view.vote_replies().any(|(_, vote)| !vote.granted)
                        || view.snapshot_answers().next().is_some();
                    self.send_frame(connection, to, frame, has_verdicts);
                }
            }
        }
        self.scratch.frames = frames;
        Ok(false)
    }

    fn trace_frame(&mut self, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) {
        let (node, peer) = (self.node_id(from), self.node_id(to));
        let mut tell = |address: Address, message: TracedMessage, term: Term, index: LogIndex, count: u64| {
            let Some(group) = self.addressee(to, address) else { return };
            self.trace.record(
                self.now,
                node,
                Some(group),
                TraceEvent::Sends { to: peer, message, term, index, count },
            );
        };
        for (address, append, _) in frame.appends() {
            tell(address, TracedMessage::Append, append.term, append.prev_index, append.count.into());
        }
        for (address, reply) in frame.append_replies() {
            let (message, index) = match reply.outcome {
                AppendOutcome::Matched(index) => (TracedMessage::Matched, index),
                AppendOutcome::Rejected { prev_index, .. } => (TracedMessage::Rejected, prev_index),
            };
            tell(address, message, reply.term, index, 0);
        }
        for (address, beat) in frame.heartbeats() {
            tell(address, TracedMessage::Heartbeat, beat.term, beat.commit, beat.round);
        }
        for (address, reply) in frame.heartbeat_replies() {
            tell(address, TracedMessage::HeartbeatReply, reply.term, LogIndex(0), reply.round);
        }
        for (address, vote) in frame.vote_requests() {
            let message =
                if vote.pre_vote { TracedMessage::PreVoteRequest } else { TracedMessage::VoteRequest };
            tell(address, message, vote.term, vote.last_index, 0);
        }
        for (address, vote) in frame.vote_replies() {
            let message = match (vote.granted, vote.pre_vote) {
                (true, true) => TracedMessage::PreVoteGranted,
                (true, false) => TracedMessage::VoteGranted,
                (false, _) => TracedMessage::VoteRefused,
            };
            tell(address, message, vote.term, LogIndex(0), 0);
        }
        for (address, order) in frame.timeout_nows() {
            tell(address, TracedMessage::TimeoutNow, order.term, LogIndex(0), 0);
        }
        for (address, offer, _) in frame.snapshot_offers() {
            tell(address, TracedMessage::SnapshotOffer, offer.term, LogIndex(0), offer.attempt.into());
        }
        for (address, part, _) in frame.snapshot_parts() {
            tell(address, TracedMessage::SnapshotPart, part.term, LogIndex(part.offset.into()), part.number);
        }
        for (address, answer) in frame.snapshot_answers() {
            let next = LogIndex(answer.offset.into());
            tell(address, TracedMessage::SnapshotAnswer, answer.term, next, answer.next);
        }
    }

    /// The leader as a node sees it; `NONE` if the node is down.
    pub fn leader_seen_by(&self, node: NodeId, group: GroupId) -> NodeId {
        self.replica(node.0 as usize - 1, group).map_or(NodeId::NONE, |(core, slot)| core.leader_of(slot))
    }

    /// The node that claims leadership in the highest term, if any.
    pub fn leader_of(&self, group: GroupId) -> Option<usize> {
        let led = |node: usize| {
            let (at, slot) = self.home(node, group);
            let summary = self.summaries(at).get(slot.0 as usize)?;
            let leads = self.core(at)?.is_leader(slot);
            leads.then_some((summary.term, node))
        };
        (0..self.nodes.len()).filter_map(led).max().map(|(_, node)| node)
    }
}
