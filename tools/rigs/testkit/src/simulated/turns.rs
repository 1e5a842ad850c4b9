//! How time passes in a [`Cluster`]: from event to event, or in fixed steps.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use logdrive::api::Completions;
use logdrive::core::Event;
use logdrive_shard::Moment;

use super::store::SimWorkers;
use super::{Answer, BEGINNING, Cluster, MS, Packet, Simulated, Slice, TestCore, Timed};

impl Cluster {
    /// Runs all events of the next instant. If that is after `end`, stops the clock at `end` and returns
    /// false.
    pub fn advance(&mut self, end: u64) -> bool {
        let at = self.next_event().max(self.now);
        if at > end {
            self.now = end;
            return false;
        }
        self.now = at;
        self.deliver(at);
        for node in self.running() {
            self.turn(node);
        }
        true
    }

    /// Moves the clock by `duration`, gives each running node one turn, and delivers all frames. `after_turn` gets the node,
    /// its core and its answers, which are not recorded. For tests that drive other code in lockstep with the cores.
    pub fn step(&mut self, duration: Duration, mut after_turn: impl FnMut(u32, &TestCore, &Completions)) {
        self.now += duration.as_nanos() as u64;
        for node in self.running() {
            let (now, port, mut answers) = (self.now, self.node(node).port, Completions::default());
            let core = self.core(node);
            core.log_disk().advance(now);
            core.snapshots_disk().advance(now);
            core.turn(Moment(now)).unwrap();
            core.ports_with_answers(&mut Vec::new());
            core.take_answers(port, &mut answers);
            self.collect_frames(node);
            after_turn(node, self.core(node), &answers);
        }
        self.deliver(u64::MAX);
    }

    fn next_event(&self) -> u64 {
        let mut next = u64::MAX;
        for node in &self.nodes {
            let Some(core) = &node.core else { continue };
            let disks = node.disk_due.unwrap_or(u64::MAX).min(node.snapshot_due.unwrap_or(u64::MAX));
            let due = if node.dirty { self.now } else { core.next_deadline().0.min(disks) };
            next = next.min(due.max(node.timed.as_ref().map_or(0, |timed| timed.busy_until)));
            next = next.min(node.workers.as_ref().map_or(u64::MAX, SimWorkers::next_due));
        }
        for (&(from, to), wire) in &self.wires {
            if let Some((at, _)) = wire.front()
                && !self.is_unread(from, to)
            {
                next = next.min(*at);
            }
        }
        next
    }

    /// Delivers the frames that are due by `due`.
    fn deliver(&mut self, due: u64) {
        let directions: Vec<(u32, u32)> = self.wires.keys().copied().collect();
        for (from, to) in directions {
            while !self.is_unread(from, to)
                && let Some(wire) = self.wires.get_mut(&(from, to))
                && wire.front().is_some_and(|packet| packet.0 <= due)
            {
                let Some((_, packet)) = wire.pop_front() else { break };
                assert_eq!(packet.from, from);
                if self.connections.get(&Cluster::pair(from, to)) == Some(&packet.connection) {
                    self.receive(to, from, &packet.bytes, self.now);
                }
            }
        }
    }

    /// Runs `during` while some nodes get no CPU. Their frames wait in their sockets.
    pub fn pause(&mut self, nodes: &[u32], during: impl FnOnce(&mut Cluster)) {
        let held = self.held.clone();
        self.held.extend(self.running().into_iter().flat_map(|from| nodes.iter().map(move |&to| (from, to))));
        let cores: Vec<_> = nodes.iter().map(|&node| self.node(node).core.take()).collect();
        during(self);
        self.held = held;
        for (&node, core) in nodes.iter().zip(cores) {
            self.node(node).core = core;
            self.wake(node);
        }
    }

    /// Gives a node an immediate turn.
    pub fn wake(&mut self, node: u32) {
        self.node(node).dirty = true;
    }

    /// Hands a frame to a node as if it read its clock at `now`.
    pub fn receive(&mut self, node: u32, from: u32, bytes: &[u8], now: u64) {
        let link = self.link(node, from);
        self.core(node).handle(Moment(now), Event::Frame { link, bytes }).expect("the frame is valid");
        self.node(node).dirty = true;
    }

    /// One turn of a node, if it has anything to do.
    pub fn turn(&mut self, node: u32) {
        self.run_workers(node);
        let now = self.now;
        let time = self.clocks.get(&node).map(|ahead| (BEGINNING + now / MS).saturating_add_signed(*ahead));
        let this = self.node(node);
        let Some(core) = this.core.as_mut() else { return };
        if let Some(time) = time {
            core.set_clock(Moment(now), time);
        }
        let disk_is_due = [this.disk_due, this.snapshot_due].into_iter().flatten().any(|due| due <= now);
        let is_busy = this.timed.as_ref().is_some_and(|timed| now < timed.busy_until);
        if is_busy || (!this.dirty && !disk_is_due && core.next_deadline().0 > now) {
            return;
        }
        let applied = core.counters().applied;
        this.dirty = false;
        core.log_disk().advance(now);
        if this.snapshot_due.is_some_and(|due| due <= now) {
            core.snapshots_disk().advance(now);
        }
        let looks = this.timed.as_ref().map(|timed| timed.clock.get());
        if let Err(fatal) = core.turn(Moment(now)) {
            this.fatal = Some(fatal);
            self.kill(node);
            return;
        }
        assert_eq!(looks, this.timed.as_ref().map(|timed| timed.clock.get()), "a slice within a turn");
        this.disk_due = core.log_disk().next_due();
        this.snapshot_due = core.snapshots_disk().next_due();
        this.workers.iter_mut().for_each(|workers| workers.collect(now, core));
        if let Some(timed) = &mut this.timed {
            timed.busy_until = now + timed.entry_nanos * (core.counters().applied - applied);
        }
        self.collect_answers(node);
        let frames = self.collect_frames(node);
        self.slice(node, frames);
    }

    /// Starts timing a node's snapshot slices with a clock that advances by `step` on every read.
    pub fn time_slices(&mut self, node: u32, step: Duration) {
        let clock = Rc::new(Cell::new(self.now));
        let (reads, step) = (Rc::clone(&clock), step.as_nanos() as u64);
        self.core(node).time_slices(move || {
            reads.set(reads.get() + step);
            Moment(reads.get())
        });
        self.node(node).timed =
            Some(Timed { clock, slices: Vec::new(), is_busy: false, entry_nanos: 0, busy_until: 0 });
    }

    /// Like [`Cluster::time_slices`], but the node's work takes time, in which it has no turn: its slices, and `entry` for each entry that it applies.
    pub fn charge_work(&mut self, node: u32, step: Duration, entry: Duration) {
        self.time_slices(node, step);
        self.node(node).timed.as_mut().expect("it was just made").entry_nanos = entry.as_nanos() as u64;
    }

    /// Like [`Cluster::time_slices`], but the core always appears busy.
    pub fn time_slices_when_busy(&mut self, node: u32, step: Duration) {
        self.time_slices(node, step);
        self.node(node).timed.as_mut().expect("it was just made").is_busy = true;
    }

    /// A slice between turns, if one is due.
    fn slice(&mut self, node: u32, frames: usize) {
        let now = self.now;
        let this = self.node(node);
        let (Some(core), Some(timed)) = (this.core.as_mut(), this.timed.as_mut()) else { return };
        let now = now.max(timed.busy_until);
        if timed.is_busy {
            core.handle(Moment(now), Event::Disk).expect("only frames are refused");
        }
        if core.wants_slice(Moment(now)) {
            timed.clock.set(now);
            core.work_on_snapshots(Moment(now));
            timed.slices.push(Slice { at: now, took: timed.clock.get() - now, frames });
            if timed.entry_nanos > 0 {
                timed.busy_until = timed.clock.get();
            }
            this.disk_due = core.log_disk().next_due();
            this.snapshot_due = core.snapshots_disk().next_due();
        }
    }

    fn collect_answers(&mut self, node: u32) {
        let this = self.node(node);
        let Some(core) = this.core.as_mut() else { return };
        let (mut ports, mut answers) = (Vec::new(), Completions::default());
        core.ports_with_answers(&mut ports);
        for port in ports {
            core.take_answers(port, &mut answers);
            for (completion, reply) in answers.iter() {
                let answer = Answer { result: completion.result, reply: reply.to_vec() };
                let twice = this.answers.insert(completion.token, answer);
                assert!(twice.is_none(), "token {} was answered twice", completion.token);
            }
            answers.clear();
        }
    }

    /// Puts a node's frames on the wires. Returns their number.
    fn collect_frames(&mut self, node: u32) -> usize {
        let (mut taken, mut links) = (0, Vec::new());
        self.core(node).links_with_frames(&mut links);
        for other in 1..=self.setup.nodes {
            let Some(&connection) = self.connections.get(&Cluster::pair(node, other)) else { continue };
            if other == node || self.stuffed.contains(&(node, other)) {
                continue;
            }
            let link = self.link(node, other);
            let mut bytes = Vec::new();
            while links.contains(&link) && self.core(node).take_frames(link, &mut bytes) {
                let bytes = std::mem::take(&mut bytes);
                taken += 1;
                let delay = self.delay.get(&(node, other)).copied().unwrap_or(self.setup.link_delay);
                let wire = self.wires.entry((node, other)).or_default();
                let at = self.now + delay.as_nanos() as u64;
                let at = wire.back().map_or(at, |last| last.0.max(at));
                let at =
                    at + self.setup.link_bytes_per_s.map_or(0, |rate| bytes.len() as u64 * 1_000 * MS / rate);
                let frames = match &mut self.tamper {
                    Some(tamper) => tamper(self.now, (node, other), bytes),
                    None => vec![bytes],
                };
                wire.extend(frames.into_iter().map(|bytes| (at, Packet { from: node, connection, bytes })));
            }
        }
        taken
    }
}
