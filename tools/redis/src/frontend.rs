//! One core's frontend as a state machine, without sockets or a clock. It consumes client bytes and engine completions, and
//! produces engine requests and reply bytes.

mod admission;
mod delivery;
mod long_replies;
mod memory;
mod reply_queue;
pub(super) mod waiters;

use logdrive::api::{Completions, Error};
use logdrive_port::admin::status::NodeStatus;
use logdrive_port::admin::{AdminRequest, AdminResult};
use logdrive_port::net::socket::Presence;
use logdrive_port::net::spare::Spare;
use logdrive_port::resp::request::{Parsed, Parser, TooLarge};
use logdrive_shard::{LogIndex, Moment};

use self::reply_queue::{LongReplies, SHORT_BYTES_MAX};
use crate::backend::Backend;
use crate::budget::SMALL_BYTES;
use crate::cluster::ReplyCache;
use crate::connection::deferred::NO_MEMORY;
use crate::connection::waiting::FENCE;
use crate::connection::{Closing, Connection};
use crate::context::{BlockedQueue, CoreContext};
use crate::pipeline::Seq;
use crate::pubsub::Deliveries;

/// How much consumed input may accumulate before the input buffer is compacted.
const CONSUMED_SLACK: usize = 32 * 1024;

/// One connection with its input.
struct ConnectionEntry {
    connection: Connection,
    parser: Parser,
    /// Unprocessed input: an incomplete request, or requests that the connection's limits do not admit yet.
    buffered: Vec<u8>,
    /// The number of bytes of `buffered` already consumed.
    consumed: usize,
    /// Whether it is in [`Frontend::touched`].
    touched: bool,
    /// What it holds of the budget.
    counted: u64,
    /// Set if it is beyond the limit on connections.
    spare: Option<Spare>,
}

/// All client connections of one core.
pub(crate) struct Frontend<B> {
    pub(crate) context: CoreContext<B>,
    connections: Vec<Option<Box<ConnectionEntry>>>,
    free: Vec<u32>,
    open: u32,
    /// The open connections that are beyond the limit, oldest first.
    spares: Vec<u32>,
    touched: Vec<u32>,
    /// Connections whose clients may have stopped reading.
    slow_readers: Vec<u32>,
    /// Connections with [`Connection::probe_deadline`].
    probed: Vec<u32>,
    /// The last value of [`Clients::kills`](crate::clients::Clients::kills) that was handled.
    kills: u64,
    swept_at: Moment,
    deliveries: Deliveries,
    long_replies: LongReplies,
}

impl<B: Backend> Frontend<B> {
    pub(crate) fn new(context: CoreContext<B>) -> Frontend<B> {
        Frontend {
            context,
            connections: Vec::new(),
            free: Vec::new(),
            open: 0,
            spares: Vec::new(),
            touched: Vec::new(),
            slow_readers: Vec::new(),
            probed: Vec::new(),
            kills: 0,
            swept_at: Moment(0),
            deliveries: Deliveries::default(),
            long_replies: LongReplies::default(),
        }
    }

    /// Registers a connection. Returns `None` if there are too many.
    pub(crate) fn open(&mut self, now: Moment) -> Option<u32> {
        let has_room = self.open - (self.spares.len() as u32) < self.context.limits.connections_max;
        (has_room || self.make_room(now)).then(|| self.register(now, None))
    }

    fn register(&mut self, now: Moment, spare: Option<Spare>) -> u32 {
        self.follow_policy(now);
        let key = self.free.pop().unwrap_or_else(|| {
            self.connections.push(None);
            self.connections.len() as u32 - 1
        });
        let info = self.context.shared.clients.connect(self.context.shared.client_id(), now);
        let mut connection = Connection::new(key, info, &self.context.limits);
        connection.review_access(&mut self.context, now);
        self.connections[key as usize] = Some(Box::new(ConnectionEntry {
            connection,
            parser: Parser::new(self.context.request_limits),
            buffered: Vec::new(),
            consumed: 0,
            touched: false,
            counted: 0,
            spare,
        }));
        self.open += 1;
        self.context.counters().connections.add(1);
        self.context.counters().connections_accepted.add(spare.is_none().into());
        self.expire_pending(now);
        key
    }

    /// Records a connection's remote and local address.
    pub(crate) fn set_addresses(&mut self, key: u32, from: String, to: String) {
        if let Some(entry) = self.connections[key as usize].as_deref() {
            entry.connection.info.set_addresses(from, to);
        }
    }

    /// Marks a connection as accepted on the replica address.
    pub(crate) fn read_from_replica(&mut self, key: u32) {
        if let Some(entry) = self.connections[key as usize].as_deref_mut() {
            entry.connection.readonly = true;
            entry.connection.to_replica = true;
        }
    }

    /// Adopts the splits and merges in the backend's directory.
    pub(crate) fn follow_splits(&mut self) {
        let context = &mut self.context;
        if context
            .backend
            .directory()
            .is_some_and(|directory| context.topology.slots_mut().refine(&directory))
        {
            context.reply_cache = ReplyCache::new(&context.topology);
            self.deliveries.reviewed_epoch = None;
            for entry in self.connections.iter_mut().flatten() {
                entry.connection.on_split(context.topology.slots());
            }
        }
    }

    /// Handles bytes from a client.
    pub(crate) fn on_input(&mut self, now: Moment, key: u32, input: &[u8]) {
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return };
        (entry.connection.seen_at, entry.connection.active_at) = (now, now);
        entry.connection.info.on_input(now);
        if entry.buffered.is_empty() {
            let consumed = entry.process(&mut self.context, now, input);
            if entry.connection.closing == Closing::Open {
                entry.buffered.extend_from_slice(&input[consumed..]);
            }
        } else {
            entry.buffered.extend_from_slice(input);
            entry.process_buffered(&mut self.context, now);
        }
        self.touch(key);
    }

    /// Handles the end of a client's input. Its requests still complete, except those that wait for a leader.
    pub(crate) fn on_end_of_input(&mut self, key: u32) {
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return };
        entry.connection.hang_up(&mut self.context);
        if entry.connection.closing == Closing::Open {
            entry.connection.closing = Closing::AfterReplies;
        }
        self.touch(key);
    }

    /// Handles a batch of completions from the engine.
    pub(crate) fn on_answers(&mut self, now: Moment, answers: &Completions) {
        for (answer, reply) in answers.iter() {
            self.on_answer(now, answer.token, answer.result, reply);
        }
    }

    /// Handles one completion from the engine.
    pub(crate) fn on_answer(
        &mut self,
        now: Moment,
        token: u64,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        let (key, seq) = (((token & !FENCE) >> 32) as u32, token as Seq);
        if token & FENCE != 0 {
            return result.map_or((), |_| self.on_fence(key, seq));
        }
        let is_short = reply.len() <= SHORT_BYTES_MAX && self.long_replies.is_empty();
        if is_short || !self.maybe_queue_reply((key, seq), result, reply) {
            self.deliver_answer(now, (key, seq), result, reply, None);
        }
    }

    /// Gives a completion to its connection, with the reply in RESP if that is known.
    #[inline]
    fn deliver_answer(
        &mut self,
        now: Moment,
        (key, seq): (u32, Seq),
        result: Result<LogIndex, Error>,
        reply: &[u8],
        converted: Option<Vec<u8>>,
    ) {
        let entry = self.connections[key as usize].as_deref_mut();
        let entry = entry.expect("a connection outlives its engine requests");
        entry.connection.converted = converted;
        entry.connection.on_answer(&mut self.context, now, seq, result, reply);
        entry.connection.converted = None;
        if reply.len() > SMALL_BYTES || entry.connection.closing == Closing::Gone {
            self.after_answer(key);
        } else {
            // Its memory is counted once for the whole batch, when it is resumed.
            self.flush_later(key);
        }
    }

    /// Connections whose requests need the node's status, which goes to [`Frontend::on_status`].
    pub(crate) fn take_status_wanted(&mut self) -> Vec<(u32, Seq)> {
        std::mem::take(&mut self.context.status_wanted)
    }

    /// The status that a connection's request needs.
    pub(crate) fn on_status(&mut self, key: u32, seq: Seq, status: &NodeStatus) {
        let entry = self.connections[key as usize].as_deref_mut();
        let entry = entry.expect("a connection stays until it has its status");
        entry.connection.on_status(&mut self.context, seq, status);
        self.after_answer(key);
    }

    /// Requests of operators, whose answers go to [`Frontend::on_admin`].
    pub(crate) fn take_admin_wanted(&mut self) -> Vec<(u32, Seq, AdminRequest)> {
        std::mem::take(&mut self.context.admin_wanted)
    }

    /// The answer to an operator's request.
    pub(crate) fn on_admin(&mut self, key: u32, seq: Seq, answer: &AdminResult) {
        let entry = self.connections[key as usize].as_deref_mut();
        let entry = entry.expect("a connection stays until it has its answer");
        entry.connection.on_admin(&mut self.context, seq, answer);
        self.after_answer(key);
    }

    /// Retries parked requests and checks slow readers. No parked request is submitted for a client that has hung up, even if
    /// some of its input is still unread.
    pub(crate) fn on_tick(
        &mut self,
        now: Moment,
        presence: impl Fn(u32) -> Presence,
        has_input: impl Fn(u32) -> bool,
    ) {
        self.kill_clients();
        self.follow_policy(now);
        self.expire_pending(now);
        self.expire_spares(now);
        self.review_waiters(now);
        self.poll_long_replies(now);
        for BlockedQueue { key, client, queue } in std::mem::take(&mut self.context.blocked) {
            let Some(entry) = self.connections[key as usize].as_deref_mut() else { continue };
            let (connection, queue) = (&mut entry.connection, usize::from(queue));
            if connection.client != client || matches!(connection.closing, Closing::Now | Closing::Gone) {
                continue;
            }
            if connection.has_waited(&self.context, now, queue)
                && !connection.is_present(&mut self.context, now, || presence(key))
            {
                self.probed.push(key);
            } else {
                connection.retry_queue(&mut self.context, now, queue);
            }
            self.touch(key);
        }
        for (key, client) in std::mem::take(&mut self.context.leaderless) {
            let entry = self.connections[key as usize].as_deref_mut();
            if let Some(entry) =
                entry.filter(|entry| entry.connection.client == client && entry.connection.coverage.is_some())
            {
                entry.connection.retry_coverage(&mut self.context, || presence(key) == Presence::Connected);
                self.touch(key);
            }
        }
        for key in std::mem::take(&mut self.slow_readers) {
            self.check_stalled_output(now, key, || has_input(key));
        }
        self.tick_deliveries(&presence);
        self.sweep(now);
        for key in std::mem::take(&mut self.probed) {
            self.resolve_hang_up(now, key, presence(key));
        }
    }

    /// Resolves a hang-up probe: closes the connection if the client is gone, or resumes it after the deadline.
    fn resolve_hang_up(&mut self, now: Moment, key: u32, presence: Presence) {
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return };
        let connection = &mut entry.connection;
        match connection.probe_deadline {
            None => return,
            Some(_) if presence == Presence::Gone => connection.closing = Closing::Now,
            Some(until) if until > now => return self.probed.push(key),
            Some(_) => {
                connection.probe_deadline = None;
                entry.process_buffered(&mut self.context, now);
            }
        }
        self.touch(key);
    }

    /// Refuses all parked requests because the node is stopping.
    pub(crate) fn hang_up_all(&mut self) {
        for key in 0..self.connections.len() as u32 {
            if let Some(entry) = self.connections[key as usize].as_deref_mut() {
                entry.connection.hang_up(&mut self.context);
                self.touch(key);
            }
        }
    }

    /// Whether any request is parked, in which case ticks should be more frequent.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.context.blocked.is_empty()
            || !self.context.leaderless.is_empty()
            || !self.context.channels.parked.is_empty()
            || self.context.budget.has_waiters()
            || !self.long_replies.is_empty()
    }

    /// Whether anything waits for the next tick.
    pub(crate) fn needs_ticks(&self) -> bool {
        let has_kills = self.kills != self.context.shared.clients.kills();
        self.is_waiting()
            || !self.slow_readers.is_empty()
            || !self.probed.is_empty()
            || has_kills
            || self.waiters_need_review()
            || self.is_memory_tight()
            || self.deliveries_need_ticks()
            || self.admission_needs_ticks()
    }

    /// Disconnects the clients marked by CLIENT KILL.
    fn kill_clients(&mut self) {
        let kills = self.context.shared.clients.kills();
        if std::mem::replace(&mut self.kills, kills) == kills {
            return;
        }
        for key in 0..self.connections.len() as u32 {
            let Some(entry) = self.connections[key as usize].as_deref_mut() else { continue };
            if entry.connection.info.is_killed() && entry.connection.closing == Closing::Open {
                entry.connection.close_killed();
                self.touch(key);
            }
        }
    }

    /// Returns the connections that need flushing since the last call.
    pub(crate) fn take_touched(&mut self, touched: &mut Vec<u32>) {
        touched.clear();
        std::mem::swap(touched, &mut self.touched);
        for &key in touched.iter() {
            if let Some(entry) = self.connections[key as usize].as_deref_mut() {
                entry.touched = false;
            }
        }
    }

    /// A client's unsent output.
    pub(crate) fn output(&self, key: u32) -> &[u8] {
        self.connections[key as usize].as_deref().map_or(&[], |c| c.connection.output.bytes())
    }

    /// Records that `bytes` of output were sent, and processes input that was paused.
    pub(crate) fn on_sent(&mut self, now: Moment, key: u32, bytes: usize) {
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return };
        entry.connection.active_at = now;
        entry.connection.output.on_sent(now, bytes, self.context.limits.output_bytes_max);
        entry.connection.output.count(&mut self.context.output_bytes);
        entry.process_buffered(&mut self.context, now);
        self.count_memory(key);
    }

    /// Goes on with a blocking command and with paused input, if the client is still connected.
    pub(crate) fn resume(&mut self, now: Moment, key: u32, presence: impl Fn() -> Presence) {
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return };
        let connection = &mut entry.connection;
        if connection.waiting.is_some() {
            connection.drive_wait(&mut self.context, now, &presence);
        }
        let has_waited = (entry.consumed < entry.buffered.len()
            || connection.deferred > 0
            || connection.execution.is_some())
            && connection.needs_presence_check(now);
        if has_waited && !connection.is_present(&mut self.context, now, presence) {
            self.probed.push(key);
        } else {
            entry.process_buffered(&mut self.context, now);
        }
        self.count_memory(key);
    }

    /// Whether a client may send more.
    pub(crate) fn wants_input(&self, key: u32) -> bool {
        self.connections[key as usize].as_deref().is_some_and(|c| c.connection.accepts(&self.context))
    }

    /// Whether the connection is closing and has nothing left to send.
    pub(crate) fn is_finished(&self, key: u32) -> bool {
        self.connections[key as usize].as_deref().is_none_or(|c| c.connection.is_finished())
    }

    /// Whether a client has no pending or partial request.
    pub(crate) fn is_idle(&self, key: u32) -> bool {
        self.connections[key as usize]
            .as_deref()
            .is_none_or(|c| c.connection.is_idle() && c.consumed == c.buffered.len())
    }

    /// The connection is gone.
    pub(crate) fn close(&mut self, key: u32) {
        self.forget_access(key);
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return };
        if entry.connection.closing != Closing::Gone || entry.connection.outstanding == 0 {
            self.open -= 1;
            self.context.counters().connections.sub(1);
        }
        self.context.shared.clients.disconnect(entry.connection.client);
        entry.connection.abandon(&mut self.context);
        (entry.buffered, entry.consumed) = (Vec::new(), 0);
        self.count_memory(key);
        self.release(key);
    }

    /// The number of open connections.
    pub(crate) fn connections(&self) -> u32 {
        self.open
    }

    fn after_answer(&mut self, key: u32) {
        let is_gone =
            self.connections[key as usize].as_deref().is_some_and(|c| c.connection.closing == Closing::Gone);
        if is_gone { self.release(key) } else { self.touch(key) }
    }

    /// Frees a closed connection's entry once it has no outstanding engine requests.
    fn release(&mut self, key: u32) {
        let place = &mut self.connections[key as usize];
        if let Some(mut entry) = place.take_if(|entry| entry.connection.outstanding == 0) {
            self.context.budget.hold(&mut entry.counted, 0);
            self.context.budget.release(entry.connection.reserved);
            self.context.budget.release_growth(entry.connection.growth_reserved);
            self.free.push(key);
        }
    }

    /// Accounts for a connection's memory and schedules a flush.
    fn touch(&mut self, key: u32) {
        self.count_memory(key);
        self.flush_later(key);
    }

    fn flush_later(&mut self, key: u32) {
        if let Some(entry) = self.connections[key as usize].as_deref_mut()
            && !entry.touched
        {
            entry.touched = true;
            self.touched.push(key);
        }
    }
}

impl ConnectionEntry {
    /// Executes requests from `input`, which starts at a request boundary. Returns the number of bytes consumed.
    fn process<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment, input: &[u8]) -> usize {
        let mut taken = 0;
        while taken < input.len() {
            if !self.connection.accepts(context) {
                context.counters().paused.add(1);
                break;
            }
            let rest = &input[taken..];
            let parsed = self.parser.parse(rest);
            if self.connection.access.rights.is_none() {
                let (bytes, is_complete) = match parsed {
                    Ok(Parsed::Request(bytes) | Parsed::Skipped(bytes) | Parsed::Refused(bytes, _)) => {
                        (bytes, true)
                    }
                    Ok(Parsed::Incomplete) | Err(_) => (rest.len(), false),
                };
                if !self.connection.charge_pending(context, now, bytes, is_complete) {
                    return input.len();
                }
            }
            match parsed {
                Ok(Parsed::Incomplete) => {
                    // Waiting for memory could deadlock, since other incomplete requests may hold all of it.
                    if !(rest.len() > SMALL_BYTES && context.budget.is_short() && self.parser.refuse()) {
                        break;
                    }
                }
                Ok(Parsed::Request(bytes)) => {
                    let arguments = self.parser.arguments(rest);
                    if !arguments.is_empty() {
                        if let Some(spare) = &mut self.spare
                            && !spare.admits(now, arguments, self.connection.access.rights.is_some())
                        {
                            self.connection.turn_away(context, spare.full);
                            return input.len();
                        }
                        self.connection.execute(context, now, arguments);
                    }
                    taken += bytes;
                }
                Ok(Parsed::Skipped(bytes)) => taken += bytes,
                Ok(Parsed::Refused(bytes, TooLarge::NoMemory)) => {
                    context.counters().busy.add(1);
                    self.connection.error(context, NO_MEMORY);
                    taken += bytes;
                }
                Ok(Parsed::Refused(bytes, why)) => {
                    self.connection.error(context, format!("ERR {why}; the request was not executed"));
                    taken += bytes;
                }
                Err(error) => {
                    context.counters().protocol_errors.add(1);
                    self.connection.error(context, format!("ERR Protocol error: {error}"));
                    self.connection.closing = Closing::AfterReplies;
                    return input.len();
                }
            }
        }
        self.parser.forget_request();
        taken
    }

    fn process_buffered<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        if self.connection.deferred > 0 {
            self.connection.resume_deferred(context, now);
        }
        if self.connection.execution.is_some() {
            self.connection.continue_execution(context, now);
        }
        if self.consumed == self.buffered.len() || !self.connection.accepts(context) {
            return;
        }
        let buffered = std::mem::take(&mut self.buffered);
        self.consumed += self.process(context, now, &buffered[self.consumed..]);
        self.buffered = buffered;
        if self.consumed == self.buffered.len() || self.connection.closing != Closing::Open {
            self.buffered = Vec::new();
            self.consumed = 0;
        } else if self.consumed > CONSUMED_SLACK && self.consumed > self.buffered.len() / 2 {
            self.buffered.drain(..self.consumed);
            self.buffered.shrink_to(2 * self.buffered.len());
            self.consumed = 0;
        }
    }
}

#[cfg(test)]
mod tests;
