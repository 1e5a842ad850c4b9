use logdrive_shard::GroupId;
use logdrive_wal::{Fault, FaultKind, OpKind, SimDevice, SimDisk, SimOptions};

use crate::ids::CoreId;
use crate::node::Remember;
use crate::wire::{BootName, BootNames, Hello, Remembered, Versions};

use super::*;

pub(super) const START: Start<'static> = Start {
    cluster: 0xC1,
    node: NodeId(2),
    cores: 2,
    groups: 5,
    bootstrap: true,
    founders: &[NodeId(1), NodeId(2), NodeId(3)],
    incarnation: 77,
    boot_name: BootName(1000),
    occupied: false,
};
/// A restart: a new boot name, and a new incarnation that an existing directory ignores.
pub(in crate::node) const AGAIN: Start<'static> =
    Start { bootstrap: false, incarnation: 78, boot_name: BootName(2000), ..START };

pub(super) fn empty() -> SimDisk {
    SimDisk::new(SimOptions::default())
}

/// A directory that was bootstrapped and started once.
pub(in crate::node) fn bootstrapped() -> SimDevice {
    let node = NodeDirectory::open(empty(), &START).unwrap();
    node.into_disk().device()
}

pub(super) fn refused(device: &SimDevice, start: &Start<'_>) -> NodeError {
    match NodeDirectory::open(device.open().unwrap(), start) {
        Ok(node) => panic!("{:?} was accepted", node.identity()),
        Err(error) => error,
    }
}

fn hello(boot: u64) -> Hello {
    Hello {
        versions: Versions::OURS,
        cluster: START.cluster,
        node: NodeId(1),
        core: CoreId(0),
        cores: 2,
        incarnation: 5,
        boot,
        names: BootNames::default().begin(BootName(boot * 3)),
        durable_end: 4096,
        to_node: START.node,
        to_core: CoreId(0),
        remembered: Remembered::default(),
    }
}

#[test]
fn each_start_increments_boot_and_keeps_other_state() {
    let device = bootstrapped();
    let mut names = BootNames::default().begin(BootName(1000));
    for boot in 2..5 {
        let boot_name = BootName(2000 + boot);
        let start = Start { boot_name, ..AGAIN };
        let node = NodeDirectory::open(device.open().unwrap(), &start).unwrap();
        names = names.begin(boot_name);
        let expected = Identity { cluster: 0xC1, node: NodeId(2), incarnation: 77, boot, names };
        assert_eq!(node.identity(), expected);
        assert_eq!(node.placement(), &Placement::round_robin(5, 2));
        assert_eq!(node.placement().core_of(GroupId(2)), Some(CoreId(1)));
        drop(node);
        device.power_loss();
    }
}

#[test]
fn bootstrap_on_an_existing_directory_changes_nothing() {
    let device = bootstrapped();
    let node = NodeDirectory::open(device.open().unwrap(), &Start { bootstrap: true, ..AGAIN }).unwrap();
    assert_eq!((node.identity().incarnation, node.identity().boot), (77, 2));
}

#[test]
fn an_empty_directory_without_bootstrap_is_refused() {
    let device = empty().device();
    let error = refused(&device, &AGAIN);
    assert!(matches!(error, NodeError::NotBootstrapped { .. }), "{error}");
    assert_eq!(device.list(), []);
}

#[test]
fn unrelated_directory_is_refused() {
    let mut disk = empty();
    let name = "photo.jpg".to_owned();
    disk.submit(
        logdrive_wal::Token(1),
        logdrive_wal::Op::Open { name, mode: logdrive_wal::OpenMode::CreateNew },
    );
    disk.run();
    let device = disk.device();
    drop(disk);
    match refused(&device, &START) {
        NodeError::NotANode { found, .. } => assert_eq!(found, "photo.jpg"),
        error => panic!("{error}"),
    }
    assert_eq!(device.list().len(), 1);
}

#[test]
fn logs_without_an_identity_are_refused() {
    let device = empty().device();
    let error = refused(&device, &Start { occupied: true, ..START });
    assert!(matches!(error, NodeError::NotANode { .. }), "{error}");
}

#[test]
fn the_directory_of_a_foreign_cluster_or_another_node_is_refused() {
    let device = bootstrapped();
    match refused(&device, &Start { cluster: 0xC2, ..AGAIN }) {
        NodeError::ForeignCluster { found: 0xC1, expected: 0xC2, .. } => {}
        error => panic!("{error}"),
    }
    match refused(&device, &Start { node: NodeId(3), bootstrap: true, ..AGAIN }) {
        NodeError::OtherNode { found: NodeId(2), expected: NodeId(3), .. } => {}
        error => panic!("{error}"),
    }
    let node = NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap();
    assert_eq!(node.identity().boot, 2, "a refused start does not count as a boot");
}

#[test]
fn changed_core_or_group_count_is_refused_with_advice() {
    let device = bootstrapped();
    let error = refused(&device, &Start { cores: 3, ..AGAIN });
    assert!(matches!(error, NodeError::CoresChanged { found: 2, expected: 3, .. }), "{error}");
    assert!(error.to_string().contains("Set cores = 2"), "{error}");
    let error = refused(&device, &Start { groups: 6, ..AGAIN });
    assert!(matches!(error, NodeError::GroupsChanged { found: 5, expected: 6, .. }), "{error}");
}

#[test]
fn a_flipped_bit_in_any_file_is_refused() {
    for name in ["identity", "placement", "peers"] {
        let body = if name == "peers" { 4 } else { 20 };
        for offset in (0..10).chain(12..16 + body) {
            let device = bootstrapped();
            assert!(device.flip(name, offset, 0x10));
            match refused(&device, &AGAIN) {
                NodeError::Damaged { file, .. } => assert_eq!(file, name),
                error => panic!("{name} at {offset}: {error}"),
            }
        }
    }
}

#[test]
fn newer_file_version_is_refused_as_unsupported() {
    const LATER: Format = Format { version: 4, ..IDENTITY };
    let device = bootstrapped();
    Files::new(device.open().unwrap()).write(&LATER, b"something else").unwrap();
    match refused(&device, &AGAIN) {
        NodeError::Version { file: "identity", found: 4, supported: 3, .. } => {}
        error => panic!("{error}"),
    }
}

/// Version 1 files have no boot names.
#[test]
fn v1_directory_opens_and_gets_named_boot() {
    const IDENTITY_1: Format = Format { version: 1, ..IDENTITY };
    const PEERS_1: Format = Format { version: 1, ..PEERS };
    let device = bootstrapped();
    let mut files = Files::new(device.open().unwrap());
    let mut identity = Vec::new();
    identity.put_u64(START.cluster);
    identity.put_u32(START.node.0);
    identity.put_u64(77);
    identity.put_u64(6);
    files.write(&IDENTITY_1, &identity).unwrap();
    let mut peers = Vec::new();
    peers.put_u32(1);
    peers.put_u32(1);
    peers.put_u64(5);
    peers.put_u64(9);
    peers.put_u16(1);
    peers.put_u64(9);
    peers.put_u64(4096);
    files.write(&PEERS_1, &peers).unwrap();
    drop(files);
    let node = NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap();
    let names = BootNames::default().begin(BootName(2000));
    assert_eq!((node.identity().boot, node.identity().names), (7, names));
    let known = node.peers().remembered(NodeId(1), CoreId(0));
    let expected =
        Remembered { incarnation: 5, boot: 9, name: BootName::NONE, durable_end_boot: 9, durable_end: 4096 };
    assert_eq!(known, expected);
    drop(node);
    device.power_loss();
    let next = Start { boot_name: BootName(3000), ..AGAIN };
    let node = NodeDirectory::open(device.open().unwrap(), &next).unwrap();
    assert_eq!(node.identity().names, names.begin(BootName(3000)));
    assert_eq!(node.peers().remembered(NodeId(1), CoreId(0)), expected);
}

#[test]
fn saved_peers_survive_power_loss() {
    let device = bootstrapped();
    let mut node = NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap();
    let mut peers = node.peers().clone();
    assert_eq!(peers.remember(&hello(9)), Remember::Now);
    node.save_peers(&peers).unwrap();
    drop(node);
    device.power_loss();
    let node = NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap();
    assert_eq!(node.peers(), &peers);
    assert_eq!(node.peers().remembered(NodeId(1), CoreId(0)).boot, 9);
}

/// Runs `work` on `device` and kills the process at its n-th disk operation. With `power`, the power fails
/// too.
pub(super) fn dies_at(device: &SimDevice, n: u64, power: bool, work: impl FnOnce(SimDisk)) -> bool {
    let disk = device.open().unwrap();
    device.halt_after(n);
    work(disk);
    let died = device.halted();
    device.revive();
    if power {
        device.power_loss();
    }
    died
}

#[test]
fn bootstrap_is_crash_atomic() {
    for power in [false, true] {
        let mut n = 0;
        loop {
            let device = empty().device();
            let died = dies_at(&device, n, power, |disk| drop(NodeDirectory::open(disk, &START)));
            let node =
                NodeDirectory::open(device.open().unwrap(), &Start { bootstrap: true, ..AGAIN }).unwrap();
            assert!([77, 78].contains(&node.identity().incarnation), "after {n} operations");
            assert_eq!(node.placement(), &Placement::round_robin(5, 2));
            if !died {
                break;
            }
            n += 1;
        }
        assert!(n > 20, "the bootstrap took only {n} operations");
    }
}

#[test]
fn boot_numbers_are_never_reused() {
    for power in [false, true] {
        let mut n = 0;
        loop {
            let device = bootstrapped();
            let mut reported = (1, BootName(1000));
            let died = dies_at(&device, n, power, |disk| {
                if let Ok(node) = NodeDirectory::open(disk, &AGAIN) {
                    reported = (node.identity().boot, node.identity().names.newest());
                }
            });
            let next = Start { boot_name: BootName(3000), ..AGAIN };
            let node = NodeDirectory::open(device.open().unwrap(), &next).unwrap();
            let Identity { boot, names, .. } = node.identity();
            assert!(boot > reported.0, "after {n} operations");
            assert_eq!(names.before(boot - reported.0), Some(reported.1), "after {n} operations");
            if !died {
                break;
            }
            n += 1;
        }
    }
}

#[test]
fn saving_peers_is_crash_atomic() {
    for power in [false, true] {
        let mut n = 0;
        loop {
            let device = bootstrapped();
            let mut peers = PeersMemory::default();
            assert_eq!(peers.remember(&hello(9)), Remember::Now);
            let mut saved = false;
            let died = dies_at(&device, n, power, |disk| {
                let Ok(mut node) = NodeDirectory::open(disk, &AGAIN) else { return };
                saved = node.save_peers(&peers).is_ok();
            });
            let node = NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap();
            assert!(node.peers() == &peers || (!saved && node.peers() == &PeersMemory::default()));
            if !died {
                assert!(saved);
                break;
            }
            n += 1;
        }
    }
}

#[test]
fn full_disk_and_write_errors_are_reported() {
    for fault in [FaultKind::Errno(libc::ENOSPC), FaultKind::Short(0)] {
        let device = bootstrapped();
        device.inject(Fault::next(OpKind::Write, fault));
        match refused(&device, &AGAIN) {
            NodeError::Disk { error, .. } => assert!(error.is_out_of_space(), "{error}"),
            error => panic!("{error}"),
        }
        let node = NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap();
        assert_eq!(node.identity().boot, 2);
    }
    let device = bootstrapped();
    device.inject(Fault::next(OpKind::Sync, FaultKind::Errno(libc::EIO)));
    assert!(refused(&device, &AGAIN).to_string().contains("Check the disk"));
}

/// Does all the writes of a start, and the later saves, while other files fill the rest of the disk.
fn start_on_a_full_disk(device: &SimDevice, boot: u64) {
    let bytes: u64 = device.list().iter().map(|(_, bytes)| bytes).sum();
    device.set_capacity(bytes);
    let start = Start { boot_name: BootName(2000 + boot), ..AGAIN };
    let mut node = NodeDirectory::open(device.open().unwrap(), &start).unwrap();
    assert_eq!(node.identity().boot, boot);
    node.begin_logs(&[boot * 4096, boot * 8192]).unwrap();
    let mut peers = node.peers().clone();
    assert_eq!(peers.remember(&hello(boot)), Remember::Now);
    node.save_peers(&peers).unwrap();
    let mut saved_nodes = node.saved_nodes().clone();
    let (peer, client) = (format!("a:{boot}"), "a:1".to_owned());
    assert!(saved_nodes.add(crate::ids::PeerAddress { node: NodeId(4), peer, client }));
    node.save_nodes(&saved_nodes).unwrap();
    drop(node);
    device.power_loss();
    let found = NodeDirectory::open(device.open().unwrap(), &start).unwrap();
    assert_eq!((found.peers(), &found.saved_nodes().roster.added), (&peers, &saved_nodes.roster.added));
}

#[test]
fn node_restarts_repeatedly_on_full_disk() {
    let device = bootstrapped();
    NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap().begin_logs(&[0, 0]).unwrap();
    (1..=40).for_each(|round| start_on_a_full_disk(&device, 1 + 2 * round));
}

/// Older builds keep no spares and remove any that they find.
#[test]
fn directory_without_spares_reports_one_time_need_for_space() {
    let device = bootstrapped();
    for spare in ["identity.new", "nodes.new", "peers.new", "ends.new"] {
        device.remove(spare);
    }
    let bytes: u64 = device.list().iter().map(|(_, bytes)| bytes).sum();
    device.set_capacity(bytes);
    let error = refused(&device, &AGAIN).to_string();
    assert!(error.contains("free 1 MiB and restart"), "{error}");
    device.set_capacity(bytes + (1 << 20));
    NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap().begin_logs(&[0, 0]).unwrap();
    start_on_a_full_disk(&device, 3);
}

#[test]
fn founders_are_fixed_at_first_start_and_added_nodes_persist() {
    let device = bootstrapped();
    let others = Start { founders: &[NodeId(2), NodeId(9)], ..AGAIN };
    let mut node = NodeDirectory::open(device.open().unwrap(), &others).unwrap();
    assert_eq!(node.saved_nodes().roster.founders, START.founders);
    let mut saved_nodes = node.saved_nodes().clone();
    let new = crate::ids::PeerAddress { node: NodeId(4), peer: "a:1".to_owned(), client: "a:2".to_owned() };
    assert!(saved_nodes.add(new));
    node.save_nodes(&saved_nodes).unwrap();
    drop(node);
    device.power_loss();
    let node = NodeDirectory::open(device.open().unwrap(), &others).unwrap();
    assert_eq!(*node.saved_nodes(), saved_nodes);
}

#[test]
fn old_directory_takes_founders_from_configuration() {
    let device = bootstrapped();
    device.remove("nodes");
    let node = NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap();
    assert_eq!(node.saved_nodes().roster.founders, START.founders);
    drop(node);
    let others = Start { founders: &[NodeId(2), NodeId(9)], ..AGAIN };
    let node = NodeDirectory::open(device.open().unwrap(), &others).unwrap();
    assert_eq!(node.saved_nodes().roster.founders, START.founders);
}

#[test]
fn copy_is_adopted_once_and_awaits_its_recovery_across_restarts() {
    let reopen = |node: NodeDirectory<SimDisk>| {
        let device = node.into_disk().device();
        NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap()
    };
    let mut node = NodeDirectory::open(bootstrapped().open().unwrap(), &AGAIN).unwrap();
    assert!(!node.adopt_copy(None).unwrap() && node.adopt_copy(Some("monday")).unwrap());
    let mut node = reopen(node);
    assert!(node.adopt_copy(None).unwrap());
    node.end_copy().unwrap();
    let mut node = reopen(node);
    assert!(!node.adopt_copy(Some("monday")).unwrap() && node.adopt_copy(Some("tuesday")).unwrap());
}

#[test]
fn node_that_joined_the_copies_ignores_their_name() {
    let mut node = NodeDirectory::open(empty(), &START).unwrap();
    let mut peers = PeersMemory::default();
    let _ = peers.remember(&Hello { incarnation: copy::incarnation("monday", NodeId(1)), ..hello(1) });
    node.save_peers(&peers).unwrap();
    assert!(!node.adopt_copy(Some("monday")).unwrap());
    assert_eq!((node.identity().incarnation, node.peers()), (START.incarnation, &peers));
}
