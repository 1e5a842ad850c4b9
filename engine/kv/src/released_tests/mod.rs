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

use logdrive_api as api;

use self::workload::{COMMANDS, Group, outcomes};
use crate as kv;

fn check(level: u8, recorded: &str) {
    let found = outcomes(level);
    let changed: Vec<_> = recorded.lines().zip(&found).filter(|(then, now)| then != now).collect();
    assert!(changed.is_empty(), "released entries have changed their meaning: {changed:#?}");
    assert_eq!(found.len(), recorded.lines().count());
}

#[test]
fn entries_below_level_6_keep_their_meaning() {
    check(5, include_str!("5fc7dd0.txt"));
}

#[test]
fn entries_of_level_6_keep_their_meaning() {
    check(6, include_str!("da519fc.txt"));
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
