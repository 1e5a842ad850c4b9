use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::{AnyQuery, AnyQueryView, Command, CommandView, Query, QueryView};

fn string() -> impl Strategy<Value = Vec<u8>> {
    vec(any::<u8>(), 0..20)
}

fn encoded(command: AnyCommand<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    command.encode(&mut out);
    out
}

fn asked(query: AnyQuery<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    query.encode(&mut out);
    out
}

proptest! {
    #[test]
    fn set_and_increment_round_trip(
        key in string(), value in string(), condition in 0..3, get in any::<bool>(), by in any::<i64>(),
    ) {
        let condition = [Condition::Always, Condition::IfAbsent, Condition::IfPresent][condition as usize];
        let bytes = encoded(AnyCommand::Basic(Command::Set { key: &key, value: &value, condition, get }));
        let set = AnyCommandView::Basic(CommandView::Set { key: &key, value: &value, condition, get });
        prop_assert_eq!(AnyCommandView::decode(&bytes), Ok(set));
        let bytes = encoded(AnyCommand::Basic(Command::Increment { key: &key, by }));
        prop_assert_eq!(AnyCommandView::decode(&bytes), Ok(AnyCommandView::Basic(CommandView::Increment { key: &key, by })));
        let bytes = asked(AnyQuery::Basic(Query::Get { key: &key }));
        prop_assert_eq!(AnyQueryView::decode(&bytes), Ok(AnyQueryView::Basic(QueryView::Get { key: &key })));
    }

    #[test]
    fn lists_round_trip(strings in vec(string(), 0..6)) {
        let keys: Vec<&[u8]> = strings.iter().map(|s| &s[..]).collect();
        let bytes = encoded(AnyCommand::Basic(Command::Delete { keys: &keys }));
        match AnyCommandView::decode(&bytes) {
            Ok(AnyCommandView::Basic(CommandView::Delete { keys: read })) => prop_assert_eq!(&read.collect::<Vec<_>>(), &keys),
            other => prop_assert!(false, "{other:?}"),
        }
        let pairs: Vec<(&[u8], &[u8])> = keys.iter().map(|key| (*key, &b"v"[..])).collect();
        let bytes = encoded(AnyCommand::Basic(Command::SetMany { pairs: &pairs }));
        match AnyCommandView::decode(&bytes) {
            Ok(AnyCommandView::Basic(CommandView::SetMany { pairs: read })) => prop_assert_eq!(&read.collect::<Vec<_>>(), &pairs),
            other => prop_assert!(false, "{other:?}"),
        }
        for query in [AnyQuery::Basic(Query::GetMany { keys: &keys }), AnyQuery::Basic(Query::Exists { keys: &keys })] {
            match AnyQueryView::decode(&asked(query)) {
                Ok(AnyQueryView::Basic(QueryView::GetMany { keys: read }) | AnyQueryView::Basic(QueryView::Exists { keys: read })) => {
                    prop_assert_eq!(&read.collect::<Vec<_>>(), &keys);
                }
                other => prop_assert!(false, "{other:?}"),
            }
        }
    }

    #[test]
    fn command_decode_never_panics(mut bytes in vec(any::<u8>(), 0..60), operation in 0..40_u8, version in 1..=2_u8) {
        let _ = (AnyCommandView::decode(&bytes), AnyQueryView::decode(&bytes));
        if bytes.len() > 2 {
            bytes[..3].copy_from_slice(&[version, operation, 0]);
        }
        let _ = (AnyCommandView::decode(&bytes), AnyQueryView::decode(&bytes));
    }

    #[test]
    fn truncated_or_padded_commands_are_rejected(key in string(), value in string(), cut in 0..10_usize) {
        let (condition, get) = (Condition::Always, false);
        let mut bytes = encoded(AnyCommand::Basic(Command::Set { key: &key, value: &value, condition, get }));
        bytes.push(0);
        prop_assert_eq!(AnyCommandView::decode(&bytes), Err(Malformed));
        bytes.truncate(bytes.len() - 2 - cut);
        prop_assert_eq!(AnyCommandView::decode(&bytes), Err(Malformed));
    }
}

#[test]
fn the_count_query_has_no_strings() {
    assert_eq!(
        AnyQueryView::decode(&asked(AnyQuery::Basic(Query::Count))),
        Ok(AnyQueryView::Basic(QueryView::Count))
    );
    assert_eq!(
        AnyQueryView::decode(&asked(AnyQuery::Basic(Query::Digest))),
        Ok(AnyQueryView::Basic(QueryView::Digest))
    );
    assert_eq!(AnyQueryView::decode(&[1, 35, 0, 0]), Err(Malformed));
}

#[test]
fn timed_commands_round_trip_and_old_decoder_accepts_only_basic_ones() {
    let (key, value, expiry) = (&b"k"[..], &b"value"[..], Expiry::After(-7));
    let (condition, pairs) = (Condition::IfAbsent, &[(key, value)][..]);
    let if_later = ExpireIf { later: true, ends: true, ..ExpireIf::default() };
    let commands = [
        AnyCommand::Basic(Command::Set { key, value, condition, get: true }),
        AnyCommand::Basic(Command::Delete { keys: &[key] }),
        AnyCommand::Basic(Command::Increment { key, by: -1 }),
        AnyCommand::Basic(Command::SetMany { pairs }),
        AnyCommand::SetFor { key, value, condition, get: false, expiry },
        AnyCommand::Expire { key, expiry: Expiry::At(i64::MAX), condition: if_later },
        AnyCommand::GetExpire { key, expiry: Expiry::Never },
        AnyCommand::GetDelete { key },
        AnyCommand::Append { key, value },
        AnyCommand::SetRange { key, offset: u64::MAX, value },
        AnyCommand::SetManyIfAbsent { pairs },
        AnyCommand::IncrementDecimal { key, by: value },
        AnyCommand::Clear,
    ];
    for (n, command) in commands.into_iter().enumerate() {
        let mut bytes = Vec::new();
        command.encode_timed(&mut bytes);
        let at = time_at(&bytes).expect("there is room");
        bytes[at..at + 8].copy_from_slice(&99_u64.to_le_bytes());
        let (time, read) = AnyCommandView::decode_timed(&bytes).unwrap();
        // Both print the same fields, except for lists, which the view leaves encoded.
        let name = |text: String| text.split([' ', '(']).next().map(str::to_owned);
        assert_eq!((time, name(format!("{read:?}"))), (99, name(format!("{command:?}"))));
        // Its flags and strings, without the time.
        let untimed = [&[UNTIMED], &bytes[1..TIME_AT], &bytes[TIMED_STRINGS_AT..]].concat();
        assert_eq!(AnyCommandView::decode(&untimed).is_ok(), n < 4, "{command:?}");
        assert_eq!(AnyCommandView::decode(&bytes[..bytes.len() - 1]), Err(Malformed), "{command:?}");
    }
    let expire = AnyCommand::Expire { key, expiry, condition: if_later };
    assert_eq!(
        AnyCommandView::decode(&encoded(expire)),
        Ok(AnyCommandView::Expire { key, expiry, condition: if_later })
    );
    assert_eq!(AnyCommandView::decode(TIME_ENTRY), Ok(AnyCommandView::Time));
}

#[test]
fn short_command_on_a_long_value_is_costly() {
    assert!(is_costly(&encoded(AnyCommand::GetDelete { key: b"k" })));
    assert!(!is_costly(&encoded(Command::Delete { keys: &[b"k"] }.into())));
}
