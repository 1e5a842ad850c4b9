//! A single node on several drives, which are plain directories here.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use logdrive::core::Fatal;
use logdrive::kv::KvMachine;
use logdrive::runtime::{CoresError, Directories, DriveError, Engine, StartError, StartOptions};
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::eventually;

use crate::restore::common::{Machines, add, count, new_cluster, options, restore_all};
use crate::restore::live::take_backup;

const GROUPS: u64 = 4;

fn drive(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.path().canonicalize().unwrap().join(name)
}

/// Creates the directories.
fn directories(cluster: &Cluster, logs: &[&str], snapshots: Option<&str>) -> Directories {
    let create = |name: &str| {
        fs::create_dir_all(drive(cluster, name)).unwrap();
        drive(cluster, name)
    };
    let mut directories = Directories::default();
    (directories.logs, directories.snapshots) =
        (logs.iter().map(|name| create(name)).collect(), snapshots.map(create));
    directories
}

fn start_options(directories: &Directories) -> StartOptions {
    let mut options = StartOptions::default();
    (options.directories, options.glommio) = (directories.clone(), false);
    options
}

fn start(cluster: &mut Cluster, directories: &Directories) -> Result<(), StartError> {
    cluster.crash(1);
    let settings = cluster.settings(1).clone();
    cluster.engines[0] =
        Some(Engine::start_with_options(settings, |_| KvMachine::new(), start_options(directories))?);
    cluster.settings(1).bootstrap = false;
    Ok(())
}

/// A node with two cores, whose key `a` is in snapshots, and `b` only in the logs.
fn node(logs: &[&str], snapshots: Option<&str>) -> (Cluster, Directories) {
    let mut cluster = Cluster::new(1, 2, GROUPS);
    cluster.settings(1).core.snapshots.keep_trailing_entries = 0;
    cluster.settings(1).hooks.on_fatal = Arc::new(|_| {});
    let directories = directories(&cluster, logs, snapshots);
    start(&mut cluster, &directories).unwrap();
    cluster.set_in_each(1..=GROUPS, "a", "1");
    (1..=GROUPS)
        .for_each(|group| _ = futures_lite::future::block_on(cluster.group(1, group).snapshot()).unwrap());
    cluster.set_in_each(1..=GROUPS, "b", "2");
    (cluster, directories)
}

#[track_caller]
fn assert_starts_whole(cluster: &mut Cluster, directories: &Directories) {
    start(cluster, directories).unwrap();
    for group in 1..=GROUPS {
        assert_eq!(
            [cluster.get(group, "a"), cluster.get(group, "b")],
            ["1", "2"].map(|it| Some(it.to_owned()))
        );
    }
}

/// The name of the drive that has each of these parts.
fn places(cluster: &Cluster, prefix: &str) -> Vec<String> {
    let (root, settings) = (drive(cluster, ""), &cluster.settings[0]);
    let place = |core| {
        let real = settings.dir.join(format!("{prefix}-{core}")).canonicalize().unwrap();
        real.strip_prefix(&root).unwrap().iter().next().unwrap().to_str().unwrap().to_owned()
    };
    (0..settings.cores).map(place).collect()
}

/// Every name below a directory, with the checksum of a file.
fn contents(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let mut found = BTreeMap::new();
    for path in dir.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() && !path.is_symlink() {
            found.extend(contents(&path));
        }
        found.insert(path.clone(), fs::read(path).map_or(0, |bytes| crc32c::crc32c(&bytes)));
    }
    found
}

/// The start and the check refuse alike, and write nothing.
#[track_caller]
fn refusal(cluster: &mut Cluster, directories: &Directories) -> StartError {
    let before = contents(cluster.path());
    let checked = Engine::check_directories(cluster.settings(1), directories).unwrap_err();
    let error = start(cluster, directories).unwrap_err();
    assert_eq!(checked.to_string(), error.to_string());
    assert!(contents(cluster.path()) == before, "{error}");
    error
}

fn swap(cluster: &Cluster, one: &str, other: &str) {
    for (from, to) in [(one, "swapping"), (other, one), ("swapping", other)] {
        fs::rename(drive(cluster, from), drive(cluster, to)).unwrap();
    }
}

fn copy(cluster: &Cluster, from: &str, to: &str) {
    let paths = [from, to].map(|name| drive(cluster, name));
    assert!(Command::new("cp").arg("-a").args(paths).status().unwrap().success());
}

/// Moves the node's settings to a folder with the data directory and three drives.
fn enter(cluster: &mut Cluster, folder: &str) -> Directories {
    let [data, a, b, s] = ["data", "a", "b", "s"].map(|name| format!("{folder}/{name}"));
    cluster.settings(1).dir = drive(cluster, &data);
    directories(cluster, &[&a, &b], Some(&s))
}

/// A stopped node in the folder `original`. The drives of release 0.1.3 do not name their data directory.
fn node_in_folder(is_released: bool) -> Cluster {
    let (mut cluster, _) = node(&[], None);
    cluster.shutdown(1);
    let listed = enter(&mut cluster, "original");
    fs::rename(drive(&cluster, "node-1"), drive(&cluster, "original/data")).unwrap();
    assert_starts_whole(&mut cluster, &listed);
    cluster.shutdown(1);
    for path in contents(cluster.path()).keys().filter(|path| is_released && path.ends_with("last-boot")) {
        fs::write(path, &fs::read(path).unwrap()[..12]).unwrap();
    }
    cluster
}

#[test]
fn copied_or_renamed_folder_uses_only_its_own_drives() {
    for (is_released, cores) in [(false, 2), (true, 3)] {
        let mut cluster = node_in_folder(is_released);
        let before = contents(&drive(&cluster, "original"));
        copy(&cluster, "original", "copy");
        let listed = enter(&mut cluster, "copy");
        cluster.settings(1).cores = cores;
        assert_starts_whole(&mut cluster, &listed);
        cluster.set_in_each(1..=GROUPS, "b", "of the copy");
        cluster.shutdown(1);
        assert!(contents(&drive(&cluster, "original")) == before);

        fs::rename(drive(&cluster, "original"), drive(&cluster, "renamed")).unwrap();
        let listed = enter(&mut cluster, "renamed");
        Engine::init(cluster.settings(1)).unwrap();
        Engine::check_directories(cluster.settings(1), &listed).unwrap();
        assert_starts_whole(&mut cluster, &listed);
    }
}

#[test]
fn copy_without_its_drives_leaves_those_to_the_original() {
    for is_released in [false, true] {
        let mut cluster = node_in_folder(is_released);
        let before = contents(&drive(&cluster, "original"));
        let [same, empty] = ["original", "copy"].map(|folder| enter(&mut cluster, folder));
        copy(&cluster, "original/data", "copy/data");
        if is_released {
            // It looks like a change of drives.
            assert_starts_whole(&mut cluster, &empty);
            assert!(contents(&drive(&cluster, "original")) == before);
            continue;
        }
        for listed in [&same, &empty, &Directories::default()] {
            assert!(matches!(refusal(&mut cluster, listed), StartError::Drive(DriveError::Shared { .. })));
        }
        fs::rename(drive(&cluster, "original/data"), drive(&cluster, "retired")).unwrap();
        assert_starts_whole(&mut cluster, &same);
    }
}

#[test]
fn copy_of_a_released_directory_takes_the_same_drives_only_on_request() {
    for flag in ["-a", "-r"] {
        let mut cluster = node_in_folder(true);
        let [same, _] = ["original", "copy"].map(|folder| enter(&mut cluster, folder));
        let [from, to] = ["original/data", "copy/data"].map(|name| drive(&cluster, name));
        let begun = drive(&cluster, "copy").metadata().unwrap().created().unwrap();
        // The clock of a file system is coarse.
        eventually("a copy that is younger than its original", || {
            let _ = fs::remove_dir_all(&to);
            assert!(Command::new("cp").arg(flag).args([&from, &to]).status().unwrap().success());
            (to.metadata().unwrap().created().unwrap() > begun).then_some(())
        });
        let error = refusal(&mut cluster, &Directories::default());
        assert!(matches!(error, StartError::Drive(DriveError::NotCopied { .. })), "{flag}: {error}");
        for _drive in 0..3 {
            let error = refusal(&mut cluster, &same).to_string();
            let advice = error.split('`').nth(1).unwrap();
            assert!(Command::new("sh").args(["-c", advice]).status().unwrap().success(), "{error}");
        }
        assert_starts_whole(&mut cluster, &same);
    }
}

#[test]
fn older_copy_of_a_drive_does_not_take_its_place() {
    let (mut cluster, listed) = node(&["a"], None);
    cluster.shutdown(1);
    copy(&cluster, "a", "old");
    assert_starts_whole(&mut cluster, &listed);
    cluster.shutdown(1);
    directories(&cluster, &["unmounted"], None);
    let old = directories(&cluster, &["old"], None);
    swap(&cluster, "a", "unmounted");
    assert!(matches!(refusal(&mut cluster, &old), StartError::Drive(DriveError::Older { .. })));
    swap(&cluster, "a", "unmounted");
    assert_starts_whole(&mut cluster, &old);
}

#[test]
fn parts_follow_the_directories_through_changes_of_drives_and_cores() {
    let (mut cluster, none) = node(&[], None);
    for (cores, logs, snapshots, expected, of_snapshots) in [
        (2, &["node-1", "a"][..], Some("s"), &["node-1", "a"][..], "s"),
        (3, &["a", "b"], None, &["a", "b", "a"], "s"),
        (3, &["c", "b", "a"], Some("a"), &["a", "b", "c"], "a"),
        (2, &[], None, &["a", "b"], "a"),
        (2, &["node-1"], Some("node-1"), &["node-1", "node-1"], "node-1"),
    ] {
        let directories = directories(&cluster, logs, snapshots);
        cluster.settings(1).cores = cores;
        assert_starts_whole(&mut cluster, &directories);
        assert_starts_whole(&mut cluster, &none);
        assert_eq!(places(&cluster, "core"), expected);
        assert_eq!(places(&cluster, "snapshots"), vec![of_snapshots; cores.into()]);
    }
    assert!(["a", "b", "c", "s"].iter().all(|name| contents(&drive(&cluster, name)).is_empty()));
}

#[test]
fn wrong_drives_are_named_and_refused_until_the_right_ones_are_back() {
    let (mut cluster, listed) = node(&["a", "b"], Some("s"));
    cluster.shutdown(1);
    for name in ["b", "s", "node-1"] {
        copy(&cluster, name, &format!("old-{name}"));
    }
    assert_starts_whole(&mut cluster, &listed);
    cluster.shutdown(1);
    directories(&cluster, &["unmounted", "foreign/logdrive-7-9", "wiped"], None);
    for (name, stand_in, words, named) in [
        ("b", "unmounted", "is missing, or is another one", "b"),
        ("s", "unmounted", "remove the links", "s"),
        ("a", "b", "replace the node", "a"),
        ("b", "foreign", "belongs to node 9 of cluster 7", "b"),
        ("b", "old-b", "is an older copy, from start 1", "b"),
        ("s", "old-s", "is an older copy, from start 1", "s"),
        ("node-1", "old-node-1", "has seen start 2", "a"),
        ("node-1", "wiped", "has seen start 2", "a"),
    ] {
        swap(&cluster, name, stand_in);
        cluster.settings(1).bootstrap = true;
        let error = refusal(&mut cluster, &listed).to_string();
        let named = format!("the drive at {} ", drive(&cluster, named).display());
        assert!(error.contains(words) && error.starts_with(&named), "{error}");
        swap(&cluster, name, stand_in);
    }
    // Taking a lost drive off the list does not bring the node back without that log.
    swap(&cluster, "b", "unmounted");
    let fewer = directories(&cluster, &["a"], None);
    assert!(matches!(refusal(&mut cluster, &fewer), StartError::Drive(DriveError::Missing { .. })));
    let link = drive(&cluster, "node-1/core-1");
    fs::rename(&link, drive(&cluster, "link")).unwrap();
    assert!(refusal(&mut cluster, &fewer).to_string().contains("this log is missing"));
    fs::rename(drive(&cluster, "link"), &link).unwrap();
    swap(&cluster, "b", "unmounted");

    for (name, words) in [("none", "cannot write to"), ("foreign", "node 9"), ("node-1/x", "inside the data")]
    {
        let mut more = listed.clone();
        more.logs.push(drive(&cluster, name));
        assert!(refusal(&mut cluster, &more).to_string().contains(words), "{name}");
    }
    assert_starts_whole(&mut cluster, &listed);
}

#[test]
fn running_node_watches_its_other_drives() {
    let (mut cluster, listed) = node(&["a", "b"], Some("s"));
    let real = |cluster: &Cluster, name| cluster.settings[0].dir.join(name).canonicalize().unwrap();
    let (snapshots, log) = (real(&cluster, "snapshots-0"), real(&cluster, "core-1"));
    eventually("the snapshots are gone", || fs::remove_dir_all(&snapshots).ok());
    cluster.shutdown(1);
    assert_starts_whole(&mut cluster, &listed);

    eventually("the log is gone", || fs::remove_dir_all(&log).ok());
    let fatal = eventually("the node stops", || cluster.engine(1).failure());
    assert!(matches!(fatal, Fatal::FileLost { is_put_back: true, .. }), "{fatal}");
    assert_starts_whole(&mut cluster, &listed);

    fs::rename(drive(&cluster, "b"), drive(&cluster, "away")).unwrap();
    let fatal = eventually("the node stops", || cluster.engine(1).failure());
    assert!(matches!(fatal, Fatal::FileLost { is_put_back: false, .. }), "{fatal}");
    assert!(!drive(&cluster, "b").exists());
}

#[test]
fn link_made_by_hand_stays_until_directories_are_named() {
    let (mut cluster, none) = node(&[], None);
    cluster.shutdown(1);
    let (link, own) = (drive(&cluster, "node-1/core-1"), drive(&cluster, "own"));
    fs::rename(&link, &own).and_then(|()| std::os::unix::fs::symlink(&own, &link)).unwrap();
    assert_starts_whole(&mut cluster, &none);
    assert_eq!(places(&cluster, "core"), ["node-1", "own"]);
    cluster.settings(1).cores = 3;
    assert!(start(&mut cluster, &none).unwrap_err().to_string().contains("is a link"));
    let behind = directories(&cluster, &["own"], None);
    assert!(matches!(refusal(&mut cluster, &behind), StartError::Drive(DriveError::BehindLink { .. })));
    let (listed, before) = (directories(&cluster, &["a"], None), contents(&own));
    assert_starts_whole(&mut cluster, &listed);
    assert!(places(&cluster, "core") == ["a"; 3] && contents(&own) == before);
}

#[test]
fn start_from_copies_takes_nothing_off_the_drives() {
    let (mut cluster, _) = node(&["a"], None);
    cluster.shutdown(1);
    let before = contents(&drive(&cluster, "a"));
    for (to, cores, recorded) in [("b", 2, None), ("a", 3, Some(2))] {
        let mut options = start_options(&directories(&cluster, &[to], None));
        (options.from_copies, cluster.settings(1).cores) = (Some("drill".to_owned()), cores);
        let refusal = Engine::start_with_options(cluster.settings(1).clone(), |_| KvMachine::new(), options)
            .unwrap_err();
        assert!(matches!(refusal, StartError::Drive(DriveError::CopyMoves { .. })), "{refusal}");
        assert_eq!(refusal.recorded_cores(), recorded);
        assert!(contents(&drive(&cluster, "a")) == before);
    }
}

#[test]
fn lost_snapshots_get_new_directories_before_the_start() {
    let (mut cluster, _) = node(&[], Some("a"));
    cluster.shutdown(1);
    (0..2).for_each(|core| fs::remove_file(drive(&cluster, &format!("node-1/snapshots-{core}"))).unwrap());
    let listed = directories(&cluster, &[], Some("b"));
    Engine::move_files(cluster.settings(1), &start_options(&listed)).unwrap();
    Engine::check_directories(cluster.settings(1), &listed).unwrap();
}

#[test]
fn store_moves_only_while_its_files_are_closed() {
    let (mut cluster, mut listed) = node(&[], None);
    cluster.shutdown(1);
    listed.store = directories(&cluster, &[], Some("a")).snapshots;
    let (file, options) = (drive(&cluster, "node-1/store/tree/rows"), start_options(&listed));
    fs::create_dir_all(file.parent().unwrap()).and_then(|()| fs::write(&file, "rows")).unwrap();
    let open = fs::File::open(&file).unwrap();
    let refusal = Engine::move_files(cluster.settings(1), &options).unwrap_err();
    assert!(matches!(refusal, StartError::Move { error, .. } if matches!(*error, CoresError::Open { .. })));
    drop(open);
    Engine::move_files(cluster.settings(1), &options).unwrap();
    assert!(file.canonicalize().unwrap().starts_with(drive(&cluster, "a")));
    assert_eq!(fs::read(&file).unwrap(), b"rows");

    // The link follows the settings to a copy of the drive and back, but not beneath an open file.
    assert_starts_whole(&mut cluster, &listed);
    cluster.shutdown(1);
    copy(&cluster, "a", "b");
    fs::rename(drive(&cluster, "a"), drive(&cluster, "unmounted")).unwrap();
    listed.store = Some(drive(&cluster, "b"));
    Engine::move_files(cluster.settings(1), &start_options(&listed)).unwrap();
    let open = fs::File::create(&file).unwrap();
    fs::rename(drive(&cluster, "unmounted"), drive(&cluster, "a")).unwrap();
    assert!(matches!(Engine::move_files(cluster.settings(1), &options), Err(StartError::Move { .. })));
    drop(open);
    Engine::move_files(cluster.settings(1), &options).unwrap();
    assert_eq!(fs::read(file).unwrap(), b"rows");
}

#[test]
fn restore_writes_to_the_drives_and_can_be_repeated() {
    let mut old = Cluster::new(1, 1, 2);
    Machines::InMemory.restart(&mut old);
    add(&old, 2, b'a');
    let backups = old.path().join("backups");
    take_backup(&old, &backups);
    let (mut cluster, mut options) = (new_cluster(1, 2, 2), options(None, None));
    options.directories = directories(&cluster, &["a", "b"], Some("b"));
    restore_all(&cluster, &backups, &options);
    // As after a crash before its last step.
    fs::rename(drive(&cluster, "node-1/restored"), drive(&cluster, "node-1/restoring")).unwrap();
    options.directories.logs.remove(0);
    restore_all(&cluster, &backups, &options);
    assert!(places(&cluster, "core") == ["b"; 2] && contents(&drive(&cluster, "a")).is_empty());
    // Its logs must be converted, although it has never started.
    cluster.settings(1).cores = 1;
    Machines::InMemory.restart(&mut cluster);
    assert_eq!(count(&cluster, 2, b'a'), (2, 1));
}
