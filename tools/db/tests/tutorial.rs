//! The tutorial's code is that of the examples. `.ci/tutorial` runs its commands.

use logdrive_db::{ErrorKind, Harness};

use crate::shelf::Shelf;

#[test]
fn tutorial_adds_up_to_the_examples_in_under_200_lines() {
    let blocks = include_str!("../../../docs/build/tutorial.md").split("```rust\n").skip(1);
    let code = Vec::from_iter(blocks.map(|block| block.split_once("```").unwrap().0));
    let examples = [include_str!("../examples/shelf.rs"), include_str!("../examples/ask.rs")];
    assert_eq!(code.join("\n"), examples.map(|example| example.split_once("\n\n").unwrap().1).join("\n"));
    assert!(examples.concat().lines().count() < 200);
}

#[test]
fn shelf_rejects_a_sum_that_overflows() {
    let mut shelf = Harness::new(Shelf);
    shelf.write(b"n", format!("add {}", i64::MAX)).unwrap();
    assert_eq!(shelf.write(b"n", "add 1").unwrap_err().kind(), ErrorKind::Rejected);
    assert_eq!(shelf.write(b"n", "add -1").unwrap(), (i64::MAX - 1).to_string().as_bytes());
}

#[test]
fn shelf_leaves_an_unknown_command_to_a_later_version() {
    assert_eq!(Harness::new(Shelf).write(b"n", "append 1").unwrap_err().kind(), ErrorKind::Unavailable);
}
