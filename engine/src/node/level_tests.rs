//! What a data directory stores at each level, and which builds can read it.

use logdrive_wal::SimDevice;

use crate::ids::PeerAddress;
use crate::wire::gossip::GossipNode;

use super::super::files::seal;
use super::tests::{AGAIN, START, bootstrapped, dies_at, empty, refused};
use super::*;

/// The formats that the first release reads.
const RELEASED_IDENTITY: Format = Format { version: 2, ..IDENTITY };
const RELEASED_NODES: Format = Format { version: 1, ..NODES };

/// The two files of a node in a three-node cluster, as written by commit 251487c, without the zero padding.
const IDENTITY_OF_251487C: &str = "4c44491a2ae3c32302000000260000005fd6030000000000010000007b49e77ee75a66350100000000000000010014ebd6ef86a3bcb1";
const NODES_OF_251487C: &str = "4c444e1a77b1bca4010000001000000003000100000002000000030000000000";

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn level_1_encoding_matches_first_release() {
    let names = BootNames::default().begin(BootName(0xb1bc_a386_efd6_eb14));
    let identity =
        Identity { cluster: 251_487, node: NodeId(1), incarnation: 0x3566_5ae7_7ee7_497b, boot: 1, names };
    let written = seal(&RELEASED_IDENTITY, &encode_identity(&identity, LEVEL_MIN));
    assert_eq!(hex(&written), IDENTITY_OF_251487C);
    assert_eq!(decode_identity(&written[16..], 2), Some((identity, LEVEL_MIN)));
    let saved_nodes = SavedNodes::founded_by(&[NodeId(1), NodeId(2), NodeId(3)]);
    assert_eq!(hex(&seal(&RELEASED_NODES, &saved_nodes.encode(1))), NODES_OF_251487C);
}

/// A node that joined, and was started once.
fn joined() -> SimDevice {
    let node = NodeDirectory::open(empty(), &Start { founders: &[], ..START }).unwrap();
    assert_eq!(node.level(), LEVEL_MIN);
    node.into_disk().device()
}

fn released_reads(device: &SimDevice) -> Result<(), NodeError> {
    let mut files = Files::new(device.open().unwrap());
    files.read(&RELEASED_NODES)?;
    files.read(&RELEASED_IDENTITY).map(|_| ())
}

#[test]
fn single_node_starts_at_highest_level_and_cluster_at_lowest() {
    let alone = NodeDirectory::open(empty(), &Start { founders: &[START.node], ..START }).unwrap();
    assert_eq!(alone.level(), LEVEL_MAX);
    let node = NodeDirectory::open(bootstrapped().open().unwrap(), &AGAIN).unwrap();
    assert_eq!(node.level(), LEVEL_MIN);
    let node = NodeDirectory::open(joined().open().unwrap(), &AGAIN).unwrap();
    assert_eq!(node.level(), LEVEL_MIN);
}

#[test]
fn first_release_opens_directory_only_until_level_rises() {
    let device = joined();
    let mut node = NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap();
    let address = |node, host: &str| PeerAddress {
        node: NodeId(node),
        peer: format!("{host}:1"),
        client: String::new(),
    };
    let mut saved_nodes = node.saved_nodes().clone();
    assert!(saved_nodes.add(address(4, "a")) && saved_nodes.add(address(4, "b")));
    assert!(saved_nodes.learn(
        crate::node::LEVEL_MIN,
        &GossipNode { address: address(5, "c"), version: 0 },
        NodeId(1)
    ));
    node.save_nodes(&saved_nodes).unwrap();
    drop(node);
    released_reads(&device).unwrap();
    let mut node = NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap();
    assert_eq!(
        (&node.saved_nodes().roster.added, node.saved_nodes().version()),
        (&saved_nodes.roster.added, 1)
    );
    node.raise_level(LEVEL_MAX).unwrap();
    node.save_nodes(&saved_nodes).unwrap();
    drop(node);
    match released_reads(&device) {
        Err(NodeError::Version { supported: 1, found: 3, .. }) => {}
        other => panic!("{other:?}"),
    }
    match Files::new(device.open().unwrap()).read(&RELEASED_IDENTITY) {
        Err(NodeError::Version { file: "identity", found: 3, supported: 2, .. }) => {}
        other => panic!("{other:?}"),
    }
    let node = NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap();
    assert_eq!((node.level(), node.saved_nodes()), (LEVEL_MAX, &saved_nodes));
}

/// The `nodes` file at each level: founders 1 and 2, node 4 at its second address, a hint for node 5, and
/// node 3 removed.
const NODES_BY_LEVEL: [&str; 3] = [
    "0200010000000200000001000400000003006c3a310000",
    "0200010000000200000001000400000003006c3a310000020000000100050000000300643a310000",
    "0200010000000200000001000400000003006c3a310000020000000100050000000300643a310000010003000000",
];

#[test]
fn nodes_file_encoding_is_stable_at_each_level() {
    let address =
        |node, peer: &str| PeerAddress { node: NodeId(node), peer: peer.to_owned(), client: String::new() };
    let mut saved_nodes = SavedNodes::founded_by(&[NodeId(1), NodeId(2)]);
    assert!(
        saved_nodes.add(address(4, "k:1"))
            && saved_nodes.add(address(4, "l:1"))
            && saved_nodes.remove(NodeId(3))
    );
    assert!(saved_nodes.learn(
        crate::node::LEVEL_MIN,
        &GossipNode { address: address(5, "d:1"), version: 0 },
        NodeId(1)
    ));
    for (level, expected) in (LEVEL_MIN..).zip(NODES_BY_LEVEL) {
        let version = nodes_version(level);
        let body = saved_nodes.encode(version);
        assert_eq!(hex(&body), expected, "level {level}");
        let read = SavedNodes::decode(&body, version).unwrap();
        assert_eq!(
            (read.roster.founders.len(), &read.roster.added),
            (2, &saved_nodes.roster.added),
            "level {level}"
        );
        assert_eq!(read.removed().len(), usize::from(level >= LEVEL_WITH_REMOVALS), "level {level}");
    }
}

#[test]
fn reported_level_never_decreases() {
    for power in [false, true] {
        let mut n = 0;
        loop {
            let device = joined();
            let mut reported = LEVEL_MIN;
            let died = dies_at(&device, n, power, |disk| {
                let Ok(mut node) = NodeDirectory::open(disk, &AGAIN) else { return };
                if node.raise_level(LEVEL_MAX).is_ok() {
                    reported = node.level();
                }
            });
            let mut node = NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap();
            assert!(node.level() >= reported, "after {n} operations");
            node.raise_level(LEVEL_MIN).unwrap();
            assert!(node.level() >= reported);
            if !died {
                assert_eq!(reported, LEVEL_MAX);
                break;
            }
            n += 1;
        }
    }
}

#[test]
fn directory_at_unknown_level_is_refused() {
    let device = joined();
    let mut node = NodeDirectory::open(device.open().unwrap(), &AGAIN).unwrap();
    node.raise_level(LEVEL_MAX + 1).unwrap();
    drop(node);
    match refused(&device, &AGAIN) {
        NodeError::LaterLevel { found, supported: LEVEL_MAX, .. } => assert_eq!(found, LEVEL_MAX + 1),
        error => panic!("{error}"),
    }
}
