//! Backups of earlier versions must stay restorable. To write this version's fixture into a new directory, run
//! `LOGDRIVE_WRITE_FIXTURE=1 cargo test -p logdrive restore::fixture`.

use std::path::{Path, PathBuf};

use logdrive::maintenance::archive::verify;
use logdrive::runtime::RestoreError;
use logdrive_testkit::threads::Cluster;

use super::common::{Machines, new_cluster, options, restore_all, restore_node};
use super::live::{assert_history, write_history};

const VERSION: u32 = 2;

fn path(version: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/backup-v{version}"))
}

#[test]
fn backups_of_every_version_are_restored() {
    if std::env::var_os("LOGDRIVE_WRITE_FIXTURE").is_some() && !path(VERSION).exists() {
        let mut cluster = Cluster::new(1, 1, 2);
        Machines::InMemory.restart(&mut cluster);
        write_history(&cluster, &path(VERSION));
    }
    for dir in (1..=VERSION).map(path) {
        let verified = verify(&dir, None, &mut |_, _| ()).unwrap();
        assert_eq!((verified.intact.len(), verified.bad_files), (2, Vec::new()));
        for backup in [1, 2] {
            let mut cluster = new_cluster(1, 2, 2);
            restore_all(&cluster, &dir, &options(Some(backup), None));
            Machines::InMemory.restart(&mut cluster);
            assert_history(&cluster, backup);
        }
    }
}

#[test]
fn snapshots_beyond_the_memory_are_refused_before_the_directory_exists() {
    let (cluster, mut options) = (new_cluster(1, 2, 2), options(None, None));
    let mut restore_in = |memory_bytes| {
        options.memory_bytes = Some(memory_bytes);
        restore_node(&cluster.settings[0], &path(VERSION), &options)
    };
    let Err(RestoreError::TooLarge { bytes, memory_bytes: 1 }) = restore_in(1) else { panic!("not refused") };
    assert!(!cluster.settings[0].dir.exists());
    assert!(restore_in(bytes).unwrap().bytes > bytes, "entries need not fit");
}
