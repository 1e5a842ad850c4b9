//! The state machine of a node on disk: keys, scripts and the catalog.

use std::sync::Arc;

use logdrive::api::{
    ApplyEntry, DiskMachine, DiskResult, RecordWrite, Replies, SnapshotStream, is_system_group,
};
use logdrive::kv::{Command, Condition, Query, Reply};
use logdrive_catalog::{Catalog, StoredCatalog};
use logdrive_shard::{GroupId, LogIndex};
use logdrive_store::{KvGroup, KvStore};

use super::runner::Runner;
use crate::allowance::{Allowance, Workspace};
use crate::blocking::probe::{Probe, Reporter};
use crate::script_request::ScriptRequest;

/// The only key of a system group. Its value is the encoded catalog, until that moves to records at feature level 6.
const CATALOG_KEY: &[u8] = b"catalog";

thread_local! {
    /// A Lua state cannot move between threads, so each worker has its own.
    static RUNNER: Runner = Runner::off_core();
}

/// The counterpart of [`Machine`](super::Machine) for [an engine on disk](logdrive::runtime::Engine::start_on_disk_with_options). It also hosts
/// the catalog.
pub struct StoreMachine {
    store: Arc<KvStore>,
    reporter: Reporter,
}

/// The handle of one group of a [`StoreMachine`].
pub struct StoreGroup {
    id: GroupId,
    keys: KvGroup,
    /// Only in a system group.
    catalog: Option<Box<StoredCatalog>>,
    /// The memory of large changes that are not committed yet.
    workspace: Option<Workspace>,
}

impl StoreMachine {
    /// A machine on this store.
    pub fn new(store: Arc<KvStore>) -> StoreMachine {
        StoreMachine { store, reporter: Reporter::default() }
    }

    fn read_catalog(&self, keys: &KvGroup) -> DiskResult<Catalog> {
        let (mut request, mut reply) = (Vec::new(), Vec::new());
        Query::Get { key: CATALOG_KEY }.encode(&mut request);
        self.store.query(keys, &request, &mut reply)?;
        match Reply::decode(&reply)? {
            Reply::Value(bytes) => Ok(Catalog::decode(bytes)?),
            _ => Ok(Catalog::default()),
        }
    }

    fn stage_catalog(&self, group: &mut StoreGroup) -> DiskResult<()> {
        let mut payload = Vec::new();
        match &group.catalog.as_mut().and_then(|catalog| catalog.take_whole()) {
            Some(value) => Command::Set { key: CATALOG_KEY, value, condition: Condition::Always, get: false },
            None => Command::Delete { keys: &[CATALOG_KEY] },
        }
        .encode(&mut payload);
        let entry = ApplyEntry { slot: 0, group: group.id, index: LogIndex(0), payload: &payload };
        self.store.apply(&mut group.keys, &[entry], &mut Replies::default())
    }
}

impl DiskMachine for StoreMachine {
    type Group = StoreGroup;

    logdrive::api::forward_disk_machine! {
        to store, handles (group => &group.keys, &mut group.keys),
        except [open apply commit is_commit_due query query_at query_moved snapshot load finish_load digest
            digest_scheme accepts_split sync destroy may_grow shortage headroom_bytes scrub accepts_merge
            merge]
    }

    fn open(&self, id: GroupId) -> DiskResult<StoreGroup> {
        let keys = self.store.open(id)?;
        let open = || StoredCatalog::open(&*self.store, id, || self.read_catalog(&keys)).map(Box::new);
        let catalog = is_system_group(id).then(open).transpose()?;
        Ok(StoreGroup { id, keys, catalog, workspace: None })
    }

    fn apply(
        &self,
        group: &mut StoreGroup,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        let Some(catalog) = &mut group.catalog else {
            // A probe that this causes runs after the entries, since it needs the group.
            self.reporter.on_applied(entries);
            logdrive_port::written::count_payloads(entries);
            return Workspace::for_writes(&mut group.workspace, || {
                self.store.apply(&mut group.keys, entries, replies)
            });
        };
        catalog.apply(entries, replies);
        self.stage_catalog(group)
    }

    fn commit(&self, groups: &mut [&mut StoreGroup], records: &[RecordWrite]) -> DiskResult<()> {
        let mut own = Vec::new();
        groups.iter_mut().flat_map(|group| &mut group.catalog).for_each(|it| it.take_staged(&mut own));
        let records = if own.is_empty() { records } else { &[&own, records].concat() };
        let result = self
            .store
            .commit(&mut groups.iter_mut().map(|group| &mut group.keys).collect::<Vec<_>>(), records);
        groups.iter_mut().for_each(|group| group.workspace = None);
        result
    }

    fn is_commit_due(&self, group: &StoreGroup) -> bool {
        group.workspace.is_some()
    }

    fn query(&self, group: &StoreGroup, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        self.query_at(0, group, request, reply).map(drop)
    }

    fn query_at(
        &self,
        time: u64,
        group: &StoreGroup,
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        if let Some(catalog) = &group.catalog {
            reply.extend(catalog.query(request));
            return Ok(false);
        }
        let (allowance, request) = Allowance::split(request);
        if let Some(probe) = Probe::decode(request) {
            let query =
                |request: &[u8], reply: &mut _| self.store.query_at(time, &group.keys, request, reply);
            return self.reporter.answer(probe, reply, query);
        }
        let script = ScriptRequest::decode(request);
        let bytes = Workspace::bytes_of(request, self.store.state_bytes(&group.keys))
            + script.as_ref().map_or(0, |script| u64::from(script.memory_bytes_max));
        let _workspace = allowance.and_then(|allowance| Workspace::take(allowance, bytes));
        Allowance::enforce_on_disk(allowance, reply, |reply| {
            let Some(mut script) = script else {
                return self.store.query_at(time, &group.keys, request, reply);
            };
            script.restrict_to(group.keys.ownership());
            self.store.draft(&group.keys, time, &script.keys, |draft| {
                RUNNER.with(|runner| runner.run(&script, draft, reply))
            })
        })
    }

    fn query_moved(&self, group: &StoreGroup, request: &[u8]) -> Option<GroupId> {
        ScriptRequest::query_moved(
            group.keys.ownership()?,
            Probe::first_query_of(Allowance::split(request).1),
        )
    }

    fn snapshot(&self, group: &StoreGroup) -> DiskResult<SnapshotStream> {
        match &group.catalog {
            Some(catalog) => Ok(catalog.snapshot()),
            None => self.store.snapshot(&group.keys),
        }
    }

    fn load(&self, group: &mut StoreGroup, bytes: &[u8]) -> DiskResult<usize> {
        match &mut group.catalog {
            Some(catalog) => catalog.load(&*self.store, bytes),
            None => self.store.load(&mut group.keys, bytes),
        }
    }

    fn finish_load(&self, group: &mut StoreGroup) -> DiskResult<()> {
        self.reporter.on_replaced(group.id);
        let Some(catalog) = &mut group.catalog else { return self.store.finish_load(&mut group.keys) };
        catalog.finish_load()?;
        self.stage_catalog(group)
    }

    fn digest(&self, group: &StoreGroup) -> DiskResult<u64> {
        group.catalog.as_ref().map_or_else(|| self.store.digest(&group.keys), |catalog| Ok(catalog.digest()))
    }

    fn digest_scheme(&self, group: &StoreGroup) -> logdrive::api::DigestScheme {
        if group.catalog.is_some() { Default::default() } else { self.store.digest_scheme(&group.keys) }
    }

    fn accepts_split(&self, group: &StoreGroup, argument: &[u8]) -> bool {
        group.catalog.is_none() && self.store.accepts_split(&group.keys, argument)
    }

    fn sync(&self) -> DiskResult<()> {
        self.store.sync().inspect(|()| logdrive_port::written::set_store_bytes(self.store.written_bytes()))
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        self.store.destroy(group)?;
        if is_system_group(group) { StoredCatalog::destroy(&*self.store, group) } else { Ok(()) }
    }

    fn may_grow(&self, payload: &[u8]) -> bool {
        self.store.may_grow(payload) || crate::shortage::overdraws(payload)
    }

    fn shortage(&self) -> Option<logdrive::api::Shortage> {
        logdrive_port::disk_space::set_low(self.store.shortage().is_some());
        crate::shortage::current()
    }

    fn headroom_bytes(&self) -> u64 {
        let bytes = self.store.headroom_bytes();
        logdrive_port::disk_space::set_headroom_bytes(bytes);
        bytes
    }

    fn scrub(&self) -> DiskResult<Vec<GroupId>> {
        self.store
            .scrub()
            .inspect(|_| logdrive_port::disk_space::set_damaged_files(self.store.damage_count()))
    }

    fn accepts_merge(&self, group: &StoreGroup, right: GroupId, state: &[u8]) -> bool {
        group.catalog.is_none() && self.store.accepts_merge(&group.keys, right, state)
    }

    fn merge(&self, group: &mut StoreGroup, right: GroupId, state: &[u8]) -> DiskResult<()> {
        self.reporter.on_replaced(group.id);
        self.store.merge(&mut group.keys, right, state)
    }
}

#[cfg(test)]
mod tests {
    use logdrive::kv::{AnyCommand, Operation};
    use logdrive_store::Options;

    use super::*;

    fn apply(machine: &StoreMachine, group: &mut StoreGroup, operation: Operation, arguments: &[&[u8]]) {
        let mut payload = Vec::new();
        AnyCommand::Call { operation, arguments }.encode_timed(&mut payload);
        let entry = ApplyEntry { slot: 0, group: group.id, index: LogIndex(1), payload: &payload };
        machine.apply(group, &[entry], &mut Replies::default()).unwrap();
    }

    fn machine(dir: &std::path::Path) -> StoreMachine {
        let mut options = Options::new(dir);
        (options.memory_bytes, options.reserve_bytes) = (Options::MEMORY_BYTES_MIN, Some(0));
        let machine = StoreMachine::new(Arc::new(KvStore::new(options)));
        machine.set_level(logdrive::node::LEVEL_WITH_LIMITS);
        machine
    }

    #[test]
    fn catalog_is_one_value_until_level_6_and_then_a_record_for_each_group() {
        let (dir, id) = (tempfile::tempdir().unwrap(), GroupId(logdrive_catalog::CATALOG_GROUPS.start));
        let machine = machine(dir.path());
        // Returns the groups in the value, and the records that are written.
        let update = |json: &str| {
            let (mut group, payload) = (machine.open(id).unwrap(), format!(r#"LDCATOP1{{"update":{json}}}"#));
            let entry = ApplyEntry { slot: 0, group: id, index: LogIndex(1), payload: payload.as_bytes() };
            machine.apply(&mut group, &[entry], &mut Replies::default()).unwrap();
            let mut records = Vec::new();
            group.catalog.as_mut().unwrap().take_staged(&mut records);
            machine.commit(&mut [&mut group], &records).unwrap();
            assert_eq!(machine.digest(&machine.open(id).unwrap()).unwrap(), machine.digest(&group).unwrap());
            (machine.read_catalog(&group.keys).unwrap().groups.len(), records.len())
        };
        let report = |group: u16| {
            let slots = format!(r#"{{"start":{group},"end":{}}}"#, group + 1);
            format!(r#"{{"groups":{{"{group}":{{"slots":{slots},"voters":[1],"version":[1,1]}}}}}}"#)
        };
        assert_eq!([1, 2, 3].map(|group| update(&report(group))), [(1, 0), (2, 0), (3, 0)]);
        assert_eq!(update(r#"{"queues_splits":true}"#), (0, 4));
        assert_eq!(update(&report(4)), (0, 2));
        machine.destroy(id).unwrap();
        assert_eq!(machine.digest(&machine.open(id).unwrap()).unwrap(), Catalog::default().digest());
    }

    #[test]
    fn write_that_loads_much_keeps_its_turn_until_it_is_committed() {
        let dir = tempfile::tempdir().unwrap();
        let machine = machine(dir.path());
        let mut group = machine.open(GroupId(1)).unwrap();
        for _ in 0..12 {
            apply(&machine, &mut group, Operation::RPush, &[b"list", &[7; 500_000]]);
            assert!(!machine.is_commit_due(&group));
            machine.commit(&mut [&mut group], &[]).unwrap();
        }
        let mut group = machine.open(GroupId(1)).unwrap();
        apply(&machine, &mut group, Operation::LRem, &[b"list", b"0", b"absent"]);
        assert!(machine.is_commit_due(&group));
        machine.commit(&mut [&mut group], &[]).unwrap();
        assert!(!machine.is_commit_due(&group));
    }
}
