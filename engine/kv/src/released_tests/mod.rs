//! What the entries of each release do. The expectations come from the release's own code, so never edit them to match this build.
//!
//! To record a release, check it out, copy this directory to `engine/examples/record/`, and run it with this `main.rs`:
//!
//! ```text
//! use logdrive::{api, kv};
//! mod workload;
//! fn main() { println!("{}", workload::outcomes(LEVEL).join("\n")) }
//! ```

pub(crate) mod workload;

use logdrive_api::{self as api, StateMachine};

use self::workload::{COMMANDS, Group, encode, outcomes, transaction};
use crate as kv;

fn check(level: u8, recorded: &str) {
    let found = outcomes(level);
    let changed: Vec<_> = recorded.lines().zip(&found).filter(|(then, now)| then != now).collect();
    assert!(changed.is_empty(), "released entries have changed their meaning: {changed:#?}");
    assert_eq!(found.len(), recorded.lines().count());
}

#[test]
#[ignore = "long"]
fn entries_below_level_6_keep_their_meaning() {
    check(5, include_str!("5fc7dd0.txt"));
}

#[test]
#[ignore = "long"]
fn entries_of_level_6_keep_their_meaning() {
    check(6, include_str!("da519fc.txt"));
}

#[test]
#[ignore = "long"]
fn entries_of_level_7_keep_their_meaning() {
    check(7, include_str!("43ebe9e.txt"));
}

#[test]
fn every_operation_has_a_template() {
    for name in kv::Operation::ALL.iter().map(|operation| operation.name()) {
        assert!(COMMANDS.lines().any(|line| line.split(' ').next() == Some(name)), "{name}");
    }
}

#[test]
fn ambiguous_range_of_names_is_reported() {
    for (level, score, line, is_ambiguous) in [
        (5, 1, "zremrangebylex z [m2 [m4", true),
        (5, 1, "zrangestore out z - (m4 bylex", true),
        (5, 1, "zremrangebylex z - +", false),
        (5, 0, "zremrangebylex z [m2 [m4", false),
        (6, 1, "zremrangebylex z [m2 [m4", false),
    ] {
        let mut group = Group::new(level, "");
        (0..9).for_each(|n| group.run(&format!("zadd z {} m{n}{:0500}", n % 2 * score, 0)));
        group.run(line);
        assert_eq!([group.machine.is_ambiguous(0), group.stored.is_ambiguous], [is_ambiguous; 2], "{line}");
    }
}

#[test]
fn reads_of_names_ignore_the_layout_from_level_7() {
    let (mut group, mut reloaded) = (Group::new(7, ""), Group::new(7, ""));
    group.stored.set_level(7);
    for n in 0..300 {
        let score = group.below(50);
        group.run(&format!("zadd z {score} {}{n:0200}", char::from(b'a' + n as u8 % 24)));
    }
    let mut loading = reloaded.machine.begin_load(0);
    for piece in group.stored.snapshot(&group.rows).unwrap() {
        reloaded.machine.load_part(&mut loading, &piece.unwrap()).unwrap();
    }
    reloaded.machine.finish_load(0, loading).unwrap();
    for template in ["zlexcount z b b", "zrangebylex z b b", "zrange z b b bylex |rev |limit,c,i"].repeat(20)
    {
        let read = encode(&group.draw(template));
        let payload = group.limited(transaction(&[], &[&read]), u8::MAX);
        let [memory, rows] = group.apply(payload.clone());
        assert!(memory == rows && memory == reloaded.apply(payload)[0], "{template}");
        // The rules of the last entry do not carry over to a plain read.
        group.run("del none");
        let mut replies = [(); 3].map(|()| Vec::new());
        group.machine.query_at(0, 0, &read, &mut replies[0]);
        reloaded.machine.query_at(0, 0, &read, &mut replies[1]);
        group.stored.query_at(&group.rows, 0, &read, &mut replies[2]).unwrap();
        assert!(replies.iter().all(|reply| memory.ends_with(reply) && *reply == replies[0]), "{template}");
    }
}
