//! Every family of commands, over and over, on connections that come and go. Memory, file descriptors and allocations per command
//! must stay flat. `LOGDRIVE_SOAK_ROUNDS` makes it longer.

use std::io::{Read, Write};
use std::net::TcpStream;

use logdrive_testkit_base::wait::{patience, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, is_transient};

/// `#` is a number that never repeats. The last commands delete what the others have left.
const COMMANDS: &str = r#"HELLO 3
CLIENT SETNAME client#
SET {#}s 1
INCRBY {#}s 2
APPEND {#}s 0
GETEX {#}s EX 1000
MSET {#}a 1 {#}b 2
MGET {#}a {#}b {#}s
GETDEL {#}a
SET {#}gone v PX 1
PEXPIRE {#}b 100000
TTL {#}b
HSET {#}h a 1 b 2
HINCRBY {#}h a 1
HGETALL {#}h
HSCAN {#}h 0
SADD {#}e a b c
SUNIONSTORE {#}u {#}e {#}e
SRANDMEMBER {#}e -5
SPOP {#}e
RPUSH {#}l a b c
LMOVE {#}l {#}l LEFT RIGHT
LRANGE {#}l 0 -1
LPOP {#}l 2
ZADD {#}z 1 a 2 b
ZRANGE {#}z 0 -1 WITHSCORES
ZPOPMIN {#}z
WATCH {#}s
MULTI
INCR {#}s
HGETALL {#}h
EXEC
MULTI
DEL {#}s
DISCARD
EVAL "return 1" 1 {#}s
EVAL "return redis.call('INCRBY', KEYS[1], ARGV[1])" 1 {#}s 5
EVAL "return cjson.encode(cjson.decode(ARGV[1]))" 1 {#}s [#]
EVAL_RO "for word in ARGV[1]:gmatch('%d') do end return (ARGV[1]:gsub('%d', 'x'))" 1 {#}s #
EVAL "return loadstring('return pcall(redis.call, \"NOTHING\")')()" 1 {#}s
SCRIPT EXISTS #
DBSIZE
MEMORY USAGE {#}h
CLUSTER SLOTS
COMMAND INFO get
CLIENT INFO
INFO
WAIT 0 0
DEL {#}s {#}b {#}h {#}e {#}u {#}l {#}z
QUIT
"#;

/// On disk, these step over deleted rows until the next compaction. Their work rises and falls with that, so it is not compared.
const SCANS: &str = "SCAN 0 COUNT 100\nKEYS {0}*\nQUIT\n";

/// The clients of one round that run [`COMMANDS`]. As many leave in the middle of something.
const CLIENTS: u64 = 16;

/// What the caches, the log's index and the store's buffer may add or free.
const MEMORY_SLACK: u64 = 3 << 20;

fn connect(node: &Node, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(&node.clients).unwrap();
    stream.set_read_timeout(Some(patience())).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    stream
}

fn run_round(node: &Node, round: u64) {
    let endings =
        ["MULTI\nSET k v\n", "WATCH k\n", "*2\r\n$3\r\nGET\r\n$9\r\nhalf", "EVAL \"error('no')\" 0\nGET k\n"];
    let numbers = round * CLIENTS..(round + 1) * CLIENTS;
    let clients: Vec<_> = numbers.map(|n| connect(node, &COMMANDS.replace('#', &n.to_string()))).collect();
    for (mut client, ending) in clients.into_iter().zip(endings.iter().cycle()) {
        drop(connect(node, ending));
        let mut replies = String::new();
        client.read_to_string(&mut replies).unwrap();
        let error =
            replies.lines().filter_map(|line| line.strip_prefix('-')).find(|error| !is_transient(error));
        assert!(error.is_none() && replies.ends_with("+OK\r\n"), "{error:?}");
    }
}

/// What a number of rounds has used.
#[derive(Debug)]
struct Usage {
    /// The least after any round, since buffers fill and empty.
    live_bytes: u64,
    allocations_per_command: u64,
}

fn measure(node: &Node, observer: &mut redis::Connection, rounds: std::ops::Range<u64>) -> Usage {
    let mut info = || {
        let info: redis::InfoDict = redis::cmd("INFO").query(observer).unwrap();
        ["used_memory", "allocator_allocations", "total_commands_processed"]
            .map(|name| info.get::<u64>(name).unwrap())
    };
    let (mut live_bytes, mut allocations, mut commands) = (u64::MAX, 0, 0);
    for round in rounds {
        let before = info();
        run_round(node, round);
        let after = info();
        live_bytes = live_bytes.min(after[0]);
        (allocations, commands) = (allocations + after[1] - before[1], commands + after[2] - before[2]);
        std::io::copy(&mut connect(node, SCANS), &mut std::io::sink()).unwrap();
    }
    Usage { live_bytes, allocations_per_command: allocations / commands }
}

fn soak(more: &'static str) {
    let rounds = std::env::var("LOGDRIVE_SOAK_ROUNDS").map_or(40, |rounds| rounds.parse().unwrap());
    let cluster = Cluster::start(Shape { nodes: 1, cores: 2, more, ..Shape::steady(4) });
    let node = &cluster.nodes[0];
    let mut observer = node.connect().unwrap();
    // Log segments, snapshots and tables come and go, so those of the data directory are left out.
    let descriptors = || {
        let targets = std::fs::read_dir(node.proc_path("fd"))
            .unwrap()
            .filter_map(|fd| fd.ok()?.path().read_link().ok());
        targets
            .filter(|target| {
                !target.starts_with(&node.dir) || target.to_string_lossy().ends_with("(deleted)")
            })
            .count()
    };
    let descriptors_before = descriptors();
    let [_, early, _, late] =
        [0, 1, 2, 3].map(|part| measure(node, &mut observer, part * rounds / 4..(part + 1) * rounds / 4));
    println!("{early:?}, then {late:?}");
    assert!(late.live_bytes < early.live_bytes + MEMORY_SLACK, "{early:?}, then {late:?}");
    assert!(early.allocations_per_command > 0);
    assert!(late.allocations_per_command < early.allocations_per_command * 3 / 2, "{early:?}, then {late:?}");
    wait_for("the descriptors of closed connections to go", || {
        (descriptors() <= descriptors_before).then_some(())
    });
}

#[test]
#[ignore = "long"]
fn usage_stays_flat_in_memory() {
    soak("[limits]\ncache_bytes = \"1 MiB\"\n[snapshots]\nevery_entries = 500\n");
}

#[test]
#[ignore = "long"]
fn usage_stays_flat_on_disk() {
    soak("[limits]\ncache_bytes = \"1 MiB\"\n[store]\nengine = \"disk\"\nmemory_bytes = \"8 MiB\"\n");
}
