//! Transfers of unusable snapshots: one with valid checksums whose state the receiver cannot load, and one corrupted on the
//! running sender's disk. The status reports the problem, and a new snapshot catches the member up.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use logdrive_testkit_base::wait::{rerun_if_disturbed, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, logdrive, text};
use serde_json::Value;

use super::admin::{DONE, ask};
use super::doctor::{has_findings, wait_for_findings, wait_for_no_findings};
use super::members::join_another;
use super::transfers::{before_install, show, snapshot, write};

/// Snapshots only on request, after which the log is compacted.
const ON_ORDER: &str = "[snapshots]\nevery_entries = 0\nevery_bytes = 0\nkeep_trailing_entries = 2\nkept = 0\ncompression = \"off\"\n";
/// Where things are in a file (`engine/formats/src/snapshot/FORMAT.md`).
const HEADER_BYTES: u64 = 4096;
const SESSIONS_BYTES_AT: u64 = 56;
const CHUNK_BYTES_AT: u64 = 92;
const CHUNK_HEAD_BYTES: u64 = 32;
/// The CRC-32C polynomial as bytes. Flipping these bits leaves the checksum unchanged.
const UNSEEN: [u8; 5] = [0xf1, 0x76, 0xec, 0x05, 0x01];
const FLIPPED: [u8; 1] = [0x10];

/// The only complete snapshot below a directory.
fn snapshot_file(dir: &Path) -> PathBuf {
    let files_below = |dir: &Path| -> Vec<PathBuf> {
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
    };
    let (mut directories, mut found) = (vec![dir.to_owned()], Vec::new());
    while let Some(directory) = directories.pop() {
        for path in files_below(&directory) {
            match path.is_dir() {
                true => directories.push(path),
                false if path.extension().is_some_and(|suffix| suffix == "snapshot") => found.push(path),
                false => {}
            }
        }
    }
    assert_eq!(found.len(), 1, "{found:?}");
    found.remove(0)
}

fn number(file: &File, at: u64) -> u64 {
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes, at).unwrap();
    u64::from_le_bytes(bytes)
}

/// Flips bits in a file that is not being written.
fn flip(path: &Path, at: impl Fn(&File) -> u64, pattern: &[u8]) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let at = at(&file);
    let mut bytes = vec![0; pattern.len()];
    file.read_exact_at(&mut bytes, at).unwrap();
    bytes.iter_mut().zip(pattern).for_each(|(byte, flip)| *byte ^= flip);
    file.write_all_at(&bytes, at).unwrap();
    file.sync_all().unwrap();
}

/// Whether the file passes `snapshot verify`.
fn is_intact(path: &Path) -> bool {
    let verified = logdrive(&["snapshot", "verify", path.to_str().unwrap()]);
    let said = text(&verified.stdout) + &text(&verified.stderr);
    assert!(said.contains("damaged"), "{said}");
    verified.status.code() == Some(DONE)
}

/// A single node whose group can only be replicated by snapshot, and the path of that snapshot.
fn one_node() -> (Cluster, PathBuf) {
    let cluster = Cluster::start(Shape { nodes: 1, groups: 1, more: ON_ORDER, ..Shape::default() });
    write(&cluster, 0..40);
    snapshot(&cluster.nodes[0], 1);
    let file = snapshot_file(&cluster.nodes[0].dir);
    assert!(is_intact(&file));
    (cluster, file)
}

fn add_learner(cluster: &mut Cluster) {
    join_another(cluster);
    let (code, added) = ask(cluster, &["group", "add-learner", "1", "2"]);
    assert_eq!(code, DONE, "{added}");
}

/// The reason that a node reports for the last snapshot failure.
fn failure(node: &Node) -> Option<String> {
    Some(show(node, 1)?["snapshot"]["failure"].as_str()?.to_owned())
}

/// Checks that one snapshot catches node 2 up, and that neither node still reports a failure.
fn is_brought_up(cluster: &Cluster) {
    wait_for("a snapshot to be installed", || {
        cluster.nodes[1].count("snapshots_installed").filter(|installed| *installed > 0)
    });
    assert_eq!(cluster.nodes[1].count("snapshots_installed"), Some(1));
    cluster.wait_for_leaders();
    write(cluster, 40..44);
    cluster.wait_for_equal_digests();
    wait_for("both to find nothing wrong", || {
        cluster.nodes.iter().all(|node| failure(node).is_none()).then_some(())
    });
}

/// Waits until the sender has replaced this snapshot.
fn is_replaced(file: &Path) {
    wait_for("the file to be removed", || (!file.exists()).then_some(()));
}

#[test]
#[ignore = "long"]
fn unloadable_snapshot_is_refused_and_reported_until_replaced() {
    rerun_if_disturbed(refuse_an_unloadable_snapshot);
}

fn refuse_an_unloadable_snapshot() -> Result<(), String> {
    let (mut cluster, file) = one_node();
    // The magic bytes at the start of the state.
    let state_at = |file: &File| HEADER_BYTES + CHUNK_HEAD_BYTES + number(file, SESSIONS_BYTES_AT);
    flip(&file, state_at, &UNSEEN);
    assert!(is_intact(&file), "no checksum sees it");
    add_learner(&mut cluster);

    let why = before_install(&cluster.nodes[1], "the receiver to say why", || failure(&cluster.nodes[1]))?;
    assert!(why.contains("magic"), "{why}");
    before_install(&cluster.nodes[1], "doctor to say why", || {
        has_findings(&cluster.nodes[0], &[("snapshots_failing", "magic")]).ok()
    })?;
    let is_refused = |transfer: &Value| {
        transfer["outgoing"] == true && transfer["peer"] == 2 && transfer["step"] == "refused"
    };
    before_install(&cluster.nodes[1], "the sender to say that it is refused", || {
        let shown = show(&cluster.nodes[0], 1)?;
        shown["transfers"].as_array()?.iter().any(is_refused).then_some(())
    })?;
    assert!(cluster.nodes[0].count("transfers_refused") >= Some(1));
    is_brought_up(&cluster);
    wait_for("the log line", || cluster.nodes[1].stderr().contains("could not install").then_some(()));
    is_replaced(&file);
    Ok(())
}

#[test]
#[ignore = "long"]
fn snapshot_corrupted_on_sender_is_aborted_and_replaced() {
    let (mut cluster, file) = one_node();
    // Damage the third chunk. The earlier chunks are intact and get sent.
    let third = |file: &File| HEADER_BYTES + 2 * (number(file, CHUNK_BYTES_AT) & 0xffff_ffff) + 1000;
    flip(&file, third, &FLIPPED);
    assert!(!is_intact(&file));
    add_learner(&mut cluster);

    is_brought_up(&cluster);
    wait_for("the log line", || cluster.nodes[0].stderr().contains("cannot send a snapshot").then_some(()));
    is_replaced(&file);
    // The new snapshot is sent from the start, without reusing chunks of the damaged one.
    let sent = cluster.nodes[0].count("transfer_bytes_sent").unwrap();
    let whole = snapshot_file(&cluster.nodes[0].dir).metadata().unwrap().len();
    assert!(sent > whole - HEADER_BYTES, "{sent} bytes sent, {whole} in the file");
    wait_for_findings(&cluster.nodes[1], &[("damage_found", "node 1")]);
    cluster.nodes[0].stop();
    cluster.nodes[0].spawn(false);
    wait_for_no_findings(&cluster.nodes[1]);
}

#[test]
fn test_corruption_pattern_preserves_crc() {
    let bytes: Vec<u8> = (0..100).collect();
    let mut other = bytes.clone();
    other[17..].iter_mut().zip(UNSEEN).for_each(|(byte, flip)| *byte ^= flip);
    assert_ne!(bytes, other);
    assert_eq!(crc32c::crc32c(&bytes), crc32c::crc32c(&other));
}
