//! What the frontend decides about commands on streams.

use logdrive::node::LEVEL_WITH_LIMITS;

use super::*;

#[test]
fn full_node_lets_consumers_drain_a_stream() {
    let (mut fixture, key) = fixture();
    fixture.ask(key, "XGROUP CREATE s g 0 MKSTREAM");
    fixture.ask(key, "XADD s 1 f v");
    fixture.frontend.context.resources.memory_bytes_max = 1_000;
    fixture.frontend.context.memory_bytes = 1_001;
    for line in ["XADD s * f v", "XGROUP CREATE s h 0", "XGROUP CREATECONSUMER s g x"] {
        assert!(fixture.ask(key, line).starts_with("-OOM"), "{line}");
    }
    assert!(fixture.ask(key, "XREADGROUP GROUP g x STREAMS s >").contains("1-0"));
    for line in ["XACK s g 1", "XTRIM s MAXLEN 0", "XGROUP DESTROY s g"] {
        assert_eq!(fixture.ask(key, line), ":1\r\n", "{line}");
    }
}

#[test]
fn streams_need_their_feature_level() {
    let (mut fixture, key) = fixture();
    fixture.set_level(LEVEL_WITH_LIMITS - 1);
    for line in ["XADD s * f v", "XLEN s", "EVAL \"return redis.call('XADD', KEYS[1], '*', 'f', 'v')\" 1 s"] {
        assert!(fixture.ask(key, line).contains("cluster upgrade"), "{line}");
    }
    assert_eq!(fixture.ask(key, "EXISTS s"), ":0\r\n");
}

#[test]
fn internal_operations_are_no_commands() {
    let (mut fixture, key) = fixture();
    for line in ["XPEEK s", "XAT s clock xadd * f v"] {
        assert!(fixture.ask(key, line).starts_with("-ERR unknown command"), "{line}");
    }
}

#[test]
fn keys_of_a_read_follow_the_word_streams() {
    let (mut fixture, key) = fixture();
    assert!(fixture.ask(key, "XREAD STREAMS a b 0 0").starts_with("-CROSSSLOT"));
    fixture.lead(group_of("a"), NodeId(2));
    for line in ["XREAD COUNT 1 STREAMS a 0", "XREADGROUP GROUP streams b STREAMS a >", "XINFO GROUPS a"] {
        assert!(fixture.ask(key, line).starts_with(&format!("-MOVED {} ", slot_of(b"a"))), "{line}");
    }
}
