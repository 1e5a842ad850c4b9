//! Exercises dynamic groups on real processes. The program starts copies of itself as the nodes, on loopback and in a temporary
//! directory.
//!
//! `cargo run --release -p logdrive --example groups -- churn GROUPS | idle GROUPS | wide NODES`
//!
//! - `churn`: clients create, split, move and remove groups on 12 nodes, and check every value, while nodes join, drain and are killed.
//! - `idle`: creates the groups on 3 nodes, and measures their memory and CPU time while nothing happens.
//! - `wide`: starts the nodes, creates 30 replicas on each, and checks them after a move and a kill.
#![allow(clippy::disallowed_methods, reason = "a measurement reads the clock")]

mod churn;
mod cluster;
mod node;
mod range;
mod wide;

use std::time::{Duration, Instant};

use cluster::{Client, start};
use node::Request;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match (arguments.first().map(String::as_str), arguments.get(1).and_then(|groups| groups.parse().ok())) {
        (Some("churn"), Some(groups)) => churn::run(groups),
        (Some("idle"), Some(groups @ 1..)) => idle(groups),
        (Some("wide"), Some(nodes @ 10..=1_000)) => wide::run(nodes as u32),
        (Some("node"), None) => node::run().expect("the node serves"),
        _ => {
            eprintln!("usage: groups churn GROUPS | idle GROUPS | wide NODES");
            std::process::exit(2);
        }
    }
}

fn idle(groups: u64) {
    const BATCH: u64 = 500;
    const PERIOD: Duration = Duration::from_secs(10);
    let cluster = start(3, 3);
    let measure = || {
        std::thread::sleep(PERIOD);
        let (_, before) = cluster.usage(2);
        std::thread::sleep(PERIOD);
        let (bytes, after) = cluster.usage(2);
        (bytes, 100.0 * (after - before).div_duration_f64(PERIOD))
    };
    let (empty_bytes, empty_cpu) = measure();
    let (mut client, began) = (Client::new(&cluster), Instant::now());
    for first in (2..2 + groups).step_by(BATCH as usize) {
        client.call(&[1], &Request::Create(first..(first + BATCH).min(2 + groups), vec![1, 2, 3]));
    }
    println!("created {groups} groups in {:.1?}", began.elapsed());
    let (bytes, cpu) = measure();
    println!(
        "a node uses {} bytes per group and {cpu:.2} % of a core ({empty_cpu:.2} % without them)",
        bytes.saturating_sub(empty_bytes) / groups
    );
}
