//! Runs the documentation's example.

#[path = "../examples/embed.rs"]
mod embed;
#[path = "../examples/range_store.rs"]
mod range_store;

use logdrive_testkit_base::child::in_own_process;

#[test]
fn ledger_example_runs() {
    // Its data is in the working directory.
    if !in_own_process("engine_embed::ledger_example_runs") {
        return;
    }
    std::env::set_current_dir(env!("CARGO_TARGET_TMPDIR")).expect("the directory exists");
    embed::main().expect("the example runs");
}

#[test]
fn the_example_fits_on_a_page_or_two() {
    let lines = include_str!("../examples/embed.rs").lines().count();
    assert!(lines < 100, "{lines} lines: it promises fewer than a hundred");
}

#[test]
fn the_range_store_runs_and_has_fewer_than_150_lines() {
    assert!(include_str!("../examples/range_store.rs").lines().count() < 150);
    if in_own_process("engine_embed::the_range_store_runs_and_has_fewer_than_150_lines") {
        std::env::set_current_dir(env!("CARGO_TARGET_TMPDIR")).expect("the directory exists");
        range_store::main().expect("the example runs");
    }
}

#[test]
fn the_program_in_the_manual_is_an_example_that_compiles() {
    let (_, program) = include_str!("../examples/first.rs").split_once("\n\n").unwrap();
    assert!(include_str!("../../docs/build/README.md").contains(program));
}
