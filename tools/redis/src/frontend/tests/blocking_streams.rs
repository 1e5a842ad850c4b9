//! The BLOCK option of XREAD and XREADGROUP.

use super::blocking::{apply, blocked, client, settle};
use super::*;

/// The IDs in a reply.
fn ids(reply: String) -> String {
    Vec::from_iter(reply.lines().filter(|line| line.ends_with("-1") && !line.starts_with('*'))).join(" ")
}

#[test]
fn readers_get_what_follows_their_ids_without_log_entries() {
    let (mut fixture, _) = fixture();
    apply(&mut fixture, "XADD {t}a 1-1 f v");
    let readers = ["{t}none {t}a $ $", "{t}a 1-1", "{t}a {t}a 9 2-1", "{t}none $"]
        .map(|streams| client(&mut fixture, &format!("XREAD BLOCK 0 STREAMS {streams}")));
    for (writes, expected) in [
        ("XADD {t}a 2-1 f v;XDEL {t}a 2-1;SET {t}none text", ["", "", "", ""]),
        ("XADD {t}a 3-1 f v;XADD {t}a 4-1 f v", ["3-1 4-1", "3-1 4-1", "3-1 4-1", ""]),
        ("DEL {t}none;XADD {t}none 1-1 f v", ["", "", "", "1-1"]),
    ] {
        apply(&mut fixture, writes);
        assert_eq!(settle(&mut fixture).1, 0);
        assert_eq!(readers.map(|key| ids(fixture.received(key))), expected, "{writes}");
    }
    assert_eq!(blocked(&fixture), 0);
}

#[test]
fn consumers_of_a_group_take_turns_and_each_group_gets_every_entry() {
    let (mut fixture, _) = fixture();
    apply(&mut fixture, "XGROUP CREATE s g $ MKSTREAM;XGROUP CREATE s other $");
    let consumers = ["g a COUNT 1", "g b COUNT 2", "g c NOACK", "g d", "other a"]
        .map(|who| client(&mut fixture, &format!("XREADGROUP GROUP {who} BLOCK 0 STREAMS s >")));
    apply(&mut fixture, "XACK s g 1-1");
    assert_eq!(settle(&mut fixture), (0, 0));
    apply(&mut fixture, "XADD s 1-1 f v;XADD s 2-1 f v;XADD s 3-1 f v;XADD s 4-1 f v");
    assert_eq!(settle(&mut fixture).1, 4);
    let got = consumers.map(|key| ids(fixture.received(key)));
    assert_eq!(got, ["1-1", "2-1 3-1", "4-1", "", "1-1 2-1 3-1 4-1"]);
    client(&mut fixture, "XGROUP SETID s g 3-1");
    assert_eq!(ids(fixture.received(consumers[3])), "4-1");
    client(&mut fixture, "XREADGROUP GROUP g e BLOCK 0 STREAMS s >");
    client(&mut fixture, "EVAL \"redis.call('xadd', KEYS[1], '*', 'f', 'v')\" 1 s");
    assert_eq!(blocked(&fixture), 0);
}

#[test]
fn consumers_learn_that_their_stream_or_group_is_gone() {
    let (mut fixture, _) = fixture();
    for (removal, error) in [
        ("DEL s", "-UNBLOCKED the stream key no longer exists"),
        ("SET s text", "-UNBLOCKED the stream key no longer exists"),
        ("FLUSHALL", "-UNBLOCKED the stream key no longer exists"),
        ("XGROUP DESTROY s g", "-NOGROUP the consumer group this client was blocked on no longer exists"),
    ] {
        apply(&mut fixture, "DEL s;XGROUP CREATE s g $ MKSTREAM");
        let consumers = [(); 3].map(|()| client(&mut fixture, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >"));
        client(&mut fixture, removal);
        consumers.iter().for_each(|key| assert_eq!(fixture.received(*key).trim_end(), error, "{removal}"));
    }
}
