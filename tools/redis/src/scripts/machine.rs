//! The key-value machine with scripts.

use std::convert::Infallible;

use logdrive::api::{ApplyEntry, BadSnapshot, Plan, Replies, StateMachine};
use logdrive::kv::{KvLoading, KvMachine, KvView, with_reply_limit};
use logdrive_shard::GroupId;

use super::runner::Runner;
use crate::allowance::Allowance;
use crate::blocking::probe::{Probe, Reporter};
use crate::script_request::ScriptRequest;

/// What a unit of a script's work costs against the core's budget for one turn. The default budget is spent after about 5 ms.
const WORK_COST_BYTES: u64 = 8;
/// What any script costs besides.
const SCRIPT_COST_BYTES: u64 = 2 << 10;

/// The state machine of a Redis node: [`KvMachine`] plus script execution. The log never contains scripts, only the commands that
/// they issue.
#[derive(Default)]
pub struct Machine {
    kv: KvMachine,
    runner: Runner,
    reporter: Reporter,
    /// By slot.
    groups: Vec<GroupId>,
    /// How many of the compactions that the process has wanted are dealt with.
    compactions: u64,
}

impl Machine {
    /// Creates a machine without groups.
    pub fn new() -> Machine {
        Machine::default()
    }

    fn on_replaced(&self, slot: u32) {
        self.groups.get(slot as usize).inspect(|group| self.reporter.on_replaced(**group));
    }
}

impl StateMachine for Machine {
    type View = KvView;
    type Loading = KvLoading;

    fn open(&mut self, groups: &[GroupId]) {
        self.groups = groups.to_vec();
        self.kv.open(groups);
    }

    fn supports_dynamic_groups(&self) -> bool {
        true
    }

    fn add_group(&mut self, slot: u32, group: GroupId) {
        self.groups.resize(self.groups.len().max(slot as usize + 1), group);
        self.groups[slot as usize] = group;
        self.kv.add_group(slot, group);
    }

    fn supports_splits(&self) -> bool {
        true
    }

    fn has_split(&self) -> bool {
        self.kv.has_split()
    }

    fn accepts_split(&self, slot: u32, argument: &[u8]) -> bool {
        self.kv.accepts_split(slot, argument)
    }

    fn split(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Vec<u8>> {
        self.kv.split(slot, child, argument)
    }

    fn split_in_memory(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<KvLoading> {
        self.kv.split_in_memory(slot, child, argument)
    }

    fn supports_merges(&self) -> bool {
        self.kv.supports_merges()
    }

    fn accepts_merge(&self, slot: u32, right: GroupId, state: &[u8]) -> bool {
        self.kv.accepts_merge(slot, right, state)
    }

    fn merge(&mut self, slot: u32, right: GroupId, state: &[u8]) -> Result<(), BadSnapshot> {
        self.on_replaced(slot);
        self.kv.merge(slot, right, state)
    }

    fn entry_moved(&self, slot: u32, payload: &[u8]) -> Option<GroupId> {
        self.kv.entry_moved(slot, payload)
    }

    fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
        ScriptRequest::query_moved(
            self.kv.ownership(slot)?,
            Probe::first_query_of(Allowance::split(request).1),
        )
    }

    fn forget(&mut self, slot: u32) {
        self.kv.forget(slot);
    }

    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        self.kv.apply(entries, replies);
        self.reporter.on_applied(entries);
        logdrive_server::written::count_payloads(entries);
    }

    fn built_bytes_max(&self, payload: &[u8], state_bytes: u64) -> u64 {
        self.kv.built_bytes_max(payload, state_bytes)
    }

    fn may_grow(&self, payload: &[u8]) -> bool {
        self.kv.may_grow(payload) || crate::shortage::overdraws(payload)
    }

    fn set_level(&mut self, level: u16) {
        self.kv.set_level(level);
    }

    fn memory_overdraft_permille(&self) -> u32 {
        crate::shortage::overdraft_permille()
    }

    fn shortage(&self) -> Option<logdrive::api::Shortage> {
        crate::shortage::current()
    }

    fn costly(&self) -> Option<fn(&[u8]) -> bool> {
        self.kv.costly()
    }

    fn query_cost(&self, request: &[u8]) -> u64 {
        let (_, request) = Allowance::split(request);
        if let Some(probe) = Probe::decode(request) {
            return probe.cost();
        }
        match ScriptRequest::is_script(request) {
            // The core asks before the script runs, and again right after.
            true => self.runner.take_work().saturating_mul(WORK_COST_BYTES).saturating_add(SCRIPT_COST_BYTES),
            false => self.kv.query_cost(request),
        }
    }

    fn plan_entry(&self, entry: &ApplyEntry<'_>, can_wait: bool) -> Plan {
        self.kv.plan_entry(entry, can_wait)
    }

    fn plan_query(&self, time: u64, slot: u32, request: &[u8], can_wait: bool) -> Plan {
        let (allowance, request) = Allowance::split(request);
        let bytes_max = allowance.map_or(usize::MAX, |allowance| allowance.reply_bytes as usize);
        match with_reply_limit(bytes_max, || self.kv.plan_query(time, slot, request, can_wait)).0 {
            Plan::Aside(task) => {
                Plan::Aside(Box::new(move |reply| Allowance::enforce(allowance, reply, task)))
            }
            plan => plan,
        }
    }

    fn prefetch_queries(&self, reads: &mut [(u32, &[u8])]) {
        reads.iter_mut().for_each(|(_, request)| *request = Allowance::split(request).1);
        self.kv.prefetch_queries(reads);
    }

    fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>) {
        self.query_at(0, slot, request, reply);
    }

    fn digest(&self, slot: u32) -> u64 {
        self.kv.digest(slot)
    }

    fn digest_scheme(&self, slot: u32) -> logdrive::api::DigestScheme {
        self.kv.digest_scheme(slot)
    }

    fn freeze(&mut self, slot: u32) -> KvView {
        self.kv.freeze(slot)
    }

    fn write_view(&self, view: &mut KvView, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        self.kv.write_view(view, bytes_max, out)
    }

    fn release(&mut self, view: KvView) {
        self.kv.release(view);
    }

    fn begin_load(&mut self, slot: u32) -> KvLoading {
        self.kv.begin_load(slot)
    }

    fn load_part(&mut self, loading: &mut KvLoading, bytes: &[u8]) -> Result<(), BadSnapshot> {
        self.kv.load_part(loading, bytes)
    }

    fn finish_load(&mut self, slot: u32, loading: KvLoading) -> Result<(), BadSnapshot> {
        self.on_replaced(slot);
        self.kv.finish_load(slot, loading)
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        self.kv.time_at(payload)
    }

    fn time_entry(&self) -> &[u8] {
        self.kv.time_entry()
    }

    fn correction_entry(&self) -> &[u8] {
        self.kv.correction_entry()
    }

    fn holdings(&self, slot: u32) -> logdrive::api::Holdings {
        self.kv.holdings(slot)
    }

    fn applied_time(&self, slot: u32) -> u64 {
        self.kv.applied_time(slot)
    }

    fn query_at(&self, time: u64, slot: u32, request: &[u8], reply: &mut Vec<u8>) -> bool {
        let (allowance, request) = Allowance::split(request);
        if let Some(probe) = Probe::decode(request) {
            let query = |request: &[u8], reply: &mut _| Ok(self.kv.query_at(time, slot, request, reply));
            let Ok(saw_expired) = self.reporter.answer::<Infallible>(probe, reply, query);
            return saw_expired;
        }
        Allowance::enforce(allowance, reply, |reply| match ScriptRequest::decode(request) {
            Some(mut script) => {
                script.restrict_to(self.kv.ownership(slot));
                self.runner.run(&script, self.kv.draft(slot, time), reply)
            }
            None => self.kv.query_at(time, slot, request, reply),
        })
    }

    fn reads_time(&self) -> bool {
        // Scripts read the time and compute expiries from it.
        true
    }

    fn next_end(&self, behind: Option<(u64, u32)>) -> Option<(u64, u32)> {
        self.kv.next_end(behind)
    }

    fn tidy(&mut self) -> bool {
        let wanted = logdrive_server::memory::compactions_wanted();
        if wanted != self.compactions && self.kv.compact() {
            self.compactions = wanted;
        }
        self.kv.tidy()
    }

    fn state_bytes(&self, slot: u32) -> u64 {
        self.kv.state_bytes(slot)
    }
}
