//! `logdrive restore`: a bank is backed up while money moves, and comes back on other nodes.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use logdrive_testkit::temp_dir;
use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{
    Addresses, Cluster, Node, RetryingClient, Shape, edit, logdrive, program, text,
};
use redis::Commands;

use super::admin::DONE;
use super::load::StopGuard;
use super::on_disk::ON_DISK;
use super::placement::{done, key_in, wait_until_whole};
use super::recovery::catalog_map;

const GROUPS: u64 = 4;
/// One in each half of each group.
const ACCOUNTS: usize = 8;
const TELLERS: usize = 4;
const OPENING: i64 = 1_000;
/// In the year 2100.
const EXPIRY_MS: u64 = 4_102_444_800_000;
/// Frequent snapshots, so that backups have both snapshots and entries.
const IN_MEMORY: &str = "[snapshots]\nevery_entries = 60\nkeep_trailing_entries = 5\n";
/// Changes a balance, unless the account has seen this step of this teller.
const BOOK: &str = "if tonumber(redis.call('HGET', KEYS[1], ARGV[1]) or '0') < tonumber(ARGV[2]) then \
    redis.call('HSET', KEYS[1], ARGV[1], ARGV[2]) redis.call('HINCRBY', KEYS[1], 'balance', ARGV[3]) end";

/// A teller debits one account, and only then credits one in another group. So a power failure leaves at most its last transfer open.
struct Teller {
    id: usize,
    accounts: Vec<String>,
    client: RetryingClient,
}

impl Teller {
    fn new(id: usize, addresses: &Addresses) -> Teller {
        let accounts = (0..ACCOUNTS).map(|n| key_in(n, ACCOUNTS)).collect();
        Teller { id, accounts, client: RetryingClient::new(addresses) }
    }

    /// Books one side of transfer `n`, once.
    fn book(&mut self, n: u64, is_credit: bool) {
        let from = self.id + 3 * n as usize;
        let amount = 1 + (n * 37 % 101) as i64;
        let (at, side, amount) =
            if is_credit { (from + 2 + n as usize % 5, "in", amount) } else { (from, "out", -amount) };
        let mut book = redis::cmd("EVAL");
        book.arg(BOOK).arg(1).arg(&self.accounts[at % ACCOUNTS]).arg(format!("{side}{}", self.id));
        book.arg(n).arg(amount).exec(&mut self.client).unwrap();
    }

    fn fields(&mut self, field: &str) -> Vec<i64> {
        let read = |account| self.client.hget::<_, _, Option<i64>>(account, field).unwrap().unwrap_or(0);
        self.accounts.iter().map(read).collect()
    }

    /// Finishes the last transfer that was begun, and returns its number.
    fn settle(&mut self) -> u64 {
        let last = self.fields(&format!("out{}", self.id)).into_iter().max().unwrap() as u64;
        self.book(last, true);
        last
    }
}

/// Settles the open transfers and checks the total. Returns the number of transfers.
#[track_caller]
fn audit(cluster: &Cluster) -> u64 {
    let transfers = (0..TELLERS).map(|id| Teller::new(id, &cluster.addresses()).settle()).sum();
    let balances = Teller::new(0, &cluster.addresses()).fields("balance");
    assert_eq!(balances.iter().sum::<i64>(), OPENING * ACCOUNTS as i64, "{balances:?}");
    transfers
}

/// Also writes values that make a backup take a while, and a key that expires.
fn open_bank(cluster: &Cluster) {
    let mut client = cluster.client();
    for account in (0..ACCOUNTS).map(|n| key_in(n, ACCOUNTS)) {
        client.hset::<_, _, _, ()>(&account, "balance", OPENING).unwrap();
        client.set::<_, _, ()>(format!("{{{account}}}"), super::transfers::value(0)).unwrap();
    }
    redis::cmd("SET").arg("lease").arg("held").arg("PXAT").arg(EXPIRY_MS).exec(&mut client).unwrap();
}

#[track_caller]
fn succeed(arguments: &[&str]) -> serde_json::Value {
    let output = logdrive(&[arguments, &["--json"]].concat());
    assert_eq!(output.status.code(), Some(DONE), "{}{}", text(&output.stdout), text(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

pub(super) fn back_up(address: &str, dir: &Path, rate: &str) {
    let dir = dir.to_str().unwrap();
    succeed(&["backup", dir, "--addr", address, "--rate", rate, "--wait", "60", "--timeout-ms", "60000"]);
}

/// The files of a cluster with another id.
pub(super) fn prepare_new(shape: Shape) -> Cluster {
    let cluster = Cluster::prepare(shape);
    cluster.nodes.iter().for_each(|node| edit(&node.config, "cluster = 7", "cluster = 8"));
    cluster
}

pub(super) fn restore(dir: &Path, shape: Shape, options: &[&str]) -> Cluster {
    let mut cluster = prepare_new(shape);
    for node in &mut cluster.nodes {
        succeed(
            &[&["restore", dir.to_str().unwrap(), "--config", node.config.to_str().unwrap()], options]
                .concat(),
        );
        node.spawn(false);
    }
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    let whole = catch_unwind(AssertUnwindSafe(|| wait_until_whole(&cluster, cluster.nodes.len())));
    // Only the logs name the files behind a finding.
    let logs = || Vec::from_iter(cluster.nodes.iter().map(Node::stderr)).join("\n");
    assert!(whole.is_ok(), "the restored nodes have logged:\n{}", logs());
    cluster
}

/// Takes one backup through a split and a leader's death, and one after another split. Returns the transfers before each.
fn back_up_busy_bank(cluster: &mut Cluster, dir: &Path) -> [u64; 2] {
    let (stop, transfers) = (AtomicBool::new(false), AtomicU64::new(0));
    let wait_for_transfers = || {
        let wanted = transfers.load(Ordering::Acquire) + 100;
        wait_for("transfers", || Some(transfers.load(Ordering::Acquire)).filter(|done| *done >= wanted))
    };
    let (addresses, address) = (cluster.addresses(), cluster.nodes[0].clients.clone());
    std::thread::scope(|scope| {
        let _guard = StopGuard(&stop);
        for id in 0..TELLERS {
            let (mut teller, stop, transfers) = (Teller::new(id, &addresses), &stop, &transfers);
            scope.spawn(move || {
                for n in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                    teller.book(n, false);
                    teller.book(n, true);
                    transfers.fetch_add(1, Ordering::Release);
                }
            });
        }
        let before_first = wait_for_transfers();
        let first = scope.spawn(|| back_up(&address, dir, "400KiB"));
        wait_for("the backup to begin", || dir.exists().then_some(()));
        done(cluster, "group split 2");
        wait_for("node 3 to lead", || cluster.nodes[2].count("leaders").filter(|led| *led > 0));
        cluster.nodes[2].kill();
        first.join().unwrap();
        done(cluster, "group split 4");
        let before_second = wait_for_transfers();
        back_up(&address, dir, "0");
        [before_first, before_second]
    })
}

fn bank_comes_back(store: &'static str, other_store: &'static str) {
    let parent = temp_dir();
    let dir = parent.path().join("backups");
    let mut old = Cluster::start(Shape { groups: GROUPS, more: store, ..Shape::default() });
    open_bank(&old);
    let transfers = back_up_busy_bank(&mut old, &dir);
    let map = catalog_map(&old);
    assert_eq!(map.len(), 6);
    drop(old);

    let single = restore(
        &dir,
        Shape { nodes: 1, groups: GROUPS, cores: 2, more: store, ..Shape::default() },
        &["--backup", "1"],
    );
    assert!(audit(&single) >= transfers[0]);
    drop(single);

    let mut new = restore(
        &dir,
        Shape { nodes: 4, groups: GROUPS, more: other_store, ..Shape::default() },
        &["--replicas", "3"],
    );
    assert!(audit(&new) >= transfers[1]);
    assert_eq!(redis::cmd("PEXPIRETIME").arg("lease").query(&mut new.client()), Ok(EXPIRY_MS));
    wait_for("the old map", || (catalog_map(&new) == map).then_some(()));
    done(&new, "group digest all");
    done(&new, "group split 5");
    new.nodes[3].kill();
    audit(&new);
}

#[test]
#[ignore = "long"]
fn bank_in_memory_keeps_its_total_through_backup_and_restore() {
    bank_comes_back(IN_MEMORY, ON_DISK);
}

#[test]
#[ignore = "long"]
fn bank_on_disk_keeps_its_total_through_backup_and_restore() {
    bank_comes_back(ON_DISK, IN_MEMORY);
}

#[test]
fn restore_and_node_warn_of_keys_beyond_the_memory_limit() {
    let (parent, shape) = (temp_dir(), |more| Shape { nodes: 1, groups: 1, more, ..Shape::default() });
    let dir = parent.path().join("backups");
    let old = Cluster::start(shape(""));
    old.client().set::<_, _, ()>("key", super::transfers::value(0)).unwrap();
    back_up(&old.nodes[0].clients, &dir, "0");
    for (more, warns) in [("", false), ("[clients]\nmemory_bytes_max = 1000\n", true)] {
        let mut new = prepare_new(shape(more));
        let node = &mut new.nodes[0];
        let output = logdrive(&["restore", dir.to_str().unwrap(), "--config", node.config.to_str().unwrap()]);
        let stderr = text(&output.stderr);
        assert_eq!(
            (output.status.code(), stderr.contains("its memory limit is")),
            (Some(DONE), warns),
            "{stderr}"
        );
        node.spawn(false);
        node.wait_ready();
        wait_for("the log", || (node.stderr().contains("far above its memory limit") == warns).then_some(()));
    }
}

logdrive_testkit_base::mounting_tests!(snapshots_beyond_the_machines_memory_are_refused);

fn snapshots_beyond_the_machines_memory_are_refused() {
    let (parent, shape) = (temp_dir(), |more| Shape { nodes: 1, groups: 1, more, ..Shape::default() });
    let (dir, meminfo) = (parent.path().join("backups"), parent.path().join("meminfo"));
    // Compressed, the keys would fit.
    let old = Cluster::start(shape("[snapshots]\ncompression = 'lz4'\n"));
    (0..8).for_each(|key| old.client().set::<_, _, ()>(key, vec![7_u8; 1 << 19]).unwrap());
    done(&old, "group snapshot 1");
    back_up(&old.nodes[0].clients, &dir, "0");
    std::fs::write(&meminfo, "MemTotal: 1024 kB\n").unwrap();
    let on_small_machine = |node: &Node| {
        let script = r#"mount --bind "$0" /proc/meminfo && exec "$1" restore "$2" --config "$3""#;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script]).args([&meminfo, &program(), &dir, &node.config]);
        let output = command.output().unwrap();
        (output.status.code(), text(&output.stderr))
    };

    let new = prepare_new(shape(""));
    let (code, stderr) = on_small_machine(&new.nodes[0]);
    assert!(code == Some(2) && stderr.contains("snapshots") && !new.nodes[0].dir.exists(), "{stderr}");
    assert!(!stderr.contains("--replicas"), "a single node has every group: {stderr}");
    succeed(&["restore", dir.to_str().unwrap(), "--config", new.nodes[0].config.to_str().unwrap()]);
    let with_room = [ON_DISK, "[clients]\nmemory_bytes_max = '1 GiB'\n"].map(|more| prepare_new(shape(more)));
    for cluster in with_room.iter().chain([&new]) {
        let (code, stderr) = on_small_machine(&cluster.nodes[0]);
        assert_eq!(code, Some(DONE), "{stderr}");
    }
}
