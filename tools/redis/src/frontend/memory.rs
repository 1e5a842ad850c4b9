//! Keeps one core's connections within the node's [budget](crate::budget). A client is disconnected only if it holds memory
//! and has neither read nor sent anything for a long time.

use std::time::Duration;

use logdrive_port::net::socket::Presence;
use logdrive_shard::Moment;

use super::{ConnectionEntry, Frontend};
use crate::backend::Backend;
use crate::budget::SMALL_BYTES;
use crate::connection::Closing;

/// How long a client may do nothing while it holds memory that is needed.
pub(super) const INACTIVE_MAX: Duration = Duration::from_secs(10);

/// How often all connections are examined while memory is tight.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// A client that holds no more than this, and has read its replies, may stay idle for ever.
const IDLE_BYTES_MAX: u64 = 2 * SMALL_BYTES as u64;

impl<B: Backend> Frontend<B> {
    /// Gives memory to the connections that wait for it, in turn.
    pub(crate) fn serve_line(&mut self, now: Moment, presence: impl Fn(u32) -> Presence) {
        while let Some((key, turn)) = self.context.budget.next_turn(now) {
            let entry = self.connections[key as usize].as_deref_mut();
            entry.expect("a connection leaves the line when it closes").connection.on_turn(
                &mut self.context,
                now,
                turn,
            );
            self.resume(now, key, || presence(key));
            if let Some(entry) = self.connections[key as usize].as_deref_mut() {
                self.context.budget.release(std::mem::take(&mut entry.connection.granted));
            }
            self.touch(key);
        }
    }

    /// Updates the totals with what a connection holds.
    pub(super) fn count_memory(&mut self, key: u32) {
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return };
        let bytes = entry.connection.memory_bytes() + entry.buffered.capacity() + entry.parser.memory_bytes();
        self.context.budget.hold(&mut entry.counted, bytes as u64);
        let output = &mut entry.connection.output;
        output.count(&mut self.context.output_bytes);
        let is_paused = output.is_full(0) || !output.bytes().is_empty() && self.context.is_short();
        if is_paused && !std::mem::replace(&mut output.is_watched, true) {
            self.slow_readers.push(key);
        }
    }

    /// Checks whether a slow reader has caught up or stalled. `has_input` says whether its socket has unread bytes.
    pub(super) fn check_stalled_output(&mut self, now: Moment, key: u32, has_input: impl FnOnce() -> bool) {
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return };
        let (connection, context) = (&mut entry.connection, &mut self.context);
        connection.output.is_watched = connection.output.is_full(0);
        if !connection.output.is_watched {
            // If a shortage has paused it, this either resumes it or watches it again.
            return self.touch(key);
        }
        self.slow_readers.push(key);
        if !connection.output.take_stall(now) {
            return;
        }
        // A client that has sent everything is not waiting for the node to read, so large replies can wait for the client.
        let has_input = has_input();
        if has_input || !connection.has_large_replies() {
            let bytes_max = context.resources.unread_bytes_max;
            let is_over = connection.output.bytes().len() as u64 > bytes_max;
            if !is_over && !context.budget.is_tight() && !context.is_short() {
                connection.output.raise_limit(bytes_max);
                entry.process_buffered(context, now);
            } else if (is_over || has_input) && now >= connection.active_at.after(INACTIVE_MAX) {
                self.disconnect(key, if is_over { "clients.unread_bytes_max" } else { self.limit_reached() });
            }
        }
        // The socket reports room only once much of its buffer is free. Trying to send notices a very slow reader.
        self.touch(key);
    }

    /// Whether [`Frontend::sweep`] has work.
    pub(super) fn is_memory_tight(&self) -> bool {
        self.context.budget.is_tight() || self.context.is_short()
    }

    /// Frees spare capacity. While clients wait for memory, disconnects the inactive ones that hold the most.
    pub(super) fn sweep(&mut self, now: Moment) {
        if !self.is_memory_tight() || now < self.swept_at.after(SWEEP_INTERVAL) {
            return;
        }
        self.swept_at = now;
        let mut inactive = Vec::new();
        for key in 0..self.connections.len() as u32 {
            self.connections[key as usize].iter_mut().for_each(|entry| entry.trim());
            self.count_memory(key);
            if let Some(entry) =
                self.connections[key as usize].as_deref().filter(|entry| entry.is_hoarding(now))
            {
                inactive.push((entry.connection.output.bytes().len(), entry.counted, key));
            }
        }
        inactive.sort_unstable();
        while (self.context.budget.is_contended() || self.context.is_short())
            && let Some((.., key)) = inactive.pop()
        {
            self.disconnect(key, self.limit_reached());
        }
    }

    pub(super) fn limit_reached(&self) -> &'static str {
        match self.context.output_bytes > self.context.resources.unread_bytes_sum_max {
            true => "clients.unread_bytes_sum_max",
            false => "clients.memory_bytes_max",
        }
    }

    pub(super) fn disconnect(&mut self, key: u32, setting: &'static str) {
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return };
        let (client, bytes) = (entry.connection.client, entry.counted);
        tracing::warn!(
            client,
            bytes,
            setting,
            "disconnecting a client that is not reading its replies or finishing its request"
        );
        self.context.counters().unread.add(1);
        entry.connection.closing = Closing::Now;
        entry.connection.output.clear();
        (entry.buffered, entry.consumed) = (Vec::new(), 0);
        self.touch(key);
    }
}

impl ConnectionEntry {
    fn trim(&mut self) {
        if self.connection.is_idle() {
            self.connection.output.clear();
            self.connection.pipeline.trim();
        }
    }

    /// Whether it holds memory, and has long been waiting for its client rather than for the node.
    fn is_hoarding(&self, now: Moment) -> bool {
        let connection = &self.connection;
        // Subscriptions have a limit of their own, and waiting is a subscriber's job.
        let bytes = self.counted.saturating_sub(connection.subscriber.memory_bytes() as u64);
        let holds = !connection.output.bytes().is_empty() || connection.is_idle() && bytes > IDLE_BYTES_MAX;
        holds && !connection.is_finished() && now >= connection.active_at.after(INACTIVE_MAX)
    }
}
