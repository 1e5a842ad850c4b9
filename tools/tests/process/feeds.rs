//! Abandoned feeds in another program's cluster, as the stock commands show and end them.

use futures_lite::future::block_on;
use logdrive::GroupId;
use logdrive::api::{GroupOperation, PerGroup};
use logdrive_catalog::{FeedOptions, RangeClient};
use logdrive_server::{Node, Server};
use logdrive_testkit_base::wait::{now, patience, retry, until};

use super::library::Program;
use super::library::shelf::Shelf;

fn server() -> Server {
    Server::with_machine(|_| PerGroup::<Shelf>::default()).on_start(|node: &Node| {
        let ranges = node.catalog().client(node.engine().client(GroupId(1)))?;
        if std::env::var(super::library::COMMAND_LINE)?.ends_with("node-1.toml") {
            std::thread::spawn(move || abandon_feeds(&ranges));
        }
        Ok(())
    })
}

/// Group 1 gets all the feeds that fit. In group 2, one exceeds its bound, and one holds more than a move carries.
fn abandon_feeds(ranges: &RangeClient) {
    let deadline = || now() + patience();
    let first = retry("the first range", || block_on(ranges.for_key(b"a").group_by(deadline())));
    retry("the split", || {
        block_on(
            first.operate_by(GroupOperation::Split { child: GroupId(2), argument: b"m".into() }, deadline()),
        )
    });
    let mut feeds =
        Vec::from_iter((0..16).map(|pod| FeedOptions::new(&format!("pod-{pod}"), b"a", Some(b"b"))));
    feeds.extend(["small", "large"].map(|name| FeedOptions::new(name, b"m", None)));
    feeds[16].held_bytes_max = 1 << 20;
    for options in feeds {
        retry("a feed", || block_on(ranges.feed_by(options.clone(), |_, _| true, None, deadline())));
    }
    let payload = [&b"x "[..], &[b'1'; 64 << 10]].concat();
    for _ in 0..80 {
        retry("a write", || block_on(ranges.for_key(b"x").propose_once_by(payload.clone(), deadline())));
    }
    retry("a feed", || {
        block_on(ranges.feed_by(FeedOptions::new("last", b"m", None), |_, _| true, None, deadline()))
    });
}

/// Runs the command of the finding that has this summary, and returns what it has printed.
#[track_caller]
fn follow_advice(program: &Program, summary: &str) -> String {
    let report = program.until_exit(5, "doctor --digest-seconds 0", summary);
    let advice = report.split_once(summary).unwrap().1.split_once("`logdrive ").unwrap().1;
    // It is quoted for a shell.
    program.secured.run(0, &advice.split_once('`').unwrap().0.replace('\'', ""))
}

fn begin_held_move(program: &Program) {
    program.until_done("group move 2 --to 1,2,4 --wait 0");
    program.until_exit(5, "doctor --digest-seconds 0", "group 2 is stalled: feed \"large\"");
}

fn repair_passes_held_move(program: &Program) {
    program.until_done("rebalance --pause");
    program.until_done("group move 1 --to 1,2");
    begin_held_move(program);
    assert!(program.until_done("rebalance").contains("the repair goes first"));
    program.until_done("status");
}

#[test]
#[ignore = "long"]
fn findings_name_abandoned_feeds_and_their_commands_help() {
    let mut program =
        Program::start("process::feeds::findings_name_abandoned_feeds_and_their_commands_help", server);
    let listed = program.until_exit(0, "feed list", "last");
    assert!(
        listed.lines().any(|line| line.contains("large") && line.matches("MiB").count() == 2),
        "{listed}"
    );
    assert!(program.stock(2, "feed release nobody").contains("there is no feed"));
    until("the metric", || {
        program.until_done("group transfer 2 --to 1");
        program.page("/metrics").contains("logdrive_feed_hold_ratio{feed=\"small\"} 1\n")
    });
    assert!(follow_advice(&program, "no room for another feed").contains("\"pod-0\" is released in 1 group"));
    assert!(follow_advice(&program, "A feed is far behind").contains("small"));

    // From the snapshot of the split, a new replica would get all held changes.
    program.until_done("group snapshot 2");
    program.until_done("rebalance --replicas 3");
    program.add_fourth_node();
    repair_passes_held_move(&program);
    begin_held_move(&program);
    assert!(follow_advice(&program, "A move waits for a feed").contains("large"));
    // This one is abandoned too, just before that snapshot.
    program.until_exit(5, "doctor --digest-seconds 0", "group 2 is stalled: feed \"last\"");
    assert!(follow_advice(&program, "A move waits for a feed").contains("last"));
    program.until_done("group move 2 --to 1,2,4");
    let listed = program.until_done("feed list");
    assert_eq!(listed.lines().filter(|line| line.ends_with("ok")).count(), 15, "{listed}");
    assert_eq!(listed.lines().count(), 16, "{listed}");
}
