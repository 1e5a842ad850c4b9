use logdrive_shard::NodeId;
use logdrive_wal::{SimDevice, SimDisk};

use super::*;
use crate::node::directory::tests::{AGAIN, bootstrapped};
use crate::node::{LEVEL_WITH_LIMITS, NodeDirectory};

fn cores(end: u64) -> Vec<CoreFiles> {
    let mut log = Extent::default();
    (log.end, log.segment, log.successor) = (end, 3, 4);
    vec![CoreFiles { log, has_snapshots: true }; 2]
}

fn start(device: &SimDevice, level: u16, end: u64) -> Result<NodeDirectory<SimDisk>, NodeError> {
    let mut node = NodeDirectory::open(device.open().unwrap(), &AGAIN)?;
    node.raise_level(level)?;
    node.record(cores(end), false).map(|()| node)
}

fn started(level: u16) -> SimDevice {
    start(&bootstrapped(), level, 4096).unwrap().into_disk().device()
}

fn inventory(device: &SimDevice, from_copies: Option<&str>) -> Result<Inventory, NodeError> {
    Inventory::of(&mut Files::new(device.open().unwrap()), from_copies)
}

#[track_caller]
fn assert_refused(device: &SimDevice, name: &str) {
    let error = inventory(device, None).unwrap_err();
    assert!(matches!(error, NodeError::Damaged { file, .. } if file == name), "{error}");
}

#[test]
fn one_copy_is_enough_and_none_is_damage_from_level_7() {
    for [first, second] in [["manifest-a", "manifest-b"], ["manifest-b", "manifest-a"]] {
        let device = started(LEVEL_WITH_MANIFEST);
        device.flip(first, 40, 1);
        assert_eq!(inventory(&device, None).unwrap().cores, cores(4096));
        device.remove(second);
        assert_refused(&device, "manifest-a");
        inventory(&device, Some("monday")).unwrap();
    }
}

#[test]
fn manifest_is_void_after_a_boot_of_an_older_build() {
    for (level, end) in [(LEVEL_WITH_LIMITS, 0), (LEVEL_WITH_MANIFEST, 4096)] {
        let device = started(level);
        let old = device.read_file("manifest-a").unwrap();
        start(&device, level, 8192).unwrap();
        COPIES.iter().for_each(|copy| assert!(device.overwrite(copy.name, 0, &old)));
        let log = inventory(&device, None).unwrap().cores[0].log;
        assert_eq!((log.end, log.successor), (end, 0));
    }
}

#[test]
fn older_or_missing_node_files_are_refused() {
    for name in ["identity", "nodes", "placement"] {
        let device = started(LEVEL_WITH_MANIFEST);
        let old = device.read_file(name).unwrap();
        let mut node = start(&device, LEVEL_WITH_MANIFEST, 4096).unwrap();
        let mut nodes = node.saved_nodes().clone();
        nodes.remove(NodeId(3));
        node.save_nodes(&nodes).unwrap();
        node.set_cores(3, &[0, 0]).unwrap();
        node.record(vec![CoreFiles::default(); 3], false).unwrap();
        drop(node);
        inventory(&device, None).unwrap();
        device.overwrite(name, 0, &old);
        assert_refused(&device, name);
    }
    for name in ["nodes", "peers", "placement", "copy"] {
        let mut node = start(&bootstrapped(), LEVEL_WITH_MANIFEST, 0).unwrap();
        node.adopt_copy(Some("monday")).unwrap();
        let device = node.into_disk().device();
        device.remove(name);
        assert_refused(&device, name);
    }
}

#[test]
fn power_loss_after_any_operation_leaves_a_directory_that_passes() {
    let original = started(LEVEL_WITH_LIMITS);
    for operations in 0.. {
        let device = original.copy(operations);
        device.remove("manifest-b");
        device.halt_after(operations);
        let ended = start(&device, LEVEL_WITH_MANIFEST, 8192).and_then(|mut node| {
            node.set_cores(3, &[0, 0])?;
            node.adopt_copy(Some("monday"))?;
            node.end_copy()
        });
        device.revive();
        device.power_loss();
        inventory(&device, None).unwrap_or_else(|error| panic!("after {operations} operations: {error}"));
        if ended.is_ok() {
            return;
        }
    }
}

#[test]
fn full_disk_delays_the_first_manifest_and_level_7_but_not_the_start() {
    let device = started(LEVEL_WITH_LIMITS);
    COPIES.iter().for_each(|copy| assert!(device.remove(copy.name)));
    device.set_capacity(device.list().iter().map(|(_, bytes)| bytes).sum());
    let mut node = start(&device, LEVEL_WITH_LIMITS, 8192).unwrap();
    node.raise_level(LEVEL_WITH_MANIFEST).unwrap_err();
    device.set_capacity(1 << 30);
    node.raise_level(LEVEL_WITH_MANIFEST).unwrap();
    drop(node);
    assert_eq!(inventory(&device, None).unwrap().cores, cores(8192));
}

#[test]
fn running_node_writes_its_files_again() {
    let device = bootstrapped();
    let mut node = start(&device, LEVEL_WITH_MANIFEST, 4096).unwrap();
    ["identity", "nodes", "manifest-a"].iter().for_each(|name| assert!(device.remove(name)));
    node.mend(false).unwrap();
    assert!(device.read_file("identity").is_some() && device.read_file("manifest-a").is_some());
    ["peers", "placement", "manifest-a", "manifest-b"]
        .iter()
        .for_each(|name| assert!(device.flip(name, 5, 1)));
    node.mend(true).unwrap();
    drop(node);
    assert_eq!(inventory(&device, None).unwrap().cores, cores(4096));
}
