//! Streams on disk: they behave as in memory, and a command costs what it touches.

use logdrive::kv::{Command, Operation, Query};

use crate::large::{cost, run};
use crate::pair::Pair;
use crate::requests::{Random, call, encode, request};

/// Adds entries with these ids to the stream `x`.
fn fill(pair: &mut Pair, ids: std::ops::Range<usize>, value: &[u8]) {
    pair.apply(
        ids.map(|id| call(Operation::XAdd, &[b"x", id.to_string().as_bytes(), b"f", value])).collect(),
    );
}

#[test]
fn point_commands_on_a_large_stream_touch_few_bytes() {
    let mut pair = Pair::new();
    fill(&mut pair, 1..12_000, &[b'v'; 300]);
    run(&mut pair, "xgroup create x g 0");
    (0..3).for_each(|_| run(&mut pair, "xreadgroup group g one count 2000 streams x >"));
    let lines = "xadd x 20000 f v, xadd x maxlen 11990 20001 f v, xlen x, xrange x 5000 + count 3, xrevrange x 5000 - count 3, \
        xread count 3 streams x 5000, xreadgroup group g two count 3 streams x >, xreadgroup group g one count 3 streams x 3000, \
        xack x g 3000, xclaim x g two 0 4000, xautoclaim x g two 0 5000 count 3, xpending x g, xpending x g 2000 + 3 one, \
        xdel x 7000, xtrim x minid 20, xinfo stream x, xinfo groups x, xpeek x g, xsetid x 30000, xgroup delconsumer x g two";
    for line in lines.split(", ") {
        let bytes = cost(&mut pair, |pair| run(pair, line));
        assert!(bytes < 96 << 10, "{bytes} bytes of 4 MB for {line}");
    }
}

#[test]
fn streams_match_memory_through_snapshots_splits_and_merges() {
    let (mut pair, mut random, mut next) = (Pair::new(), Random::new(3), 1);
    let templates = "xgroup create x G 0 mkstream, xreadgroup group G C count F streams x >, xreadgroup group G C count F streams x x > N, \
        xack x G N N N, xclaim x G C F N N N force, xautoclaim x G C F N count F, xdel x N N, xpending x G, xpending x G N + F C, \
        xrevrange x N - count F, xinfo stream x full, xgroup setid x G N, xgroup delconsumer x G C, xtrim x maxlen ~ 900, xgroup destroy x G";
    let templates: Vec<_> = templates.split(", ").collect();
    for step in 0..600 {
        if step % 50 == 0 {
            fill(&mut pair, next..next + 150, &vec![b'v'; random.pick(&[1, 100, 700])]);
            next += 150;
        }
        let mut line = String::new();
        for letter in random.pick(&templates[..if step % 4 == 0 { 15 } else { 11 }]).chars() {
            line += &match letter {
                'G' => random.pick(&["g", "g", "h"]).to_owned(),
                // Some names differ only after the part that links hold.
                'C' => "c".repeat(random.pick(&[1, 60, 61])),
                'N' => random.below(next).to_string(),
                'F' => (1 + random.below(60)).to_string(),
                letter => letter.to_string(),
            };
        }
        pair.rows.fails_in.set(random.below(40));
        run(&mut pair, &line);
        match step % 200 {
            90 => pair.exchange(4_096),
            130 => pair.split_and_merge(),
            199 => pair.query(0, &request(Query::Digest)),
            _ => {}
        }
    }
    // The key's slot is in the upper half.
    pair.split(true);
    assert_eq!(pair.memory.len(0), 1);
    run(&mut pair, "xinfo stream x full count 0");
    pair.apply(vec![encode(Command::Delete { keys: &[b"x"] })]);
    pair.tidy();
    assert_eq!((pair.rows.rows.borrow().len(), pair.stored.bytes()), (1, 0));
}
