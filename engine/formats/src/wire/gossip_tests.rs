use proptest::collection::vec;
use proptest::prelude::*;

use crate::ids::CoreId;
use crate::wire::{BootName, BootNames, HELLO_BYTES_MAX, Handshake, Hello, Remembered, Versions};

use super::*;

fn a_hello() -> Hello {
    Hello {
        versions: Versions::OURS,
        cluster: 1,
        node: NodeId(2),
        core: CoreId(0),
        cores: 1,
        incarnation: 5,
        boot: 3,
        names: (1..40).fold(BootNames::default(), |names, boot| names.begin(BootName(boot))),
        durable_end: 0,
        to_node: NodeId(1),
        to_core: CoreId(0),
        remembered: Remembered::default(),
    }
}

fn introduced(introduction: &Introduction) -> Vec<u8> {
    let mut bytes = Vec::new();
    Handshake::Hello(a_hello()).encode(&mut bytes);
    introduction.append_to(&mut bytes);
    bytes
}

fn node() -> impl Strategy<Value = GossipNode> {
    (any::<u32>(), any::<u32>(), "[a-z.]{0,40}:1", "[a-z.]{0,40}").prop_map(
        |(node, version, peer, client)| GossipNode {
            address: PeerAddress { node: NodeId(node), peer, client },
            version,
        },
    )
}

proptest! {
    #[test]
    fn introduction_round_trips_and_old_peers_skip_it(
        level in any::<u16>(), is_announcement in any::<bool>(), is_new in any::<bool>(), list_version in any::<u64>(),
        wants_echo_delay in any::<bool>(),
        lineage in prop_oneof![Just(Lineage::Joined), Just(Lineage::Founded), any::<u64>().prop_map(Lineage::Restored)],
        peer in "[a-z.]{0,250}:17001", client in "[a-z.]{0,250}:7001",
    ) {
        let cores_changes = vec![crate::wire::CoresChange { boot: 3, cores: 2, ends: 9 }; usize::from(level % 5)];
        let claim = crate::wire::history::Claim { recoveries: vec![7; usize::from(level % 3)], invited: 9, is_left_out: is_new, is_blank: is_announcement };
        let history = Some(claim).filter(|_| level % 2 == 0);
        let name = crate::wire::program::Name::declared("shop");
        let build = Some(Build { name, version: level.into(), ..Build::default() }).filter(|_| level % 7 > 0);
        let introduction = Introduction { build, history, cores_changes, level, is_announcement, forwards_requests: is_announcement && is_new, is_new, wants_echo_delay, list_version, peer, client, lineage };
        let bytes = introduced(&introduction);
        prop_assert!(bytes.len() <= HELLO_BYTES_MAX);
        prop_assert_eq!(Handshake::decode(&bytes), Ok(Handshake::Hello(a_hello())));
        prop_assert_eq!(Introduction::after_hello(&bytes), Some(introduction));
    }

    #[test]
    fn gossip_is_decoded_from_within_byte_stream(
        level in 1..9_u16, nodes in vec(node(), 0..20), removed in vec(any::<u32>(), 0..20),
    ) {
        let removed = if level >= 3 { removed.into_iter().map(NodeId).collect() } else { Vec::new() };
        let bulletin = (level >= LEVEL_WITH_BULLETINS).then(|| b"news"[..].into());
        let agreement = (level >= crate::levels::PROGRAMS && nodes.len() > 9).then(Agreement::default);
        let gossip = Gossip { level, nodes, removed, bulletin, agreement };
        let mut bytes = Vec::new();
        gossip.encode(&mut bytes);
        let len = bytes.len();
        bytes.extend_from_slice(b"a frame");
        prop_assert_eq!(Gossip::len(&bytes), Some(Ok(len)));
        prop_assert_eq!(Gossip::decode(&bytes[..len]), Ok(gossip));
        prop_assert_eq!(Gossip::len(&bytes[..HANDSHAKE_HEADER_LEN - 1]), None);
    }

    #[test]
    fn damaged_gossip_is_rejected_and_tampered_gossip_never_panics(
        nodes in vec(node(), 1..4), at in any::<prop::sample::Index>(), flip in 1..=255_u8,
    ) {
        let mut bytes = Vec::new();
        Gossip { level: 1, nodes, ..Gossip::default() }.encode(&mut bytes);
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
        let crc_or_later = at >= 4;
        prop_assert!(!crc_or_later || Gossip::decode(&bytes).is_err());
        if at >= HANDSHAKE_HEADER_LEN {
            seal_message(&mut bytes, 0);
            let _ = Gossip::decode(&bytes);
        }
    }
}

#[test]
fn introduction_is_optional_in_hello() {
    let mut bytes = Vec::new();
    Handshake::Hello(a_hello()).encode(&mut bytes);
    assert_eq!(Introduction::after_hello(&bytes), None);
}

#[test]
fn an_address_too_long_for_a_hello_is_left_out() {
    let long = Introduction {
        level: 2,
        peer: "x".repeat(900) + ":1",
        client: "h:2".to_owned(),
        ..Introduction::default()
    };
    let bytes = introduced(&long);
    assert!(bytes.len() <= HELLO_BYTES_MAX);
    let read = Introduction::after_hello(&bytes).unwrap();
    assert_eq!((read.level, read.peer.as_str(), read.client.as_str()), (2, "", ""));
}

#[test]
fn a_list_longer_than_the_limit_is_refused_and_never_sent() {
    let address = PeerAddress { node: NodeId(7), peer: "h:1".to_owned(), client: "h:2".to_owned() };
    let nodes = vec![GossipNode { address, version: 1 }; GOSSIP_NODES_MAX + 5];
    let mut bytes = Vec::new();
    Gossip { level: 1, nodes, ..Gossip::default() }.encode(&mut bytes);
    assert_eq!(Gossip::decode(&bytes).unwrap().nodes.len(), GOSSIP_NODES_MAX);
    bytes[HANDSHAKE_HEADER_LEN + 2..][..2].copy_from_slice(&u16::MAX.to_le_bytes());
    seal_message(&mut bytes, 0);
    assert!(Gossip::decode(&bytes).is_err());
    bytes[12..16].copy_from_slice(&u32::MAX.to_le_bytes());
    assert!(matches!(Gossip::len(&bytes), Some(Err(HandshakeError::TooLong { .. }))));
}

/// The `Hello` that node 1 sends to node 2 in its first boot, as encoded by commit 251487c.
const HELLO_OF_251487C: &str = "4c44531a61e21a1d0100000066000000020002005fd60300000000000100000000000100a3abdacbd4e81bef\
    010000000000000000000000000000000200000000000000000000000000000000000000000000000000000000000000000000000000000000000000\
    000000000100903b48e1e33fd9a5";

#[test]
fn encoding_is_compatible_with_first_release() {
    let bytes: Vec<u8> = (0..HELLO_OF_251487C.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&HELLO_OF_251487C[at..at + 2], 16).unwrap())
        .collect();
    let Ok(Handshake::Hello(hello)) = Handshake::decode(&bytes) else { panic!("not a Hello") };
    let expected = Hello {
        versions: Versions { min: 2, max: 2 },
        cluster: 251_487,
        node: NodeId(1),
        incarnation: 0xef1b_e8d4_cbda_aba3,
        boot: 1,
        names: BootNames::default().begin(BootName(0xa5d9_3fe3_e148_3b90)),
        to_node: NodeId(2),
        ..a_hello()
    };
    assert_eq!(hello, expected);
    assert_eq!(Introduction::after_hello(&bytes), None);
    let mut ours = Vec::new();
    Handshake::Hello(hello).encode(&mut ours);
    Introduction { level: 1, ..Introduction::default() }.append_to(&mut ours);
    assert!(ours[HANDSHAKE_HEADER_LEN..].starts_with(&bytes[HANDSHAKE_HEADER_LEN..]));
}
