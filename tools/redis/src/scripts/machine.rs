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

    logdrive::api::forward_state_machine! {
        to kv,
        except [open supports_dynamic_groups add_group supports_splits merge query_moved apply may_grow
            memory_overdraft_permille shortage query_cost plan_query prefetch_queries query finish_load
            query_at reads_time tidy]
    }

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

    fn merge(&mut self, slot: u32, right: GroupId, state: &[u8]) -> Result<(), BadSnapshot> {
        self.on_replaced(slot);
        self.kv.merge(slot, right, state)
    }

    fn query_moved(&self, slot: u32, request: &[u8]) -> Option<GroupId> {
        ScriptRequest::query_moved(
            self.kv.ownership(slot)?,
            Probe::first_query_of(Allowance::split(request).1),
        )
    }

    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        self.kv.apply(entries, replies);
        self.reporter.on_applied(entries);
        logdrive_port::written::count_payloads(entries);
    }

    fn may_grow(&self, payload: &[u8]) -> bool {
        self.kv.may_grow(payload) || crate::shortage::overdraws(payload)
    }

    fn memory_overdraft_permille(&self) -> u32 {
        crate::shortage::overdraft_permille()
    }

    fn shortage(&self) -> Option<logdrive::api::Shortage> {
        crate::shortage::current()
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

    fn finish_load(&mut self, slot: u32, loading: KvLoading) -> Result<(), BadSnapshot> {
        self.on_replaced(slot);
        self.kv.finish_load(slot, loading)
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

    fn tidy(&mut self) -> bool {
        let wanted = logdrive_port::memory::compactions_wanted();
        if wanted != self.compactions && self.kv.compact() {
            self.compactions = wanted;
        }
        self.kv.tidy()
    }
}
