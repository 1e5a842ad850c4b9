//! Commands with the answers that Redis gives them, in both protocols.
//!
//! In `fixtures/answers`, each command is followed by its reply, or by one per protocol if they differ. A `~` before a command
//! means that the order of its results is irrelevant. `LOGDRIVE_ANSWERS_OF=HOST:PORT .ci/long commands_are_answered`
//! regenerates the replies from the Redis at that address, and deletes its data.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fmt::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use logdrive_testkit_base::wait::now;
use logdrive_testkit_processes::Shape;

use crate::redis_common::{Client, Cluster, Reply, is_aged_ttl};
use crate::redis_server::Redis;

/// The words of a line. Those with spaces are in quotes.
fn words(line: &str) -> Vec<String> {
    let (mut words, mut rest) = (Vec::new(), line.trim_start());
    while !rest.is_empty() {
        let (word, behind) = match rest.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').unwrap(),
            None => rest.split_once(' ').unwrap_or((rest, "")),
        };
        words.push(word.to_owned());
        rest = behind.trim_start();
    }
    words
}

/// A reply as it is written in the files.
pub(crate) fn show(reply: &Reply, is_sorted: bool) -> String {
    let all = |replies: &[Reply]| replies.iter().map(|reply| show(reply, is_sorted)).collect::<Vec<_>>();
    let joined = |mut parts: Vec<String>, is_sorted: bool| {
        if is_sorted {
            parts.sort();
        }
        parts.join(", ")
    };
    match reply {
        Reply::Simple(text) => text.clone(),
        Reply::Error(text) => format!("-{text}"),
        Reply::Integer(number) => number.to_string(),
        Reply::Double(text) => format!(",{text}"),
        Reply::Bulk(bytes) => format!("{:?}", String::from_utf8_lossy(bytes)),
        Reply::Verbatim(text) => format!("={text:?}"),
        Reply::Nil => "nil".to_owned(),
        Reply::Array(replies) => format!("[{}]", joined(all(replies), is_sorted)),
        Reply::Set(replies) => format!("~[{}]", joined(all(replies), true)),
        Reply::Map(pairs) => {
            let pair =
                |(key, value): &(Reply, Reply)| format!("{}: {}", show(key, false), show(value, false));
            format!("{{{}}}", joined(pairs.iter().map(pair).collect(), true))
        }
    }
}

/// Runs a file's commands against a server, and returns them with the replies.
fn answered_by(address: SocketAddr, text: &str) -> String {
    let mut clients = [2, 3].map(|protocol: u8| {
        let mut client = Client::connect(address);
        client.ask(&["HELLO", &protocol.to_string()]);
        client
    });
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("  ")).collect();
    let answers = clients.each_mut().map(|client| {
        assert_eq!(client.ask(&["FLUSHALL"]), Reply::ok());
        let answer = |line: &&str| {
            let (is_sorted, command) =
                line.strip_prefix('~').map_or((false, *line), |command| (true, command));
            let words = words(command);
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            if words.is_empty() { String::new() } else { show(&client.ask(&words), is_sorted) }
        };
        lines.iter().map(answer).collect::<Vec<_>>()
    });
    let mut out = String::new();
    for (line, (second, third)) in lines.iter().zip(answers[0].iter().zip(&answers[1])) {
        writeln!(out, "{line}").unwrap();
        match second == third {
            _ if second.is_empty() => {}
            true => writeln!(out, "  {second}").unwrap(),
            false => writeln!(out, "  RESP2 {second}\n  RESP3 {third}").unwrap(),
        }
    }
    out
}

/// Replaces each reply to TTL with the expected one if the time that the run took explains the difference.
fn undo_ageing(found: &str, expected: &str, elapsed: Duration) -> String {
    let entries = |text: &str| -> Vec<String> {
        text.replace("\n  ", "\0").lines().map(|entry| entry.replace('\0', "\n  ") + "\n").collect()
    };
    let number = |line: &str| line.split_whitespace().next_back().unwrap_or_default().to_owned();
    let choose = |(found, expected): (String, String)| {
        let is_aged = found.starts_with("TTL ")
            && found.lines().skip(1).all(|reply| is_aged_ttl(&number(reply), &number(&expected), elapsed));
        if is_aged { expected } else { found }
    };
    entries(found).into_iter().zip(entries(expected)).map(choose).collect()
}

fn files() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/answers");
    let mut files: Vec<PathBuf> = dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

#[test]
#[ignore = "long"]
fn commands_are_answered_as_redis_answers_them() {
    let cluster = Cluster::start(1, 1, 3);
    check_answers(cluster.address(1));
}

#[test]
#[ignore = "needs redis-server 7"]
fn real_redis_gives_the_recorded_answers() {
    check_answers(Redis::start().address);
}

#[test]
#[ignore = "long"]
fn a_node_on_disk_gives_the_same_answers() {
    let more = "[store]\nengine = \"disk\"\nreserve_bytes = 0\n[clients]\npark_ms = 30000\nbusy_ms = 30000\n";
    let cluster =
        logdrive_testkit_processes::Cluster::start(Shape { nodes: 1, groups: 3, more, ..Shape::default() });
    check_answers(cluster.nodes[0].clients.parse().unwrap());
}

fn check_answers(address: SocketAddr) {
    for path in files() {
        let mut expected = std::fs::read_to_string(&path).unwrap();
        if let Ok(redis) = std::env::var("LOGDRIVE_ANSWERS_OF") {
            expected = answered_by(redis.parse().unwrap(), &expected);
            std::fs::write(&path, &expected).unwrap();
        }
        let started = now();
        let found = answered_by(address, &expected);
        let found = undo_ageing(&found, &expected, started.elapsed());
        let differs = expected.lines().zip(found.lines()).position(|(expected, found)| expected != found);
        if let Some(line) = differs {
            let near =
                |text: &str| text.lines().skip(line.saturating_sub(3)).take(6).collect::<Vec<_>>().join("\n");
            panic!(
                "{} line {}:\n{}\n--- but here:\n{}",
                path.display(),
                line + 1,
                near(&expected),
                near(&found)
            );
        }
        assert_eq!(expected, found);
    }
}
