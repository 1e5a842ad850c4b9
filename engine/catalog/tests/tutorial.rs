//! The bank runs, and the tutorial's code is that of the bank.

#[path = "../examples/range_bank.rs"]
mod bank;

use logdrive_testkit_base::child::in_own_process;

const BANK: &str = include_str!("../examples/range_bank.rs");

#[test]
#[ignore = "long"]
fn bank_keeps_its_money_while_ranges_split_and_merge() {
    // Its data is in the working directory.
    if in_own_process("tutorial::bank_keeps_its_money_while_ranges_split_and_merge") {
        std::env::set_current_dir(env!("CARGO_TARGET_TMPDIR")).unwrap();
        bank::main().unwrap();
    }
}

#[test]
fn tutorial_adds_up_to_the_bank_in_under_300_lines() {
    let blocks = include_str!("../../../docs/build/bank.md").split("```rust\n").skip(1);
    let code = Vec::from_iter(blocks.map(|block| block.split_once("```").unwrap().0)).join("\n");
    assert_eq!(code, BANK.split_once("\n\n").unwrap().1);
    assert!(BANK.lines().count() < 300);
}
