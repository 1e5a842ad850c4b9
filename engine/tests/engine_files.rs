//! A single node loses files. It has no peer that could make up for them.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_lite::future::block_on;
use logdrive::core::Fatal;
use logdrive_testkit::threads::{Cluster, set};
use logdrive_testkit_base::wait::{eventually, until};

/// Enough for their snapshots to share a bundle.
const GROUPS: u64 = 12;

/// A node whose key `a` is only in snapshots.
fn node() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::new(1, 1, GROUPS);
    let settings = cluster.settings(1);
    (settings.core.snapshots.keep_trailing_entries, settings.core.wal.scrub_interval_s) = (0, 0);
    settings.hooks.on_fatal = Arc::new(|_| {});
    let (dir, cluster) = (settings.dir.clone(), cluster.run());
    (1..=GROUPS).for_each(|group| cluster.set(group, "a", "1"));
    take_snapshots(&cluster);
    (cluster, dir)
}

fn take_snapshots(cluster: &Cluster) {
    std::thread::scope(|scope| {
        for group in (1..=GROUPS).map(|group| cluster.group(1, group)) {
            scope.spawn(move || block_on(group.snapshot()).unwrap());
        }
    });
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.is_file() && !path.ends_with("LOCK")).collect()
}

#[track_caller]
fn assert_starts_whole(cluster: &mut Cluster) {
    cluster.start_node(1);
    (1..=GROUPS).for_each(|group| assert_eq!(cluster.get(group, "a").as_deref(), Some("1")));
}

#[test]
fn requested_snapshot_is_written_again_if_its_file_is_gone() {
    let (mut cluster, dir) = node();
    files(&dir.join("snapshots-0")).iter().for_each(|path| fs::remove_file(path).unwrap());
    take_snapshots(&cluster);
    cluster.crash(1);
    assert_starts_whole(&mut cluster);
}

#[test]
fn shutdown_first_writes_deleted_snapshots_and_node_files_again() {
    let (mut cluster, dir) = node();
    eventually("the directory is gone", || fs::remove_dir_all(dir.join("snapshots-0")).ok());
    for name in ["identity", "placement", "nodes", "peers", "manifest-a", "manifest-b"] {
        fs::remove_file(dir.join(name)).unwrap();
    }
    cluster.shutdown(1);
    assert_starts_whole(&mut cluster);
}

#[test]
fn scrub_has_damaged_snapshots_replaced() {
    let (mut cluster, dir) = node();
    let damaged = files(&dir.join("snapshots-0"));
    for path in &damaged {
        fs::File::options().write(true).open(path).unwrap().write_all_at(b"junk", 4096 + 20).unwrap();
    }
    until("they are replaced", || damaged.iter().all(|path| !path.exists()));
    cluster.crash(1);
    assert_starts_whole(&mut cluster);
}

#[test]
fn deleted_log_stops_the_node_and_is_put_back() {
    let (mut cluster, dir) = node();
    cluster.set(1, "b", "2");
    fs::remove_dir_all(dir.join("core-0")).unwrap();
    let fatal = eventually("the node stops", || cluster.engine(1).failure());
    assert!(matches!(fatal, Fatal::FileLost { is_put_back: true, .. }), "{fatal}");
    block_on(cluster.group(1, 1).propose(set("b", "3"))).unwrap_err();
    cluster.crash(1);
    assert_starts_whole(&mut cluster);
    assert_eq!(cluster.get(1, "b").as_deref(), Some("2"));
}

#[test]
fn unmounted_directory_stops_the_node_and_refuses_starts_until_it_is_back() {
    let (mut cluster, dir) = node();
    for name in ["core-0", "snapshots-0"] {
        let (place, away) = (dir.join(name), cluster.path().join("away"));
        fs::rename(&place, &away).unwrap();
        fs::create_dir(&place).unwrap();
        let fatal = eventually("the node stops", || cluster.engine(1).failure());
        assert!(
            matches!(&fatal, Fatal::FileLost { path, is_put_back: false, .. } if *path == place),
            "{fatal}"
        );
        cluster.crash(1);
        let contents = || files(&dir).iter().map(|path| fs::read(path).unwrap()).collect::<Vec<_>>();
        let (before, refusal) = (contents(), cluster.try_start(1, Vec::new()).unwrap_err().to_string());
        assert!(refusal.contains(name) && contents() == before, "{refusal}");
        // This fails unless the place is still empty.
        fs::rename(&away, &place).unwrap();
        assert_starts_whole(&mut cluster);
    }
}

#[test]
fn log_is_not_put_back_into_another_data_directory() {
    let (cluster, dir) = node();
    let (other, away) = (cluster.path().join("other"), cluster.path().join("away"));
    fs::create_dir_all(other.join("core-0")).unwrap();
    fs::rename(&dir, &away).unwrap();
    fs::rename(&other, &dir).unwrap();
    eventually("the log is gone", || fs::remove_dir_all(away.join("core-0")).ok());
    let fatal = eventually("the node stops", || cluster.engine(1).failure());
    assert!(matches!(fatal, Fatal::FileLost { is_put_back: false, .. }), "{fatal}");
    assert_eq!(dir.join("core-0").read_dir().unwrap().count(), 0);
}
