//! What comparing replies with Redis cannot show: time, limits, drafts and snapshots.

use logdrive_api::{ApplyEntry, Replies, StateMachine};
use logdrive_shard::{GroupId, LogIndex};

use crate::slots::Split;
use crate::{AnyCommand, AnyQuery, Failure, KvMachine, Operation, Reply, Token, Tokens, with_reply_limit};

/// A machine with one group.
struct One {
    machine: KvMachine,
    index: u64,
    time: u64,
}

fn parse(line: &str) -> (Operation, Vec<&[u8]>) {
    let mut words = line.split(' ');
    let name = words.next().unwrap();
    let operation = Operation::ALL.iter().find(|known| known.name() == name).unwrap();
    (*operation, words.map(str::as_bytes).collect())
}

fn command(line: &str) -> Vec<u8> {
    let ((operation, arguments), mut payload) = (parse(line), Vec::new());
    AnyCommand::Call { operation, arguments: &arguments }.encode_timed(&mut payload);
    payload
}

fn query(line: &str) -> Vec<u8> {
    let ((operation, arguments), mut request) = (parse(line), Vec::new());
    AnyQuery::Call { operation, arguments: &arguments }.encode(&mut request);
    request
}

fn transaction(steps: &[Vec<u8>]) -> Vec<u8> {
    let (steps, mut payload): (Vec<_>, _) = (steps.iter().map(Vec::as_slice).collect(), Vec::new());
    AnyCommand::Transaction { watched: &[], steps: &steps }.encode_timed(&mut payload);
    crate::limit_entry(&mut payload, 8);
    payload
}

/// A reply without its structure, and with long texts cut short.
fn show(operation: Operation, reply: &[u8]) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(100)]).into_owned();
    let leaf = |token| match token {
        Token::Text(bytes) | Token::Error(bytes) => Some(text(bytes)),
        Token::Integer(number) => Some(number.to_string()),
        Token::Nil | Token::NilArray => Some("nil".to_owned()),
        _ => None,
    };
    match Reply::decode(reply).unwrap() {
        Reply::Value(value) if operation.has_nested_reply() => {
            Tokens::new(value).filter_map(leaf).collect::<Vec<_>>().join(" ")
        }
        Reply::Value(value) => text(value),
        Reply::Values(values) => values.map(|it| it.map_or("nil".into(), text)).collect::<Vec<_>>().join(" "),
        Reply::Integer(number) => number.to_string(),
        Reply::Failed(failure) => format!("{failure:?}"),
        other => format!("{other:?}"),
    }
}

impl One {
    fn new() -> One {
        let mut machine = KvMachine::new();
        machine.open(&[GroupId(1)]);
        One { machine, index: 0, time: 1_000 }
    }

    /// A stream `s` with the ids 1-0 onwards, and a group `g` before them.
    fn with_entries(count: usize, value: &str) -> One {
        let mut one = One::new();
        one.tell("xgroup create s g 0 mkstream");
        (1..=count).for_each(|id| drop(one.apply(command(&format!("xadd s {id} f {value}")))));
        one
    }

    fn apply(&mut self, mut payload: Vec<u8>) -> Vec<u8> {
        let at = self.machine.time_at(&payload).unwrap();
        payload[at..at + 8].copy_from_slice(&self.time.to_le_bytes());
        self.index += 1;
        let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(self.index), payload: &payload };
        let mut replies = Replies::default();
        self.machine.apply(&[entry], &mut replies);
        replies.get(0).to_vec()
    }

    fn tell(&mut self, line: &str) -> String {
        let (operation, mut reply) = (parse(line).0, Vec::new());
        match operation.is_write() {
            true => reply = self.apply(command(line)),
            false => drop(self.machine.query_at(self.time, 0, &query(line), &mut reply)),
        }
        show(operation, &reply)
    }

    /// How many entries a reply has.
    fn count(&mut self, line: &str) -> usize {
        self.tell(line).matches(" f ").count()
    }

    fn snapshot(&mut self) -> Vec<u8> {
        let (mut view, mut bytes) = (self.machine.freeze(0), Vec::new());
        while !self.machine.write_view(&mut view, 1 << 20, &mut bytes) {}
        self.machine.release(view);
        bytes
    }
}

#[test]
fn ids_and_idle_times_follow_the_group_clock() {
    let mut one = One::with_entries(0, "");
    assert_eq!([one.tell("xadd s * f a"), one.tell("xadd s * f b")], ["1000-0", "1000-1"]);
    one.time = 900;
    assert_eq!(one.tell("xadd s * f c"), "1000-2");
    assert_eq!(one.count("xreadgroup group g x count 2 streams s >"), 2);
    one.time = 1_500;
    assert_eq!(one.tell("xpending s g idle 500 - + 1"), "1000-0 x 500 1");
    assert_eq!(one.tell("xinfo consumers s g"), "name x pending 2 idle 500");
    assert_eq!(one.tell("xclaim s g y 501 1000-0"), "");
    assert_eq!(one.tell("xclaim s g y 500 1000-0 idle 7"), "1000-0 f a");
    assert_eq!(one.tell("xautoclaim s g z 8 - justid"), "0-0 1000-1");
    assert_eq!(one.tell("xpending s g - + 9"), "1000-0 y 7 2 1000-1 z 0 1");
    assert_eq!([one.tell("xpeek s g"), one.tell("xpeek s h")], ["1000-2 1000-2 1", "1000-2 1000-2 nil"]);
}

#[test]
fn corrected_clock_keeps_idle_times_running() {
    let mut one = One::with_entries(1, "v");
    one.time = 9_000_000;
    one.tell("xreadgroup group g x streams s >");
    one.time = 2_000;
    one.apply(one.machine.correction_entry().to_vec());
    one.time = 2_300;
    assert_eq!(one.tell("xpending s g - + 1"), "1-0 x 300 1");
    assert_eq!(one.tell("xadd s * f v"), "2300-0");
}

#[test]
fn merge_keeps_idle_times_of_a_corrected_group() {
    let (mut left, mut right) = (One::new(), One::new());
    let split = Split::new(0..16_384, 8_192).unwrap();
    let half = left.machine.split_in_memory(0, GroupId(2), &split.encode()).unwrap();
    right.machine.finish_load(0, half).unwrap();
    right.time = 9_000_000;
    for line in ["xgroup create a g 0 mkstream", "xadd a 1 f v", "xreadgroup group g x streams a >"] {
        right.tell(line);
    }
    right.time = 2_000;
    right.apply(right.machine.correction_entry().to_vec());
    left.machine.merge(0, GroupId(2), &right.snapshot()).unwrap();
    left.time = 2_300;
    assert_eq!([left.tell("xpending a g - + 1"), left.tell("xpending a g - + 1 x")], ["1-0 x 300 1"; 2]);
    assert_eq!(left.tell("xinfo consumers a g"), "name x pending 1 idle 300");
}

#[test]
fn pinned_commands_repeat_what_the_draft_decided() {
    let mut one = One::with_entries(2, "v");
    one.tell("xreadgroup group g x streams s >");
    one.tell("xclaim s g x 0 1-0 idle 100");
    let (mut draft, mut seen, mut steps) = (one.machine.draft(0, 1_010), Vec::new(), Vec::new());
    for line in ["xadd s * f v", "xautoclaim s g y 50 - justid", "xclaim s g z 50 2-0"] {
        let mut reply = Vec::new();
        draft.command(&[b"s"], &command(line), &mut reply);
        seen.push(show(parse(line).0, &reply));
        steps.push(draft.pinned(command(line)));
    }
    assert_eq!(seen, ["1010-0", "0-0 1-0", ""]);
    assert_eq!(steps.iter().map(|step| one.machine.may_grow(step)).collect::<Vec<_>>(), [true, false, false]);
    one.time = 5_000;
    one.apply(transaction(&steps));
    assert_eq!(one.tell("xrevrange s + - count 1"), "1010-0 f v");
    assert_eq!(one.tell("xpending s g"), "2 1-0 2-0 x 1 y 1");
}

#[test]
fn full_stream_can_be_drained_and_trimmed() {
    let value = "v".repeat(1 << 20);
    let mut one = One::with_entries(59, &value);
    assert_eq!(one.tell(&format!("xadd s 60 f {value}")), "StreamFull");
    assert_eq!(one.tell(&format!("xadd s maxlen 99 60 f {value}")), "StreamFull");
    assert_eq!(one.tell(&format!("xadd s maxlen ~ 59 60 f {value}")), "60-0");
    assert_eq!(one.count("xreadgroup group g x streams s >"), 1, "a delivery ends after a mebibyte");

    let reread = vec![command("xreadgroup group g x count 1 streams s 0"); 10_000];
    assert_eq!(Reply::decode(&one.apply(transaction(&reread))), Ok(Reply::Failed(Failure::EntryTooLarge)));

    // Long names fill the rest with pending entries.
    let (long, other) = ("x".repeat(1_024), "y".repeat(1_024));
    (61..3_000).for_each(|id| drop(one.tell(&format!("xadd s {id} f v"))));
    one.tell("xgroup setid s g 60");
    let read = format!("xreadgroup group g {long} streams s >");
    assert!((0..99).any(|_| one.tell(&read) == "KeyFull"));
    assert_eq!(one.tell(&format!("xclaim s g {other} 0 61 justid")), "61-0");
    assert_eq!(one.count(&format!("xreadgroup group g {long} count 3 streams s 0")), 3);
    assert_eq!(one.tell("xack s g 61 62 63 64"), "4");
    assert!(one.count(&read) > 0);
    assert_eq!(one.tell("xtrim s minid 10"), "8");
    assert_eq!(one.tell(&format!("xgroup createconsumer s g {long}x")), "NameTooLong");
}

#[test]
fn full_node_accepts_what_drains_a_stream() {
    let mut one = One::with_entries(500, "v");
    let draining = [
        "xreadgroup group g x streams s >",
        "xack s g 1",
        "xautoclaim s g y 0 -",
        "xdel s 7",
        "xtrim s maxlen 3",
        "xgroup delconsumer s g x",
        "xgroup destroy s g",
    ];
    let entry = transaction(&draining.map(command));
    assert!(!one.machine.may_grow(&entry));
    one.apply(entry);
    assert_eq!([one.tell("xlen s"), one.tell("xinfo groups s")], ["3", ""], "it needs no allowance");
    for line in ["xadd s * f v", "xgroup create s g 0", "xgroup createconsumer s g x"] {
        assert!(one.machine.may_grow(&command(line)), "{line}");
    }
}

#[test]
fn one_command_handles_a_bounded_number_of_entries() {
    let mut one = One::with_entries(10_050, "v");
    let steps = ["xgroup setid s g 0", "xreadgroup group g x streams s >"].map(command);
    let repeated: Vec<_> = steps.iter().cycle().take(2_000).cloned().collect();
    assert_eq!(Reply::decode(&one.apply(transaction(&repeated))), Ok(Reply::Failed(Failure::EntryTooLarge)));
    assert_eq!([0; 3].map(|_| one.count("xreadgroup group g x streams s >")), [10_000, 50, 0]);
    assert_eq!(one.tell("xautoclaim s g y 99 - count 99999"), "10001-0");
    assert_eq!(one.tell(&format!("xack s g{}", " 1".repeat(10_001))), "TooManyIds");
    assert_eq!(one.tell("xtrim s maxlen ~ 0"), "10000");

    let mut reply = Vec::new();
    let ((), size) = with_reply_limit(100, || one.machine.query(0, &query("xrange s - +"), &mut reply));
    assert_eq!(show(Operation::XRange, &reply), "ReplyTooLarge");
    let ((), size) = with_reply_limit(size.unwrap().bytes_min, || {
        one.machine.query(0, &query("xrange s - +"), &mut reply)
    });
    assert_eq!(size, None);
}

#[test]
fn approximate_trimming_removes_whole_batches() {
    let mut one = One::with_entries(1_000, "v");
    let lines = [
        "maxlen ~ 901",
        "maxlen 970",
        "maxlen ~ 750",
        "minid ~ 999 limit 350",
        "maxlen ~ 0 limit 99",
        "maxlen ~ 0",
    ];
    assert_eq!(lines.map(|line| one.tell(&format!("xtrim s {line}"))), ["0", "30", "170", "300", "0", "500"]);
}

#[test]
fn removing_a_consumer_or_a_group_spares_the_others() {
    let mut one = One::with_entries(1_200, "v");
    one.tell("xgroup create s h 0");
    one.tell("xreadgroup group h x streams s >");
    for (consumer, count) in [("x", 300), ("xx", 1), ("x", 2), ("", 7)].into_iter().cycle().take(12) {
        one.tell(&format!("xreadgroup group g {consumer} count {count} streams s >"));
    }
    assert_eq!(one.tell("xgroup delconsumer s g x"), "906");
    assert_eq!(one.tell("xpending s g"), "24 301-0 930-0  21 xx 3");
    assert_eq!(one.tell("xpending s g - + 9999").split(' ').count(), 24 * 4);
    assert_eq!(one.tell("xgroup destroy s g"), "1");
    assert_eq!(one.tell("xpending s h"), "1200 1-0 1200-0 x 1200");
    assert_eq!(one.count("xrevrange s + -"), 1_200);
    one.tell("xgroup destroy s h");
    one.tell("xtrim s maxlen 0");
    assert!(one.snapshot().len() < 200, "only the header is left");
    assert_eq!(one.machine.len(0), 1, "an empty stream exists");
}

#[test]
fn snapshot_restores_groups_and_pending_entries() {
    let mut one = One::with_entries(300, "v");
    for line in [
        "xreadgroup group g x count 200 streams s >",
        "xclaim s g y 0 7",
        "xdel s 9",
        "xgroup create e g $ mkstream",
    ] {
        one.tell(line);
    }
    let mut other = One::new();
    let mut loading = other.machine.begin_load(0);
    one.snapshot().chunks(97).for_each(|part| other.machine.load_part(&mut loading, part).unwrap());
    other.machine.finish_load(0, loading).unwrap();
    assert_eq!(other.machine.digest(0), one.machine.digest(0));
    for line in ["xinfo stream s full count 0", "xinfo stream e full", "xreadgroup group g y streams s s 0 >"]
    {
        assert_eq!(other.tell(line), one.tell(line));
    }
}

#[test]
fn scripts_may_read_the_end_of_a_large_stream() {
    let mut one = One::with_entries(50, &"v".repeat(1 << 20));
    (51..60).for_each(|id| drop(one.tell(&format!("xadd s {id} f v"))));
    one.tell("xgroup setid s g 58");
    let mut draft = one.machine.draft(0, 0);
    for line in
        ["xrange s 59 +", "xrevrange s + - count 1", "xread streams s 58", "xreadgroup group g x streams s >"]
    {
        let (operation, mut reply) = (parse(line).0, Vec::new());
        match operation.is_write() {
            true => draft.command(&[b"s"], &command(line), &mut reply),
            false => draft.query(&[b"s"], &query(line), &mut reply),
        }
        assert!(show(operation, &reply).ends_with("59-0 f v"), "{line}");
    }
    assert!(draft.work() < crate::effort::CORE_NANOS_MAX, "{}", draft.work());
}

#[test]
fn requests_follow_their_stream_after_a_split() {
    let split = Split::new(0..16_384, 8_192).unwrap();
    let (lower, _) = split.halves(None, GroupId(2));
    assert!(split.takes(b"a") && !split.takes(b"{b}"));
    for line in ["xreadgroup group {b} {b} streams a {b}", "xgroup {b} a {b}", "xat a {b} {b}"] {
        assert_eq!(lower.entry_moved(&command(line)), Some(GroupId(2)), "{line}");
    }
    for line in ["xread count {b} streams a {b}", "xinfo {b} a"] {
        assert_eq!(lower.query_moved(&query(line)), Some(GroupId(2)), "{line}");
    }
}

#[test]
fn long_trim_leaves_the_same_state_as_short_ones() {
    let [mut at_once, mut in_steps] = [0; 2].map(|_| One::with_entries(2_000, &"v".repeat(600)));
    assert_eq!(at_once.tell("xtrim s maxlen 100"), "1900");
    in_steps.index -= 18;
    (1..20).rev().for_each(|left| assert_eq!(in_steps.tell(&format!("xtrim s maxlen {left}00")), "100"));
    assert_eq!(at_once.machine.digest(0), in_steps.machine.digest(0));
    assert_eq!([at_once.tell("xtrim s minid 1951"), at_once.tell("xpeek s g")], ["50", "2000-0 2000-0 50"]);
}
