//! Publish and subscribe on one core.

use super::*;
use crate::fake::{CHILD, ME};
use crate::pubsub::{Kind, Publication};

/// The words of some replies, without the lengths of strings.
fn words(replies: &str) -> String {
    let is_length = |line: &&str| line.starts_with('$') && *line != "$-1";
    replies.split_terminator("\r\n").filter(|line| !is_length(line)).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn check(fixture: &mut Fixture, key: u32, cases: &[(&str, &str)]) {
    for (line, expected) in cases {
        assert_eq!(words(&fixture.ask(key, line)), *expected, "{line}");
    }
}

fn subscriber(fixture: &mut Fixture, line: &str) -> u32 {
    let key = fixture.connect();
    assert!(fixture.ask(key, line).ends_with(":1\r\n"));
    key
}

fn from_peer(fixture: &Fixture, channel: &str, message: &[u8]) {
    let publication = Publication::new(false, channel.as_bytes(), message);
    fixture.frontend.context.shared.hub.on_peer_message(publication.encoded());
}

#[test]
fn resp2_subscriber_gets_messages_and_may_run_few_commands() {
    let (mut fixture, publisher) = fixture();
    let key = fixture.connect();
    let only = "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
    check(
        &mut fixture,
        key,
        &[
            ("UNSUBSCRIBE", "*3 unsubscribe $-1 :0"),
            ("SUBSCRIBE a b a", "*3 subscribe a :1 *3 subscribe b :2 *3 subscribe a :2"),
            ("PSUBSCRIBE [ac]*", "*3 psubscribe [ac]* :3"),
            ("SSUBSCRIBE a", "*3 ssubscribe a :1"),
            ("PING\r\nPING x", "*2 pong  *2 pong x"),
            ("GET k", &format!("-ERR Can't execute 'get': {only}")),
            ("CLIENT ID", &format!("-ERR Can't execute 'client|id': {only}")),
            ("SSUBSCRIBE a b", "-CROSSSLOT Keys in request don't hash to the same slot"),
            (
                &format!("PSUBSCRIBE {}", "x".repeat(1_025)),
                "-ERR the pattern is over the limit of 1024 bytes",
            ),
        ],
    );
    check(
        &mut fixture,
        publisher,
        &[
            ("PUBLISH a 1\r\nPUBLISH c 2\r\nPUBLISH d 3\r\nSPUBLISH a 4\r\nSPUBLISH c 5", ":2 :1 :0 :1 :0"),
            ("PUBSUB CHANNELS\r\nPUBSUB CHANNELS b*\r\nPUBSUB SHARDCHANNELS", "*2 a b *1 b *1 a"),
            ("PUBSUB NUMSUB b c\r\nPUBSUB SHARDNUMSUB b a\r\nPUBSUB NUMPAT", "*4 b :1 c :0 *4 b :0 a :1 :1"),
        ],
    );
    let list = fixture.ask(publisher, "CLIENT LIST TYPE pubsub");
    assert!(list.contains("flags=P db=0 sub=2 psub=1 ssub=1") && !list.contains("flags=N"), "{list}");
    let messages = "*3 message a 1 *4 pmessage [ac]* a 1 *4 pmessage [ac]* c 2 *3 smessage a 4";
    assert_eq!(words(&fixture.received(key)), messages);
    let nodes: Vec<u32> = fixture.take_sent().iter().map(|(node, _)| node.0).collect();
    assert_eq!(nodes, [2, 3, 2, 3, 2, 3], "only plain messages go to other nodes");
    assert_eq!(fixture.built_bytes, 0, "the engine was asked nothing");
    check(
        &mut fixture,
        key,
        &[
            ("UNSUBSCRIBE x\r\nUNSUBSCRIBE", "*3 unsubscribe x :3 *3 unsubscribe a :2 *3 unsubscribe b :1"),
            ("PUNSUBSCRIBE\r\nPING", "*3 punsubscribe [ac]* :0 *2 pong "),
            ("SUNSUBSCRIBE\r\nPING", "*3 sunsubscribe a :0 +PONG"),
        ],
    );
    assert_eq!(fixture.frontend.context.shared.hub.table().bytes(), 0);
}

#[test]
fn each_subscriber_counts_once_over_the_addresses_in_the_slot_map() {
    let (mut fixture, replica) = fixture();
    fixture.frontend.read_from_replica(replica);
    subscriber(&mut fixture, "SUBSCRIBE a");
    check(&mut fixture, replica, &[("PUBSUB NUMSUB a", "*2 a :0")]);
    (1..=GROUPS).for_each(|group| fixture.lead(GroupId(group), NodeId(2)));
    check(&mut fixture, replica, &[("PUBSUB NUMSUB a", "*2 a :1")]);
}

#[test]
fn resp3_subscriber_gets_pushes_until_reset() {
    let (mut fixture, key) = fixture();
    fixture.ask(key, "HELLO 3 SETNAME me");
    check(
        &mut fixture,
        key,
        &[
            ("PUBLISH a early\r\nSUBSCRIBE a\r\nGET k\r\nPING", ":0 >3 subscribe a :1 _ +PONG"),
            ("PUBLISH a 1\r\nUNSUBSCRIBE\r\nPUBLISH a 2", ":1 >3 message a 1 >3 unsubscribe a :0 :0"),
            ("SUBSCRIBE a\r\nMULTI\r\nSET k v", ">3 subscribe a :1 +OK +QUEUED"),
            ("RESET\r\nCLIENT GETNAME\r\nPUBLISH a 3\r\nEXEC", "+RESET $-1 :0 -ERR EXEC without MULTI"),
        ],
    );
}

#[test]
fn subscriber_gets_only_what_arrives_while_it_is_subscribed() {
    let (mut fixture, late) = fixture();
    let early = subscriber(&mut fixture, "PSUBSCRIBE *");
    check(&mut fixture, late, &[("PUBLISH \"\" 0", ":0")]);
    fixture.send(early, "PUNSUBSCRIBE\r\nSUBSCRIBE a\r\n");
    assert!(
        fixture.frontend.output(early).ends_with(b":1\r\n"),
        "with no message ahead, a change is immediate"
    );
    fixture.received(early);
    from_peer(&fixture, "a", b"1");
    fixture.send(late, "SUBSCRIBE a\r\n");
    fixture.send(early, "UNSUBSCRIBE a\r\n");
    from_peer(&fixture, "a", b"2");
    assert_eq!(words(&fixture.received(early)), "*3 message a 1 *3 unsubscribe a :0");
    assert_eq!(words(&fixture.received(late)), "*3 subscribe a :1 *3 message a 2");
    from_peer(&fixture, "a", b"3");
    fixture.frontend.close(late);
    let successor = fixture.connect();
    assert_eq!((successor, fixture.received(successor)), (late, String::new()));
    check(&mut fixture, successor, &[("PUBSUB NUMSUB a", "*2 a :0")]);
}

#[test]
fn publication_waits_for_earlier_writes_and_later_writes_do_not_wait_for_it() {
    let (mut fixture, publisher) = fixture();
    let key = subscriber(&mut fixture, "SUBSCRIBE a");
    fixture.send(publisher, "SET x 1\r\nPUBLISH a 1\r\nSET y 2\r\nPUBLISH a 2\r\n");
    fixture.answer(1);
    assert_eq!((fixture.received(key), fixture.take_sent().len()), (String::new(), 0));
    fixture.answer(0);
    assert_eq!(words(&fixture.received(key)), "*3 message a 1 *3 message a 2");
    assert_eq!(words(&fixture.received(publisher)), "+OK :1 +OK :1");
}

#[test]
fn shard_channel_follows_its_leader() {
    let (mut fixture, other) = fixture();
    let (key, stays) = (subscriber(&mut fixture, "SSUBSCRIBE a"), subscriber(&mut fixture, "SSUBSCRIBE b"));
    fixture.lead(group_of("a"), NodeId::NONE);
    fixture.send(other, "SPUBLISH a 1\r\nSSUBSCRIBE a\r\n");
    fixture.pass(100);
    assert_eq!(fixture.received(key) + &fixture.received(other), "", "there is nowhere to go yet");
    fixture.lead(group_of("a"), NodeId(2));
    fixture.pass(10);
    assert_eq!(words(&fixture.received(key)), "*3 sunsubscribe a :0");
    assert_eq!(fixture.received(other), "-MOVED 15495 127.0.0.1:7002\r\n".repeat(2));
    assert!(fixture.received(stays).is_empty() && !fixture.frontend.needs_ticks());

    fixture.lead(group_of("b"), NodeId::NONE);
    check(&mut fixture, other, &[("SSUBSCRIBE b", "")]);
    fixture.pass(10);
    fixture.deliver();
    fixture.pass(Limits::default().park_ms);
    assert_eq!(words(&fixture.received(stays)), "*3 sunsubscribe b :0");
    assert_eq!(words(&fixture.received(other)), "-CLUSTERDOWN Hash slot not served");

    fixture.lead(group_of("a"), ME);
    check(&mut fixture, key, &[("SSUBSCRIBE a", "*3 ssubscribe a :1")]);
    fixture.split(15_495);
    fixture.lead(CHILD, NodeId(3));
    fixture.pass(10);
    assert_eq!(fixture.received(key), "");
    fixture.reveal_split(15_495);
    fixture.pass(10);
    assert_eq!(words(&fixture.received(key)), "*3 sunsubscribe a :0");
}

#[test]
fn slow_subscriber_is_disconnected_at_its_limit_and_others_are_not() {
    let (mut fixture, _) = fixture();
    fixture.frontend.context.resources.subscriber_bytes_max = 100_000;
    let [slow, fast] = [(); 2].map(|()| subscriber(&mut fixture, "SUBSCRIBE a"));
    let taken = fixture.frontend.context.budget.taken();
    for sent in 1..=10 {
        from_peer(&fixture, "a", &[b'x'; 10_000]);
        assert!(fixture.received(fast).len() > 10_000);
        assert_eq!(fixture.frontend.is_finished(slow), sent == 10);
        assert!(sent == 10 || fixture.frontend.context.budget.taken() > taken + sent * 10_000);
    }
    assert_eq!(fixture.frontend.context.counters().slow_subscribers.get(), 1);
    assert!(!fixture.frontend.is_finished(fast));
}

#[test]
fn memory_budget_bounds_subscriptions_and_backlogs_but_spares_idle_subscribers() {
    let (mut fixture, idle) = fixture();
    fixture.limit_memory(1);
    let subscribe = |n| format!("SUBSCRIBE {n}{}", "x".repeat(4_000));
    let refused = (0..3_000).map(|n| fixture.ask(idle, &subscribe(n))).position(|it| it.starts_with("-OOM"));
    assert!(refused.is_some_and(|count| count > 1_000), "{refused:?}");
    fixture.ask(idle, &format!("UN{}", subscribe(0)));
    let slow = [(); 4].map(|()| subscriber(&mut fixture, "SUBSCRIBE a"));
    fixture.pass(60_000);
    for _ in 0..12 {
        from_peer(&fixture, "a", &vec![0; 1 << 20]);
        fixture.deliver();
        fixture.pass(1_000);
    }
    assert!(slow.iter().any(|key| fixture.frontend.is_finished(*key)) && !fixture.frontend.is_finished(idle));
}

#[test]
fn full_inbox_holds_up_local_publishers_and_drops_messages_of_other_nodes() {
    let (mut fixture, publisher) = fixture();
    subscriber(&mut fixture, "PSUBSCRIBE other");
    (0..40).for_each(|_| from_peer(&fixture, "a", &vec![0; 1 << 20]));
    assert_eq!(fixture.frontend.context.shared.hub.dropped(), 8);
    check(&mut fixture, publisher, &[("PUBLISH a 1", "")]);
    fixture.pass(2);
    assert_eq!(fixture.received(publisher), ":0\r\n");
}

#[test]
fn many_patterns_and_subscribers_take_slices_and_get_each_message_once() {
    let (mut fixture, publisher) = fixture();
    let channel = "c".repeat(300);
    let (key, patterns) = (fixture.connect(), (0..3_000).map(|n| format!(" {}*{n}*", ["[^x]", "x"][n % 2])));
    let matching: String = (0..10).map(|n| format!(" {}*", "c".repeat(n))).collect();
    for chunk in patterns.chain([matching]).collect::<Vec<_>>().chunks(1_500) {
        fixture.send(key, format!("PSUBSCRIBE{}\r\n", chunk.concat()));
        let at_once = fixture.frontend.output(key).len();
        assert!(fixture.received(key).len() > at_once || chunk.len() == 1);
    }
    let crowd: Vec<u32> =
        (0..2_000).map(|_| subscriber(&mut fixture, &format!("SUBSCRIBE {channel}"))).collect();
    fixture.send(publisher, format!("PUBLISH {channel} 1\r\nPUBLISH {channel} 2\r\n"));
    assert_eq!(fixture.frontend.output(publisher), b":2010\r\n", "the second waits for a slice");
    assert!(fixture.deliver() > 8);
    for subscriber in crowd {
        let expected = format!("*3 message {channel} 1 *3 message {channel} 2");
        assert_eq!(words(&fixture.received(subscriber)), expected);
    }
    assert_eq!(fixture.received(key).matches("pmessage").count(), 20);
    fixture.frontend.close(key);
    assert!(fixture.deliver() > 2);
    assert_eq!(fixture.frontend.context.shared.hub.table().count(Kind::Pattern), 0);
}

#[test]
fn old_cluster_refuses_to_publish() {
    let (mut fixture, key) = fixture();
    fixture.is_old();
    assert!(fixture.ask(key, "PUBLISH a 1").contains("requires a cluster upgrade"));
    assert!(fixture.take_sent().is_empty());
}
