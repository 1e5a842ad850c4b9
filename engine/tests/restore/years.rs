//! A directory that gets a backup and a prune every day.

use std::num::NonZeroUsize;
use std::path::Path;

use futures_lite::future::block_on;
use logdrive::maintenance::archive::prune;
use logdrive_testkit::temp_dir;
use logdrive_testkit::threads::Cluster;

use super::common::{Machines, count, new_cluster, options, restore_all};
use super::live::take_backup;

/// The number of files under a directory, and their bytes.
fn size(dir: &Path) -> [u64; 2] {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let sizes =
        entries.map(|path| if path.is_dir() { size(&path) } else { [1, path.metadata().unwrap().len()] });
    sizes.fold([0, 0], |sum, one| [sum[0] + one[0], sum[1] + one[1]])
}

/// Group 1 gets small writes and few snapshots, and group 2 large writes and many.
fn stays_in_proportion(is_on_disk: bool, days: u64) {
    let (backups, mut old, mut machines) = (temp_dir(), Cluster::new(1, 1, 2), Machines::new(is_on_disk));
    old.settings(1).core.snapshots.keep_trailing_entries = 100;
    machines.restart(&mut old);
    for day in 1..=days {
        for (group, bytes, snapshot_every) in [(1, 10, 170), (2, 2_000, 7)] {
            old.propose(group, &[&b"#a"[..], &vec![day as u8; bytes]].concat());
            if day % snapshot_every == 0 {
                block_on(old.group(1, group).snapshot()).unwrap();
            }
        }
        take_backup(&old, backups.path());
        prune(backups.path(), NonZeroUsize::MIN, &mut |_, _| ()).unwrap();
        if day % 25 == 0 {
            let fresh = temp_dir();
            take_backup(&old, fresh.path());
            let (kept, fresh) = (size(backups.path()), size(fresh.path()));
            assert!(
                kept[0] <= 3 * fresh[0] && kept[1] <= 3 * fresh[1],
                "day {day}: {kept:?} against {fresh:?}"
            );
        }
        if day % 125 == 0 {
            let mut new = new_cluster(1, 1, 2);
            restore_all(&new, backups.path(), &options(None, None));
            Machines::new(is_on_disk).restart(&mut new);
            assert_eq!(
                [1, 2].map(|group| count(&new, group, b'a')),
                [1, 2].map(|group| count(&old, group, b'a'))
            );
            machines.restart(&mut old);
        }
    }
}

#[test]
#[ignore = "long"]
fn five_hundred_backups_stay_in_proportion_and_restore() {
    stays_in_proportion(false, 500);
}

#[test]
#[ignore = "long"]
fn backups_of_a_machine_on_disk_stay_in_proportion_and_restore() {
    stays_in_proportion(true, 125);
}
