//! Changes of cores and drives on simulated disks, with a crash at every step.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use logdrive_shard::{GroupId, LogIndex, NodeId, Random};
use logdrive_testkit_base::sweep::{stride, sweep};
use logdrive_wal::{EntryHeader, FaultKind, Recovery, SimDisk, StreamId, Wal};

use super::Resize;
use super::simulated::{DEAD, Records, SimVolume};
use super::volume::Volume;
use crate::api::DiskMachine;
use crate::core::{DiskStore, GroupRegistry};
use crate::node::{NodeDirectory, NodeError, Placement, Start};
use crate::runtime::base::cores_error::CoresError;
use crate::runtime::base::dirs::dirs_of_core;
use crate::runtime::base::drives::{Site, Wanted};
use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::start_error::StartError;
use crate::wire::BootName;
use crate::wire::groups::{GroupOrigin, Parent};

const CONFIGURED: u64 = 4;
/// The first has the data directory.
const DRIVES: [&str; 4] = ["/node", "/a", "/b", "/c"];
/// Each group and its root: two created groups, a child of one, and a child of a configured group.
const ROOTS: [(u64, u64); 8] = [(1, 1), (2, 2), (3, 3), (4, 4), (100, 100), (101, 101), (102, 100), (103, 2)];
const CATALOG_KEY: [u8; 10] = [0xff; 10];
const PROMISE: u64 = 1 << 32;
const ENDED_IDS: u64 = 2 << 32;
const DYNAMIC: u64 = 1 << 47;

fn home(group: u64, cores: u16) -> u16 {
    let (_, root) = ROOTS.into_iter().find(|(id, _)| *id == group).unwrap();
    GroupRegistry::home_in(&Placement::round_robin(CONFIGURED, cores), GroupId(root)).0
}

fn settings(cores: u16) -> NodeSettings {
    let address = "127.0.0.1:1".parse().unwrap();
    let mut settings = NodeSettings::new(7, NodeId(1), "/node", address, Vec::new(), CONFIGURED);
    let (core, wal) = (&mut settings.core, logdrive_wal::Options::default());
    core.payload_bytes_max = 4 << 10;
    core.wal = logdrive_wal::Options {
        segment_bytes: 64 << 10,
        batch_bytes_max: 8 << 10,
        payload_bytes_max: 8 << 10,
        budget_bytes: 8 << 20,
        ..wal
    };
    settings.cores = cores;
    settings
}

/// A stream as its owner sees it.
#[derive(Clone, Debug, Default, PartialEq)]
struct Stream {
    state: Vec<u8>,
    compacted: u64,
    entries: BTreeMap<u64, (EntryHeader, Vec<u8>)>,
}

#[derive(Debug, Default, PartialEq)]
struct Model(BTreeMap<u64, Stream>);

impl Recovery for Model {
    fn entry(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        self.0.entry(stream.0).or_default().entries.split_off(&header.index);
        self.repaired(stream, header, payload);
    }

    fn repaired(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        self.0.entry(stream.0).or_default().entries.insert(header.index, (header, payload.to_vec()));
    }

    fn state(&mut self, stream: StreamId, state: &[u8]) {
        self.0.entry(stream.0).or_default().state = state.to_vec();
    }

    fn compacted(&mut self, stream: StreamId, index: u64) {
        let stream = self.0.entry(stream.0).or_default();
        (stream.compacted, stream.entries) = (index, stream.entries.split_off(&(index + 1)));
    }
}

fn state(group: u64, root: u64, version: u64) -> Vec<u8> {
    let mut state = Vec::new();
    if group > CONFIGURED {
        let parent =
            Parent { group: GroupId(root), root: GroupId(root), index: LogIndex(1), argument_crc: 0 };
        state.push(4);
        GroupOrigin::new(&[NodeId(1)], &[], (group != root).then_some(parent)).encode(&mut state);
    }
    [state, version.to_le_bytes().to_vec()].concat()
}

fn promise(millis: u32) -> Vec<u8> {
    [[1, 0, 0, 0], millis.to_le_bytes()].concat()
}

fn records(group: u64, cores: u16) -> [(Vec<u8>, Vec<u8>); 2] {
    let key = |part| [&home(group, cores).to_be_bytes()[..], &group.to_be_bytes(), &[part]].concat();
    [
        (key(0), [1, 0, group, 1, 0].map(u64::to_le_bytes).concat()),
        (key(1), [7, 1, 0].map(u64::to_le_bytes).concat()),
    ]
}

fn flush(wal: &mut Wal<SimDisk>) {
    while wal.durable() < wal.last_ticket() {
        wal.submit(1);
        wal.poll(1);
    }
}

struct Node {
    volume: SimVolume,
    store: Records,
    /// The drives of the next start.
    wanted: RefCell<Wanted>,
    /// All streams of groups.
    model: Model,
    /// The highest end that a log of its first cores had.
    end: u64,
    first_cores: u16,
}

impl Node {
    /// Its groups have two generations each, whose entries are replaced and compacted at random.
    fn new(cores: u16, seed: u64) -> Node {
        let volume = SimVolume::new(&DRIVES, seed);
        let mut node = Node {
            store: Records::new(&volume),
            volume,
            wanted: RefCell::default(),
            model: Model::default(),
            end: 0,
            first_cores: cores,
        };
        node.open(cores, &[NodeId(1)]).unwrap();
        let mut random = Random::new(seed);
        for core in 0..cores {
            let dirs = dirs_of_core(Path::new("/node"), core);
            [&dirs.log, &dirs.snapshots].into_iter().for_each(|dir| node.volume.create(dir).unwrap());
            let mut wal = node.wal(core);
            let stream = wal.stream(StreamId(PROMISE));
            wal.put_state(stream, &promise(if core == cores / 2 { 5_000 } else { 300 })).unwrap();
            let stream = wal.stream(StreamId(ENDED_IDS));
            wal.put_state(stream, &[&[1, 1 << core][..], &[0; 511]].concat()).unwrap();
            for turn in 0..12 {
                for (group, root) in ROOTS.into_iter().filter(|(group, _)| home(*group, cores) == core) {
                    let life = (if group > CONFIGURED { DYNAMIC } else { 0 }) + ((turn / 8) << 32);
                    let id = StreamId(life | group);
                    let state = state(group, root, turn);
                    node.write(&mut wal, id, &state, &mut random);
                }
                flush(&mut wal);
            }
            node.end = node.end.max(wal.durable_end());
            wal.close(1).unwrap();
        }
        let rows = ROOTS.into_iter().flat_map(|(group, _)| records(group, cores));
        node.store.commit(&mut [], &Vec::from_iter(rows.map(|(key, value)| (key, Some(value))))).unwrap();
        node.store.commit(&mut [], &[(CATALOG_KEY.to_vec(), Some(Vec::new()))]).unwrap();
        node.store.sync().unwrap();
        node.volume.sync(Path::new("/node")).unwrap();
        node
    }

    fn wal(&self, core: u16) -> Wal<SimDisk> {
        let disk = self.volume.device(&dirs_of_core(Path::new("/node"), core).log).open().unwrap();
        Wal::open(disk, settings(1).core.wal, 1, &mut Model::default()).unwrap()
    }

    fn write(&mut self, wal: &mut Wal<SimDisk>, id: StreamId, state: &[u8], random: &mut Random) {
        let slot = wal.stream(id);
        wal.put_state(slot, state).unwrap();
        self.model.state(id, state);
        let compacted = wal.compacted(slot);
        let next = wal.entries(slot).map_or(compacted, |(_, last)| last) + 1;
        let first = next.saturating_sub(random.next_u64() % 3 * (random.next_u64() % 3)).max(compacted + 1);
        for index in first..first + random.next_u64() % 6 {
            let header = EntryHeader { index, tag: random.next_u64(), note: index };
            let payload = vec![header.tag as u8; (header.tag % 600) as usize];
            wal.append(slot, header, &payload).unwrap();
            self.model.entry(id, header, &payload);
        }
        if random.next_u64().is_multiple_of(4) {
            let index = compacted + 1 + random.next_u64() % (next - compacted);
            wal.compact(slot, index).unwrap();
            self.model.compacted(id, index);
        }
    }

    fn open(
        &self,
        cores: u16,
        founders: &[NodeId],
    ) -> Result<NodeDirectory<impl logdrive_wal::Disk + use<>>, NodeError> {
        let start = Start {
            cluster: 7,
            node: NodeId(1),
            cores,
            groups: CONFIGURED,
            bootstrap: true,
            founders,
            incarnation: 1,
            boot_name: BootName(1 + self.volume.steps()),
            occupied: false,
        };
        NodeDirectory::open(self.volume.open(Path::new("/node")).unwrap(), &start)
    }

    /// Returns the base of the logs' ends.
    fn start_with(&self, settings: &NodeSettings) -> Result<u64, StartError> {
        let (mut directory, store) = (self.open(settings.cores, &[])?, DiskStore::new(self.store.clone()));
        Resize { settings, wanted: &self.wanted.borrow(), store: Some(&store), volume: &self.volume }
            .run(&mut directory)?;
        assert_eq!(directory.placement(), &Placement::round_robin(CONFIGURED, settings.cores));
        Ok(directory.log_base())
    }

    /// Returns whether the start took more than `steps`, and so crashed.
    fn crashes(&self, cores: u16, steps: u64, loses_power: bool) -> bool {
        self.volume.crash_after(Some(steps));
        let ended = catch_unwind(AssertUnwindSafe(|| self.start_with(&settings(cores))));
        self.volume.crash_after(None);
        if loses_power {
            self.lose_power();
        }
        match ended {
            Ok(Err(error)) if error.to_string().contains(DEAD) => true,
            Ok(started) => started.map(|_| false).unwrap(),
            Err(why) if SimVolume::is_crash(&*why) => true,
            Err(why) => std::panic::resume_unwind(why),
        }
    }

    /// Asks for the logs on these of [`DRIVES`], and for the snapshots on the last of them.
    fn want(&self, drives: &[usize]) {
        let site = |at: &usize| if *at == 0 { Site::Here } else { Site::Drive(DRIVES[*at].into()) };
        let (logs, snapshots) = (drives.iter().map(site).collect(), drives.last().map(site));
        self.wanted.replace(Wanted { logs, snapshots, store: None });
    }

    /// The logs are spread evenly, and the other drives have nothing that no link names.
    #[track_caller]
    fn check_drives(&self, cores: u16) {
        let (volume, wanted) = (&self.volume, self.wanted.borrow());
        let dirs = Vec::from_iter((0..cores).map(|core| dirs_of_core(Path::new("/node"), core)));
        for site in &wanted.logs {
            let count = dirs.iter().filter(|dirs| volume.site(&dirs.log) == *site).count();
            assert!(
                (dirs.len() / wanted.logs.len()..=dirs.len().div_ceil(wanted.logs.len())).contains(&count)
            );
        }
        assert!(
            wanted.snapshots.iter().all(|site| dirs.iter().all(|it| volume.site(&it.snapshots) == *site))
        );
        let parts = dirs.iter().flat_map(|dirs| [&dirs.log, &dirs.snapshots]);
        let below = |dir: &Path| Vec::from_iter(volume.list(dir).unwrap().iter().map(|name| dir.join(name)));
        let homes = DRIVES[1..].iter().flat_map(|drive| below(Path::new(drive)));
        assert_eq!(
            BTreeSet::from_iter(homes.flat_map(|home| below(&home))),
            BTreeSet::from_iter(parts.filter_map(|part| volume.read_link(part)))
        );
    }

    fn lose_power(&self) {
        self.volume.lose_power();
        self.store.lose_power();
    }

    /// Starts it, cuts the power, and checks that each core has exactly its groups.
    #[track_caller]
    fn check(&self, cores: u16) {
        let base = self.start_with(&settings(cores)).unwrap();
        self.lose_power();
        let mut names =
            Vec::from_iter((0..cores).flat_map(|core| [format!("core-{core}"), format!("snapshots-{core}")]));
        names.sort();
        assert_eq!(self.volume.list(Path::new("/node")).unwrap(), names);
        self.check_drives(cores);
        for core in 0..cores {
            let (mut found, log) = (Model::default(), dirs_of_core(Path::new("/node"), core).log);
            logdrive_wal::replay(&mut self.volume.open(&log).unwrap(), &mut found).unwrap();
            let promised = found.0.remove(&PROMISE).unwrap().state;
            assert!(base == 0 || (base >= self.end && promised == promise(5_000)), "{base} {promised:?}");
            let ended = found.0.remove(&ENDED_IDS).unwrap().state[1];
            assert!(base == 0 || ended == (1 << self.first_cores) - 1, "{ended:b}");
            let own = self.model.0.iter().filter(|(id, _)| home(**id as u32 as u64, cores) == core);
            assert_eq!(found, Model(own.map(|(id, stream)| (*id, stream.clone())).collect()), "core {core}");
        }
        let mut rows = BTreeMap::from_iter(ROOTS.into_iter().flat_map(|(group, _)| records(group, cores)));
        rows.insert(CATALOG_KEY.to_vec(), Vec::new());
        assert_eq!(self.store.records(&[]).unwrap(), Vec::from_iter(rows));
    }

    #[track_caller]
    fn refusal(&self, settings: &NodeSettings) -> CoresError {
        match self.start_with(settings) {
            Err(StartError::Cores { error, .. }) => *error,
            other => panic!("{other:?}"),
        }
    }
}

/// The next start may want the old number, the new or a third, and may crash too.
#[test]
#[ignore = "long"]
fn crash_at_any_step_loses_nothing() {
    for (from, to) in [(1, 2), (3, 2)] {
        let mut random = Random::new(from.into());
        let steps = (0..).step_by(stride()).take_while(|&steps| {
            let mut crashed = false;
            for loses_power in [false, true] {
                let node = Node::new(from, steps);
                crashed = node.crashes(to, steps, loses_power);
                let mut pick = || [from, to, 4][random.next_u64() as usize % 3];
                let (second, last) = (pick(), pick());
                node.crashes(second, random.next_u64() % 100, true);
                node.check(last);
            }
            crashed
        });
        assert!(steps.last() > Some(100));
    }
}

/// The next starts may want other drives again, or none, and another number of cores.
#[test]
#[ignore = "long"]
fn crash_at_any_step_of_a_move_loses_nothing() {
    for (from, to, cores) in [(&[0][..], &[1, 2][..], 3), (&[1], &[1, 2, 0], 3), (&[1, 2], &[2, 3], 2)] {
        let mut random = Random::new(cores.into());
        let steps = (0..).step_by(stride()).take_while(|&steps| {
            let mut crashed = false;
            for loses_power in [false, true] {
                let node = Node::new(3, steps);
                node.want(from);
                node.start_with(&settings(3)).unwrap();
                node.want(to);
                crashed = node.crashes(cores, steps, loses_power);
                let mut pick = || {
                    node.want([from, to, &[3], &[]][random.next_u64() as usize % 4]);
                    ([3, cores][random.next_u64() as usize % 2], random.next_u64() % 100)
                };
                let (second, steps) = pick();
                node.crashes(second, steps, true);
                node.check(pick().0);
            }
            crashed
        });
        assert!(steps.last() > Some(60));
    }
}

#[test]
fn move_without_room_is_refused_and_leaves_nothing() {
    let node = Node::new(2, 1);
    node.volume.set_capacity(64 << 10);
    node.want(&[1, 2]);
    let refusal = node.start_with(&settings(2)).unwrap_err();
    assert!(
        matches!(refusal, StartError::Move { error, .. } if matches!(*error, CoresError::DriveFull { .. }))
    );
    node.want(&[0]);
    node.check(2);
}

#[test]
fn groups_follow_any_series_of_changes() {
    for seed in 0..sweep(40) {
        let node = Node::new(2, seed);
        [5, 1, 3, 2].into_iter().for_each(|cores| node.check(cores));
    }
}

#[test]
fn refused_change_leaves_the_old_cores() {
    let node = Node::new(2, 1);
    node.volume.set_capacity(256 << 10);
    assert!(matches!(node.refusal(&settings(4)), CoresError::NoSpace { .. }));
    node.volume.set_capacity(1 << 30);
    node.check(2);

    // The disk fills up although the estimate has fitted.
    node.volume.set_capacity_of_new(64 << 10);
    assert!(matches!(node.refusal(&settings(4)), CoresError::Write { .. } | CoresError::Log { .. }));
    node.volume.set_capacity_of_new(1 << 30);
    node.check(2);

    let mut small = settings(4);
    small.core.wal.budget_bytes = 4 * small.core.wal.segment_bytes;
    assert!(node.start_with(&small).is_err());
    node.check(2);
    node.check(4);

    let mut wal = node.wal(0);
    let nameless = wal.stream(StreamId(DYNAMIC | 200));
    wal.compact(nameless, 1).unwrap();
    wal.close(1).unwrap();
    assert!(matches!(node.refusal(&settings(2)), CoresError::UnknownOrigin { group: GroupId(200) }));
}

#[test]
fn mark_of_a_move_that_outlives_its_forgotten_group_is_left_out() {
    let node = Node::new(2, 1);
    let put = |core, id, state: &[u8]| {
        let mut wal = node.wal(core);
        let stream = wal.stream(StreamId(id));
        wal.put_state(stream, state).unwrap();
        wal.close(1).unwrap();
    };
    put(1, DYNAMIC | 4096, &[&[5, 0, 0, 0, 1, 0][..], &state(4096, 4096, 1)].concat());
    assert!(matches!(node.refusal(&settings(3)), CoresError::UnknownOrigin { group: GroupId(4096) }));
    put(0, ENDED_IDS + (1 << 32), &[&[1, 1][..], &[0; 511]].concat());
    node.start_with(&settings(3)).unwrap();
}

#[test]
fn damage_is_refused_until_it_is_repaired() {
    let mut node = Node::new(1, 1);
    let (mut wal, id) = (node.wal(0), StreamId(1 << 32 | 1));
    let slot = wal.stream(id);
    let first = wal.entries(slot).map_or(wal.compacted(slot), |(_, last)| last) + 1;
    let entries = [first, first + 1]
        .map(|index| (EntryHeader { index, tag: 1, note: 1 }, [0xA0 + (index - first) as u8; 2_000]));
    for (header, payload) in &entries {
        wal.append(slot, *header, payload).unwrap();
        node.model.entry(id, *header, payload);
        flush(&mut wal);
    }
    wal.close(1).unwrap();
    let device = node.volume.device(Path::new("/node/core-0"));
    for (name, _) in device.list() {
        if let Some(at) =
            device.read_file(&name).unwrap().windows(2_000).position(|bytes| bytes == entries[0].1)
        {
            assert!(device.damage(&name, at as u64 / 4096 * 4096, FaultKind::Lost));
        }
    }
    assert!(matches!(node.refusal(&settings(2)), CoresError::Damaged { .. }));
    let mut wal = node.wal(0);
    let slot = wal.stream(id);
    wal.repair(slot, entries[0].0, &entries[0].1).unwrap();
    wal.close(1).unwrap();
    node.check(2);
}

#[test]
fn store_from_before_a_change_is_brought_up_to_date() {
    let node = Node::new(1, 1);
    let old = node.store.records(&[]).unwrap();
    node.check(3);
    let new = node.store.records(&[]).unwrap().into_iter().map(|(key, _)| (key, None));
    let rows = Vec::from_iter(new.chain(old.into_iter().map(|(key, value)| (key, Some(value)))));
    node.store.commit(&mut [], &rows).unwrap();
    node.check(3);
}

#[test]
fn compacted_entries_are_not_dropped_without_their_state() {
    let node = Node::new(1, 1);
    let rows = Vec::from_iter(node.store.records(&[]).unwrap().into_iter().map(|(key, _)| (key, None)));
    node.store.commit(&mut [], &rows).unwrap();
    assert!(matches!(node.refusal(&settings(2)), CoresError::MissingState { .. }));
}
