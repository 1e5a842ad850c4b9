use logdrive_shard::NodeId;
use logdrive_wal::{SimDisk, SimPlatter};

use super::*;
use crate::node::directory::tests::{AGAIN, bootstrapped};
use crate::node::{LEVEL_WITH_LIMITS, NodeDirectory};

fn cores(end: u64) -> Vec<CoreFiles> {
    let mut log = Extent::default();
    (log.end, log.segment, log.successor) = (end, 3, 4);
    vec![CoreFiles { log, has_snapshots: true }; 2]
}

fn start(platter: &SimPlatter, level: u16, end: u64) -> Result<NodeDirectory<SimDisk>, NodeError> {
    let mut node = NodeDirectory::open(platter.open().unwrap(), &AGAIN)?;
    node.raise_level(level)?;
    node.record(cores(end), false).map(|()| node)
}

fn started(level: u16) -> SimPlatter {
    start(&bootstrapped(), level, 4096).unwrap().into_disk().platter()
}

fn inventory(platter: &SimPlatter, from_copies: Option<&str>) -> Result<Inventory, NodeError> {
    Inventory::of(&mut Files::new(platter.open().unwrap()), from_copies)
}

#[track_caller]
fn assert_refused(platter: &SimPlatter, name: &str) {
    let error = inventory(platter, None).unwrap_err();
    assert!(matches!(error, NodeError::Damaged { file, .. } if file == name), "{error}");
}

#[test]
fn one_copy_is_enough_and_none_is_damage_from_level_7() {
    for [first, second] in [["manifest-a", "manifest-b"], ["manifest-b", "manifest-a"]] {
        let platter = started(LEVEL_WITH_MANIFEST);
        platter.flip(first, 40, 1);
        assert_eq!(inventory(&platter, None).unwrap().cores, cores(4096));
        platter.remove(second);
        assert_refused(&platter, "manifest-a");
        inventory(&platter, Some("monday")).unwrap();
    }
}

#[test]
fn manifest_is_void_after_a_boot_of_an_older_build() {
    for (level, end) in [(LEVEL_WITH_LIMITS, 0), (LEVEL_WITH_MANIFEST, 4096)] {
        let platter = started(level);
        let old = platter.read_file("manifest-a").unwrap();
        start(&platter, level, 8192).unwrap();
        COPIES.iter().for_each(|copy| assert!(platter.overwrite(copy.name, 0, &old)));
        let log = inventory(&platter, None).unwrap().cores[0].log;
        assert_eq!((log.end, log.successor), (end, 0));
    }
}

#[test]
fn older_or_missing_node_files_are_refused() {
    for name in ["identity", "nodes", "placement"] {
        let platter = started(LEVEL_WITH_MANIFEST);
        let old = platter.read_file(name).unwrap();
        let mut node = start(&platter, LEVEL_WITH_MANIFEST, 4096).unwrap();
        let mut nodes = node.saved_nodes().clone();
        nodes.remove(NodeId(3));
        node.save_nodes(&nodes).unwrap();
        node.set_cores(3, &[0, 0]).unwrap();
        node.record(vec![CoreFiles::default(); 3], false).unwrap();
        drop(node);
        inventory(&platter, None).unwrap();
        platter.overwrite(name, 0, &old);
        assert_refused(&platter, name);
    }
    for name in ["nodes", "peers", "placement", "copy"] {
        let mut node = start(&bootstrapped(), LEVEL_WITH_MANIFEST, 0).unwrap();
        node.adopt_copy(Some("monday")).unwrap();
        let platter = node.into_disk().platter();
        platter.remove(name);
        assert_refused(&platter, name);
    }
}

#[test]
fn power_loss_after_any_operation_leaves_a_directory_that_passes() {
    let original = started(LEVEL_WITH_LIMITS);
    for operations in 0.. {
        let platter = original.copy(operations);
        platter.remove("manifest-b");
        platter.halt_after(operations);
        let ended = start(&platter, LEVEL_WITH_MANIFEST, 8192).and_then(|mut node| {
            node.set_cores(3, &[0, 0])?;
            node.adopt_copy(Some("monday"))?;
            node.end_copy()
        });
        platter.revive();
        platter.power_loss();
        inventory(&platter, None).unwrap_or_else(|error| panic!("after {operations} operations: {error}"));
        if ended.is_ok() {
            return;
        }
    }
}

#[test]
fn full_disk_delays_the_first_manifest_and_level_7_but_not_the_start() {
    let platter = started(LEVEL_WITH_LIMITS);
    COPIES.iter().for_each(|copy| assert!(platter.remove(copy.name)));
    platter.set_capacity(platter.list().iter().map(|(_, bytes)| bytes).sum());
    let mut node = start(&platter, LEVEL_WITH_LIMITS, 8192).unwrap();
    node.raise_level(LEVEL_WITH_MANIFEST).unwrap_err();
    platter.set_capacity(1 << 30);
    node.raise_level(LEVEL_WITH_MANIFEST).unwrap();
    drop(node);
    assert_eq!(inventory(&platter, None).unwrap().cores, cores(8192));
}

#[test]
fn running_node_writes_its_files_again() {
    let platter = bootstrapped();
    let mut node = start(&platter, LEVEL_WITH_MANIFEST, 4096).unwrap();
    ["identity", "nodes", "manifest-a"].iter().for_each(|name| assert!(platter.remove(name)));
    node.mend(false).unwrap();
    assert!(platter.read_file("identity").is_some() && platter.read_file("manifest-a").is_some());
    ["peers", "placement", "manifest-a", "manifest-b"]
        .iter()
        .for_each(|name| assert!(platter.flip(name, 5, 1)));
    node.mend(true).unwrap();
    drop(node);
    assert_eq!(inventory(&platter, None).unwrap().cores, cores(4096));
}
