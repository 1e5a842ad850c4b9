//! A node's store thread, which drives all its groups and its clients.
//!
//! Each turn drains the inbox, collects every group's `Ready`, sends the leaders' messages, and submits one write for all groups.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender};
use peer_common::log::Entries;
use peer_common::{Clients, NODES, State, leader_of};
use raft_engine::Command;
use slab::Slab;
use tokio::sync::oneshot;

use crate::calls::Waiter;
use crate::event::{Event, Notice};
use crate::network::{Frames, Item, Links};
use crate::replica::Replica;
use crate::snapshots::Snapshots;
use crate::writer::{WriteTask, Writer};

/// TiKV's default, which makes a heartbeat every 2 s and an election timeout of 10 s.
const TICK: Duration = Duration::from_secs(1);
/// A group's log is compacted once in this many ticks.
const COMPACTION_TICKS: usize = 10;
const HARD_STATE_KEY: &[u8] = b"state";

pub(crate) struct Store {
    node: usize,
    replicas: Vec<Replica>,
    /// The groups that may have a `Ready`.
    marked: Vec<usize>,
    /// The groups whose `HardState` has changed since it was last written.
    unsaved: Vec<usize>,
    /// The groups that this node has yet to win.
    campaigns: usize,
    links: Links,
    /// Messages that need not wait for a write.
    frames: Frames,
    writer: Writer,
    task: Box<WriteTask>,
    #[expect(clippy::vec_box, reason = "tasks travel in events, which stay small")]
    spare_tasks: Vec<Box<WriteTask>>,
    clients: Option<Box<Clients>>,
    /// The clients that have not had their last answer.
    active_clients: usize,
    /// Those of the writes that this turn has applied.
    answered: Vec<Waiter>,
    /// The tasks that wait for another node, by the number of their call.
    forwarded: Slab<oneshot::Sender<()>>,
    snapshots: Snapshots,
    notices: Sender<Notice>,
}

impl Store {
    pub(crate) fn new(
        node: usize,
        states: Vec<State>,
        snapshots: Snapshots,
        writer: Writer,
        links: Links,
        notices: Sender<Notice>,
    ) -> Result<Store> {
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        Ok(Store {
            node,
            replicas: states
                .into_iter()
                .map(|state| Replica::new(node, state, &logger))
                .collect::<Result<_>>()?,
            marked: Vec::new(),
            unsaved: Vec::new(),
            campaigns: 0,
            links,
            frames: Frames::default(),
            writer,
            task: Box::default(),
            spare_tasks: Vec::new(),
            clients: None,
            active_clients: 0,
            answered: Vec::new(),
            forwarded: Slab::new(),
            snapshots,
            notices,
        })
    }

    /// Returns only after a failure.
    pub(crate) fn run(mut self, events: &Receiver<Event>) -> Result<()> {
        for group in (self.node..self.replicas.len()).step_by(NODES) {
            self.mark(group).raft.campaign()?;
            self.campaigns += 1;
        }
        let (mut next_tick, mut ticks) = (Instant::now() + TICK, 0);
        loop {
            let first = if self.marked.is_empty() { events.recv_deadline(next_tick).ok() } else { None };
            first.into_iter().chain(events.try_iter()).try_for_each(|event| self.on_event(event))?;
            let now = Instant::now();
            if now >= next_tick {
                (next_tick, ticks) = (now + TICK, ticks + 1);
                self.on_tick(ticks);
            }
            self.turn()?;
        }
    }

    fn mark(&mut self, group: usize) -> &mut Replica {
        let replica = &mut self.replicas[group];
        if !std::mem::replace(&mut replica.is_marked, true) {
            self.marked.push(group);
        }
        replica
    }

    fn on_event(&mut self, event: Event) -> Result<()> {
        match event {
            Event::Messages(items) => items.into_iter().for_each(|(group, item)| self.on_item(group, item)),
            Event::Write { group, command, reply } if leader_of(group) == self.node => {
                self.mark(group).queue(command, Waiter::Task(reply));
            }
            Event::Write { group, command, reply } => {
                self.frames.push_call(group, self.node, self.forwarded.insert(reply), &command)?;
            }
            Event::Snapshotted { group, index } => self.replicas[group].snapshot_durable = index,
            Event::Persisted(mut task) => {
                for (group, number) in task.readies.drain(..) {
                    let replica = self.mark(group);
                    replica.raft.on_persist_ready(number);
                    if replica.writing == number {
                        replica.writing = 0;
                    }
                }
                task.must_sync = false;
                self.spare_tasks.push(task);
            }
            Event::Start(mut clients) => {
                self.active_clients = clients.count();
                let now = Instant::now();
                (0..clients.count()).for_each(|_| self.send_write(&mut clients, now));
                self.clients = Some(clients);
            }
            Event::Inspect(reply) => {
                (0..self.replicas.len()).for_each(|group| self.mark(group).raft.ping());
                let _ = reply.send(self.replicas.iter().map(|replica| replica.state.digest()).collect());
            }
        }
        Ok(())
    }

    fn on_item(&mut self, group: usize, item: Item) {
        match item {
            // Raft drops a message that it rejects.
            Item::Raft(message) => _ = self.mark(group).raft.step(message),
            Item::Call { node, call, command } => {
                self.mark(group).queue(command, Waiter::Peer { node, call })
            }
            Item::Answer { call } => _ = self.forwarded.try_remove(call).map(|reply| reply.send(())),
        }
    }

    fn on_tick(&mut self, ticks: usize) {
        for group in 0..self.replicas.len() {
            if self.replicas[group].raft.tick() {
                self.mark(group);
            }
        }
        for group in (ticks % COMPACTION_TICKS..self.replicas.len()).step_by(COMPACTION_TICKS) {
            let replica = &self.replicas[group];
            let covered = if replica.state.has_keys() { replica.snapshot_durable } else { u64::MAX };
            let index = replica.last_needless().min(covered);
            self.task.batch.add_command(group as u64 + 1, Command::Compact { index });
        }
    }

    fn turn(&mut self) -> Result<()> {
        let mut marked = std::mem::take(&mut self.marked);
        marked.drain(..).try_for_each(|group| self.collect_ready(group))?;
        self.marked = marked;
        for waiter in &self.answered {
            if let Waiter::Peer { node, call } = *waiter {
                self.frames.push_answer(node, call)?;
            }
        }
        self.frames.send(&self.links)?;
        self.answer_clients();
        // A new commit index alone needs no sync, so it waits for the next write that does.
        if self.task.must_sync {
            for group in self.unsaved.drain(..) {
                let replica = &mut self.replicas[group];
                replica.has_unsaved_state = false;
                let state = replica.raft.raft.hard_state();
                self.task.batch.put_message(group as u64 + 1, HARD_STATE_KEY.to_vec(), &state)?;
            }
        }
        if !self.task.batch.is_empty() || !self.task.readies.is_empty() {
            let task = std::mem::replace(&mut self.task, self.spare_tasks.pop().unwrap_or_default());
            if let Some(task) = self.writer.submit(task)? {
                self.on_event(Event::Persisted(task))?;
            }
        }
        Ok(())
    }

    fn collect_ready(&mut self, group: usize) -> Result<()> {
        let replica = &mut self.replicas[group];
        replica.is_marked = false;
        replica.maybe_propose()?;
        if !replica.raft.has_ready() {
            return Ok(());
        }
        let mut ready = replica.raft.ready();
        if ready.ss().is_some() && replica.is_leader() {
            ensure!(
                leader_of(group) == self.node,
                "group {group} changed its leader: the machine is overloaded"
            );
            self.campaigns = self.campaigns.saturating_sub(1);
            if self.campaigns == 0 {
                let _ = self.notices.send(Notice::Leading);
            }
        }
        // A leader's messages may leave before its own entries are durable.
        self.frames.push(group, ready.messages())?;
        replica.apply(&ready.take_committed_entries(), &mut self.answered);
        self.snapshots.maybe_take(group, replica);
        if ready.hs().is_some() && !std::mem::replace(&mut replica.has_unsaved_state, true) {
            self.unsaved.push(group);
        }
        let entries = ready.take_entries();
        self.task.batch.add_entries::<Entries>(group as u64 + 1, &entries)?;
        replica.raft.mut_store().append(entries);
        self.task.must_sync |= ready.must_sync();

        // The other messages wait for this write, and for the group's earlier ones.
        let (number, waits) = (ready.number(), ready.must_sync() || replica.writing != 0);
        let frames = if waits { &mut self.task.frames } else { &mut self.frames };
        frames.push(group, ready.persisted_messages())?;
        replica.raft.advance_append_async(ready);
        if waits {
            self.task.readies.push((group, number));
            replica.writing = number;
        } else {
            replica.raft.on_persist_ready(number);
        }
        replica.advance_apply();
        Ok(())
    }

    fn answer_clients(&mut self) {
        let (mut clients, now) = (self.clients.take(), Instant::now());
        let mut answered = std::mem::take(&mut self.answered);
        for waiter in answered.drain(..) {
            match (waiter, &mut clients) {
                (Waiter::Task(reply), _) => _ = reply.send(()),
                (Waiter::Inline(sent), Some(clients)) => match clients.on_answer(sent, now) {
                    true => self.send_write(clients, now),
                    false => self.active_clients -= 1,
                },
                _ => {}
            }
        }
        self.answered = answered;
        match clients {
            Some(clients) if self.active_clients == 0 => _ = self.notices.send(Notice::Finished(clients)),
            clients => self.clients = clients,
        }
    }

    fn send_write(&mut self, clients: &mut Clients, now: Instant) {
        self.mark(clients.group()).queue(Bytes::copy_from_slice(clients.value()), Waiter::Inline(now));
    }
}
