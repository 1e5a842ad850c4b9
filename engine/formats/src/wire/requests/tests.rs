use logdrive_shard::{GroupId, LogIndex, Moment, NodeId};
use proptest::prelude::*;

use super::codec::KIND_REQUESTS;
use super::*;
use crate::api::{Action, ApplyFailure, Error, SessionCall};
use crate::wire::handshake::{HANDSHAKE_HEADER_LEN, HandshakeError, seal_message, start_message};

fn encoded(message: &Message, data: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(data, &mut bytes);
    bytes
}

fn request() -> Message {
    let call = SessionCall { session: 5, sequence: 7, answered_below: 6 };
    Message::Request { id: 1, expires: Moment(2), group: GroupId(3), action: Action::Command { call } }
}

#[test]
fn a_request_has_the_documented_layout() {
    let [id, expires, group, session, sequence, answered] = [1, 2, 3, 5, 7, 6].map(u64::to_le_bytes);
    let body = [&[1, 0][..], &id, &expires, &group, &[4, 0], &session, &sequence, &answered, b"x"].concat();
    let bytes = encoded(&request(), b"x");
    assert_eq!(bytes[HANDSHAKE_HEADER_LEN..], body);
    assert_eq!(Message::decode(&bytes), Ok((request(), &b"x"[..])));
}

#[test]
fn a_service_message_has_the_documented_layout() {
    let bytes = encoded(&Message::Service { topic: 7 }, b"x");
    assert_eq!(bytes[HANDSHAKE_HEADER_LEN..], [5, 0, 7, 0, 0, 0, b'x']);
    assert_eq!(Message::decode(&bytes), Ok((Message::Service { topic: 7 }, &b"x"[..])));
}

#[test]
fn a_partial_message_is_awaited_and_a_damaged_one_is_refused() {
    let bytes = encoded(&request(), b"payload");
    for at in 0..bytes.len() {
        assert_eq!(Message::complete_len(&bytes[..at]), Ok(None));
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x20;
        if let Ok(Some(len)) = Message::complete_len(&damaged) {
            assert!(Message::decode(&damaged[..len]).is_err(), "byte {at}");
        }
    }
    let mut huge = bytes;
    huge[15] = 0xff;
    assert!(matches!(Message::complete_len(&huge), Err(HandshakeError::TooLong { .. })));
}

#[test]
fn error_without_code_still_reports_whether_appended() {
    let failed = Error::ReplicaFailed { node: NodeId::NONE };
    let message = "in its store: the disk is full".to_owned();
    let full = Error::ApplyFailed(Box::leak(Box::new(ApplyFailure {
        group: GroupId(1),
        index: LogIndex(1),
        message,
    })));
    for (sent, error) in
        [(Error::Timeout, Error::Indeterminate), (Error::GroupCorrupt, failed), (full, Error::STORE_FULL)]
    {
        let bytes = encoded(&Message::Failure { id: 1, error: sent }, &[]);
        assert_eq!(Message::decode(&bytes).unwrap().0, Message::Failure { id: 1, error });
    }
}

proptest! {
    #[test]
    fn decoded_body_reencodes_identically(
        (kind, skipped, code) in prop_oneof![(Just(1u8), Just(24), 0..13u8), (Just(3), Just(8), 0..52u8)],
        rest in prop::collection::vec(prop_oneof![Just(0u16), 1..5u16, any::<u16>()], 0..24),
    ) {
        let mut bytes = Vec::new();
        start_message(&mut bytes, KIND_REQUESTS);
        bytes.extend([vec![kind, 0], vec![9; skipped], vec![code, 0]].concat());
        bytes.extend(rest.into_iter().flat_map(u16::to_le_bytes));
        seal_message(&mut bytes, 0);
        if let Ok((message, data)) = Message::decode(&bytes) {
            prop_assert_eq!(&encoded(&message, data), &bytes);
        }
    }
}
