//! State that connections share: [`CoreContext`] per core, and [`NodeContext`] per node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use logdrive::core::LEVEL_WITH_TIME;
use logdrive::levels;
use logdrive_catalog::CatalogService;
use logdrive_port::admin::AdminRequest;
use logdrive_port::counters::{self, Counter, Counters};
use logdrive_port::limits::{Limits, ResourceLimits};
use logdrive_port::observer::Observer;
use logdrive_port::resp::request::RequestLimits;
use logdrive_port::security::{Attempt, Policy, Security};
use logdrive_shard::{GroupId, Moment};

use crate::backend::{Backend, Topology};
use crate::blocking::room::Room;
use crate::blocking::waits::Waits;
use crate::budget::{Budget, NodeBudget};
use crate::clients::Clients;
use crate::cluster::ReplyCache;
use crate::full_log::FullLog;
use crate::handovers::Handovers;
use crate::memory_charge::ChargeTotal;
use crate::pipeline::Seq;
use crate::pubsub::{Hub, LocalChannels};
use crate::script_turns::ScriptTurns;
use crate::slow_log::SlowLog;

/// The size of the buffer pool for replies that complete out of order.
const BUFFERS_KEPT: usize = 1_024;
const BUFFER_BYTES_KEPT: usize = 4_096;

/// State shared by all cores of a node.
#[derive(Debug)]
pub(crate) struct NodeContext {
    next_client: AtomicU64,
    pub(crate) resources: ResourceLimits,
    budget: Arc<NodeBudget>,
    /// See [`ServiceOptions::limits_replies`](super::ServiceOptions::limits_replies).
    pub(crate) limits_replies: bool,
    /// See [`ServiceOptions::lease_reads`](super::ServiceOptions::lease_reads).
    pub(crate) lease_reads: bool,
    /// See [`ServiceOptions::commit`](super::ServiceOptions::commit).
    pub(crate) commit: Option<&'static str>,
    pub(crate) security: Arc<Security>,
    pub(crate) clients: Clients,
    pub(crate) hub: Arc<Hub>,
    pub(crate) slow: SlowLog,
    pub(crate) room: Arc<Room>,
    pub(crate) script_turns: Arc<ScriptTurns>,
    pub(crate) observer: Option<Arc<dyn Observer>>,
    pub(crate) catalog: Option<CatalogService>,
    pub(crate) cores: Arc<[Counters]>,
}

impl NodeContext {
    pub(crate) fn new(cores: u16) -> NodeContext {
        NodeContext {
            next_client: AtomicU64::new(1),
            resources: ResourceLimits::default(),
            budget: Arc::new(NodeBudget::new(cores)),
            limits_replies: false,
            lease_reads: false,
            commit: None,
            security: Arc::default(),
            clients: Clients::default(),
            hub: Arc::new(Hub::new(cores)),
            slow: SlowLog::default(),
            room: Arc::new(Room::new(cores)),
            script_turns: Arc::default(),
            observer: None,
            catalog: None,
            cores: (0..cores).map(|_| Counters::default()).collect(),
        }
    }

    /// Allocates a client id that is unique on this node.
    pub(crate) fn client_id(&self) -> u64 {
        self.next_client.fetch_add(1, Ordering::Relaxed)
    }

    /// A counter's total over all cores.
    pub(crate) fn sum(&self, of: impl Fn(&Counters) -> &Counter) -> u64 {
        counters::sum(&self.cores, of)
    }
}

/// The node that serves a group's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// This node.
    Here,
    /// The node at this position of [`Topology::nodes`].
    There(usize),
    /// No reachable leader is known.
    Unknown,
}

/// An ordered queue that waits for a leader or a busy engine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockedQueue {
    pub(crate) key: u32,
    /// The connection may be gone and its key reused.
    pub(crate) client: u64,
    pub(crate) queue: u8,
}

/// One core's copy of the policy, and its pending connections.
pub(crate) struct Admission {
    pub(crate) epoch: u64,
    pub(crate) policy: Arc<Policy>,
    /// Each one's key and the time that it became pending, by client id and therefore oldest first.
    pub(crate) pending: BTreeMap<u64, (u32, Moment)>,
    /// Passwords to be checked.
    pub(crate) logins_wanted: Vec<(u32, Seq, Attempt)>,
}

impl Admission {
    pub(crate) fn new(security: &Security) -> Admission {
        Admission {
            epoch: security.epoch(),
            policy: security.policy(),
            pending: BTreeMap::new(),
            logins_wanted: Vec::new(),
        }
    }
}

/// State shared by all connections of one core.
pub(crate) struct CoreContext<B> {
    pub(crate) backend: B,
    pub(crate) topology: Topology,
    pub(crate) limits: Limits,
    pub(crate) resources: ResourceLimits,
    pub(crate) request_limits: RequestLimits,
    pub(crate) shared: Arc<NodeContext>,
    pub(crate) core: usize,
    pub(crate) reply_cache: ReplyCache,
    pub(crate) admission: Admission,
    pub(crate) held_bytes: u64,
    pub(crate) full_log: FullLog,
    pub(crate) blocked: Vec<BlockedQueue>,
    /// The key and client id of each connection whose command on all keys waits for a leader.
    pub(crate) leaderless: Vec<(u32, u64)>,
    pub(crate) handovers: Handovers,
    pub(crate) waits: Waits,
    pub(crate) channels: LocalChannels,
    /// The time of the last tick.
    pub(crate) now: Moment,
    /// The process's memory usage. Updated only if there is a limit.
    pub(crate) memory_bytes: u64,
    pub(crate) budget: Budget,
    /// Unsent reply bytes.
    pub(crate) output_bytes: u64,
    /// Memory held for KEYS and SCAN replies and for open transactions.
    pub(crate) collected: ChargeTotal,
    /// Connections whose barrier needs the node's status.
    pub(crate) status_wanted: Vec<(u32, Seq)>,
    /// Connections whose barrier is an operator's request.
    pub(crate) admin_wanted: Vec<(u32, Seq, AdminRequest)>,
    /// Queries for a leader on any node, with their tokens.
    pub(crate) forwards_wanted: Vec<(u64, GroupId, Vec<u8>)>,
    /// Scratch space for one pass over a connection's requests.
    pub(crate) scratch: Vec<GroupId>,
    buffers: Vec<Vec<u8>>,
}

impl<B> CoreContext<B> {
    /// Whether clients have used up the node's memory for them, or this core's limit on unsent replies.
    #[inline]
    pub(crate) fn is_short(&self) -> bool {
        self.budget.is_short() || self.output_bytes > self.resources.unread_bytes_sum_max
    }
}

impl<B: Backend> CoreContext<B> {
    pub(crate) fn new(
        backend: B,
        topology: Topology,
        limits: Limits,
        argument_bytes_max: u32,
        shared: Arc<NodeContext>,
        core: usize,
    ) -> CoreContext<B> {
        let request_limits = RequestLimits {
            arguments_max: limits.arguments_max,
            argument_bytes_max,
            request_bytes_max: limits.request_bytes_max,
        };
        CoreContext {
            backend,
            budget: Budget::new(shared.budget.clone(), core),
            admission: Admission::new(&shared.security),
            reply_cache: ReplyCache::new(&topology),
            topology,
            limits,
            resources: shared.resources,
            request_limits,
            shared,
            core,
            held_bytes: 0,
            full_log: FullLog::default(),
            blocked: Vec::new(),
            leaderless: Vec::new(),
            handovers: Handovers::default(),
            waits: Waits::default(),
            channels: LocalChannels::new(core),
            now: Moment(0),
            memory_bytes: 0,
            output_bytes: 0,
            collected: ChargeTotal::default(),
            status_wanted: Vec::new(),
            admin_wanted: Vec::new(),
            forwards_wanted: Vec::new(),
            scratch: Vec::new(),
            buffers: Vec::new(),
        }
    }

    /// Adopts a changed list of nodes or addresses.
    pub(crate) fn set_topology(&mut self, mut topology: Topology) {
        std::mem::swap(topology.slots_mut(), self.topology.slots_mut());
        self.reply_cache = ReplyCache::new(&topology);
        self.topology = topology;
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.shared.cores[self.core]
    }

    /// The node that serves a group. Clients are never redirected to a leader that is out of contact, since it may be dead.
    pub(crate) fn owner_of(&self, group: GroupId) -> Owner {
        let leader = self.backend.leader_of(group);
        match self.topology.position(leader) {
            Some(position) if position == self.topology.me() => Owner::Here,
            Some(position) if self.backend.hears(leader) => Owner::There(position),
            _ => Owner::Unknown,
        }
    }

    pub(crate) fn owner_of_slot(&self, slot: u16) -> Owner {
        self.owner_of(self.topology.slots().group_of(slot))
    }

    /// Whether this node leads a group.
    pub(crate) fn leads(&self, group: GroupId) -> bool {
        self.backend.leader_of(group) == self.topology.my_id()
    }

    /// Whether a group was created or split off at run time.
    pub(crate) fn is_dynamic(&self, group: GroupId) -> bool {
        group.0 > self.topology.slots().configured().into()
    }

    /// Call this at each tick.
    pub(crate) fn follow_time(&mut self, now: Moment) {
        self.now = now;
        if self.handovers.is_due(now) {
            self.follow_leaders();
        }
    }

    /// Brings [`CoreContext::handovers`] up to date.
    pub(crate) fn follow_leaders(&mut self) {
        self.handovers.follow(self.now, &self.topology, &self.backend);
    }

    /// Whether this node has led the group that begins at `slot`, or the group that had its slots, within the last `time`. The backend
    /// learns that late for a dynamic group, and the handovers miss a very short leadership.
    pub(crate) fn has_led(&self, slot: u32, group: GroupId, time: Duration) -> bool {
        self.backend.led_within(group, time) || self.handovers.has_changed(self.now, slot, time)
    }

    /// Whether the feature level supports expiry and the other commands of that level.
    pub(crate) fn has_time(&self) -> bool {
        self.backend.level() >= LEVEL_WITH_TIME
    }

    /// Measures the memory in use if there is a limit, and sizes the budget by it.
    pub(crate) fn measure_memory(&mut self) {
        self.measure_memory_with(B::used_bytes);
    }

    pub(crate) fn measure_memory_with(&mut self, gauge: impl FnOnce(&B) -> Option<u64>) {
        let bytes_max = self.resources.memory_bytes_max;
        if bytes_max > 0
            && let Some(bytes) = gauge(&self.backend)
        {
            self.memory_bytes = bytes;
            self.budget.resize(bytes, bytes_max);
        }
    }

    /// Whether the process has reached its memory limit, or its store the reserve on disk.
    pub(crate) fn refuses_growth(&self) -> bool {
        (self.resources.memory_bytes_max > 0 && self.memory_bytes > self.resources.memory_bytes_max)
            || self.refuses_for_disk()
    }

    /// From level 6, the engine knows whether a majority has room. Refusing here would only make the groups of this node unwritable.
    pub(crate) fn refuses_for_disk(&self) -> bool {
        logdrive_port::disk_space::is_low()
            && (self.topology.nodes().len() == 1 || self.backend.level() < levels::ROOM)
    }

    /// Whether no more requests may wait for a leader.
    pub(crate) fn is_parking_full(&self) -> bool {
        self.counters().held.get() >= u64::from(self.limits.parked_requests_max)
            || self.held_bytes >= self.limits.parked_bytes_max
    }

    pub(crate) fn on_held(&mut self, bytes: u64) {
        self.held_bytes += bytes;
        self.counters().held.add(1);
    }

    pub(crate) fn on_released(&mut self, bytes: u64) {
        self.held_bytes -= bytes;
        self.counters().held.sub(1);
    }

    /// An empty buffer.
    pub(crate) fn take_buffer(&mut self) -> Vec<u8> {
        self.buffers.pop().unwrap_or_default()
    }

    /// Returns a buffer to the pool.
    pub(crate) fn recycle(&mut self, mut buffer: Vec<u8>) {
        if buffer.capacity() > 0
            && buffer.capacity() <= BUFFER_BYTES_KEPT
            && self.buffers.len() < BUFFERS_KEPT
        {
            buffer.clear();
            self.buffers.push(buffer);
        }
    }
}
