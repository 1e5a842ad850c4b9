//! `redis.call`: runs the frontend's own commands against a draft of the group.

use std::sync::Arc;
use std::time::Duration;

use logdrive::api::ReadPolicy;
use logdrive::kv::{AnyQuery, Draft, Growth, Query, Reply, with_reply_limit};
use logdrive::runtime::PeerAddress;
use logdrive_shard::{GroupId, Moment, NodeId};
use mlua::{Lua, Result};

use super::clock::{Clock, time_is_over};
use super::log_form::log_form;
use super::memory::{Held, free_bytes, out_of_memory};
use crate::backend::{Backend, Captured, Topology};
use crate::config::Limits;
use crate::connection::Connection;
use crate::context::{CoreContext, NodeContext};
use crate::info::write_time;
use crate::resp::reply::{Protocol, Writer};
use crate::resp::request::Arguments;
use crate::slots::slot_of;
use crate::table::{self, Id};

/// How often a command's arguments are copied: into its request, the captured request and the draft.
const ARGUMENT_COPIES: usize = 3;
/// How often its reply is: from the draft, into RESP and into Lua.
const REPLY_COPIES: usize = 3;

const ME: NodeId = NodeId(1);

/// A backend that captures the request of each command.
#[derive(Default)]
struct CapturingBackend {
    level: u16,
    captured: Option<Captured>,
}

impl Backend for CapturingBackend {
    fn leader_of(&self, _group: GroupId) -> NodeId {
        ME
    }

    fn hears(&self, _node: NodeId) -> bool {
        true
    }

    fn led_within(&self, _group: GroupId, _time: Duration) -> bool {
        true
    }

    fn level(&self) -> u16 {
        self.level
    }

    fn leadership_epoch(&self) -> u64 {
        0
    }

    fn capture(&mut self) -> Option<&mut Option<Captured>> {
        Some(&mut self.captured)
    }

    fn propose(&mut self, _token: u64, _group: GroupId, _payload: &[u8]) {}

    fn read(&mut self, _token: u64, _group: GroupId, _policy: ReadPolicy, _request: &[u8]) {}
}

/// A synchronous frontend, reused across scripts.
pub(super) struct Caller {
    context: CoreContext<CapturingBackend>,
    connection: Connection,
}

/// The calls of one script.
pub(super) struct Calls<'a, 'm> {
    pub(super) caller: &'a mut Caller,
    pub(super) draft: Draft<'m>,
    /// The slot that all keys must share. `None` until the first key, which must belong to the group.
    pub(super) slot: Option<u16>,
    pub(super) slots: (u16, u16),
    pub(super) clock: &'a Clock,
    pub(super) is_read_only: bool,
    /// The commands that changed data, encoded for the log.
    pub(super) steps: Vec<Vec<u8>>,
    /// The memory of those, and of the draft.
    pub(super) held: Held<'a>,
    /// A command ran out of memory half way.
    pub(super) has_diverged: bool,
}

impl Caller {
    pub(super) fn new() -> Caller {
        let nowhere = String::from("127.0.0.1:0");
        let node = PeerAddress { node: ME, peer: nowhere.clone(), client: nowhere };
        let topology = Topology::new(0, ME, &[node], &[], 1).expect("one node may have one group");
        let limits = Limits::default();
        let mut shared = NodeContext::new(1);
        shared.resources.memory_bytes_max = 1;
        let shared = Arc::new(shared);
        let connection = Connection::new(0, shared.clients.connect(0, Moment(0)), &limits);
        Caller {
            context: CoreContext::new(CapturingBackend::default(), topology, limits, u32::MAX, shared, 0),
            connection,
        }
    }

    /// Adopts the state of the node, so that the same commands are refused as there.
    pub(super) fn prepare(&mut self, level: u16, is_out_of_memory: bool) {
        self.context.backend.level = level;
        self.context.memory_bytes = if is_out_of_memory { 2 } else { 0 };
    }
}

impl Calls<'_, '_> {
    /// Executes a command and returns its reply in RESP2. Fails if the script has no memory for it.
    pub(super) fn call(&mut self, lua: &Lua, arguments: Arguments<'_>) -> Result<Vec<u8>> {
        let refuse = |text: &str| Ok(format!("-ERR {text}\r\n").into_bytes());
        if self.clock.is_over() {
            return refuse("the script ran out of time");
        }
        let Some(command) = table::find(arguments.get(0)) else {
            return refuse("Unknown Redis command called from script");
        };
        if !table::fits(command.arity, arguments.len()) {
            return refuse("Wrong number of args calling Redis command from script");
        }
        if command.id == Id::Time {
            let mut reply = Vec::new();
            write_time(&mut Writer::new(&mut reply, Protocol::Resp2), self.draft.time() * 1_000);
            return Ok(reply);
        }
        if !command.is_for_scripts() {
            return refuse("This Redis command is not allowed from script");
        }
        if self.is_read_only && command.is_write() {
            return refuse("Write commands are not allowed from read-only scripts.");
        }
        let keys: Vec<&[u8]> = command.keys_of(arguments).collect();
        for key in &keys {
            let slot = slot_of(key);
            let is_ours = (self.slots.0..=self.slots.1).contains(&slot);
            if !is_ours || *self.slot.get_or_insert(slot) != slot {
                return refuse("Script attempted to access a non local key in a cluster node");
            }
        }
        keys.iter().try_for_each(|key| self.copy_key(key))?;
        let mut copies = Held::new(lua);
        copies.add(ARGUMENT_COPIES * arguments.from(0).map(<[u8]>::len).sum::<usize>())?;
        let Caller { context, connection } = &mut *self.caller;
        connection.execute(context, Moment(0), arguments);
        let Some(Captured { is_write, body, shape }) = context.backend.captured.take() else {
            return Ok(std::mem::take(connection.output.buffer()));
        };
        let growth = if is_write { Growth::of(&body) } else { Growth::default() };
        let bytes_before = if growth.padding_bytes > 0 { bytes_in(&mut self.draft, keys[0]) } else { 0 };
        let mut reply = Vec::new();
        let ((), oversized) = with_reply_limit(free_bytes(lua) / REPLY_COPIES, || match is_write {
            true => self.draft.command(&keys, &body, &mut reply),
            false => self.draft.query(&keys, &body, &mut reply),
        });
        let mut converted = Vec::new();
        shape.write(&mut Writer::new(&mut converted, Protocol::Resp2), &reply);
        drop(copies);
        let step = if is_write { log_form(command.id, &keys, self.draft.pinned(body), &reply) } else { None };
        // Each step ends up in the draft and in the entry, too.
        let step_bytes = step.as_ref().map_or(0, |step| ARGUMENT_COPIES * step.len());
        let builds = growth.padding_bytes > 0 || growth.stores > 0;
        let built = if builds { bytes_in(&mut self.draft, keys[0]).saturating_sub(bytes_before) } else { 0 };
        if oversized.is_some() || self.held.add(step_bytes + built).is_err() {
            // The draft may have a change that the steps lack, so catching this error does not save the script.
            self.has_diverged = true;
            return Err(out_of_memory());
        }
        self.steps.extend(step);
        Ok(converted)
    }

    /// Brings one of a command's keys into the draft, which copies strings. A command can name thousands.
    fn copy_key(&mut self, key: &[u8]) -> Result<()> {
        if self.draft.watched().any(|(known, _)| known == key) {
            return Ok(());
        }
        let (mut request, mut reply) = (Vec::new(), Vec::new());
        AnyQuery::Basic(Query::Get { key }).encode(&mut request);
        let ((), string) = with_reply_limit(0, || self.draft.query(&[key], &request, &mut reply));
        self.held.add(key.len() + string.map_or(0, |string| string.bytes_min))?;
        if self.clock.is_over() { Err(time_is_over()) } else { Ok(()) }
    }
}

/// The memory that a key takes.
fn bytes_in(draft: &mut Draft<'_>, key: &[u8]) -> usize {
    let (mut request, mut reply) = (Vec::new(), Vec::new());
    AnyQuery::Memory { key }.encode(&mut request);
    draft.query(&[key], &request, &mut reply);
    if let Ok(Reply::Integer(bytes)) = Reply::decode(&reply) { bytes as usize } else { 0 }
}
