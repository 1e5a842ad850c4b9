//! `logdrive recover` while a feed keeps a merged group of hash slots.

use futures_lite::future::block_on;
use logdrive::GroupId;
use logdrive::core::HOLD_FROM_NOW;
use logdrive::runtime::StartOptions;
use logdrive_server::config::{Machine, Program, load_for_command};
use logdrive_testkit_base::wait::{now, patience, retry};
use logdrive_testkit_processes::Cluster;

use super::admin::{DONE, UNWELL};
use super::placement::{done, restart};
use super::recovery::{PARTS, await_deletion, catalog_map, destroy, read, recover, settle, start, write};

/// No command sets a hold, so node 1 runs in this process for a moment.
fn hold(cluster: &mut Cluster, group: u64) {
    cluster.nodes[0].stop();
    let config = load_for_command(&Program::redis("test"), &cluster.nodes[0].config, Machine::This).unwrap();
    let engine = retry("the engine", || {
        let mut options = StartOptions::default();
        options.build = config.program.build.clone();
        logdrive_redis::start_engine_with_options(config.engine.clone(), None, options)
    });
    let client = engine.client(GroupId(group));
    retry("the hold", || {
        block_on(client.hold_changes_by("mirror", HOLD_FROM_NOW, u64::MAX, now() + patience()))
    });
    drop(engine);
    restart(cluster, &[0]);
}

/// Group 3 has been merged, and 4 split off at its first slot. Node 2, which is down, has a catalog that knows of neither.
fn split_again_behind_the_catalog() -> Cluster {
    let mut cluster = start(4, 2, "");
    for line in ["split 1", "move --catalog --to 2,3,4", "move 1,2,3 --to 1"] {
        done(&cluster, &format!("group {line}"));
    }
    await_deletion(&cluster, &[1], &[1, 2, 3]);
    hold(&mut cluster, 3);
    write(&cluster, "a");
    settle(&cluster);
    cluster.nodes[1].kill();
    done(&cluster, "group merge 3");
    done(&cluster, "group split 1");
    write(&cluster, "b");
    assert!(done(&cluster, "feed list").to_string().contains("mirror"));
    cluster
}

#[test]
#[ignore = "long"]
fn catalog_that_missed_a_merge_and_a_split_lists_the_new_group() {
    let mut cluster = split_again_behind_the_catalog();
    destroy(&mut cluster, &[2, 3]);
    restart(&mut cluster, &[1]);
    recover(&cluster, "--lost 3,4", DONE);
    assert_eq!(catalog_map(&cluster), [(0, 4096, 1), (4096, 8192, 4), (8192, 16_384, 2)]);
    assert_eq!(read(&cluster), "b".repeat(PARTS));
}

#[test]
#[ignore = "long"]
fn slots_are_served_if_the_new_group_is_lost() {
    let mut cluster = split_again_behind_the_catalog();
    done(&cluster, "group move 4 --to 3");
    await_deletion(&cluster, &[0], &[4]);
    destroy(&mut cluster, &[2, 3]);
    restart(&mut cluster, &[1]);
    assert_eq!(recover(&cluster, "--lost 3,4", UNWELL)["slots_down"], 4096);
    recover(&cluster, "--empty-lost-slots", DONE);
    assert_eq!(catalog_map(&cluster), [(0, 4096, 1), (4096, 8192, 5), (8192, 16_384, 2)]);
    assert_eq!(read(&cluster), "bbbb....bbbbbbbb");
    write(&cluster, "c");
    done(&cluster, "group merge all");
    assert_eq!(read(&cluster), "c".repeat(PARTS));
}
