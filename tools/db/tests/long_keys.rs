//! Ranges whose keys are as long as they can be, and differ only at their ends.

use std::ops::ControlFlow;
use std::time::Duration;

use logdrive::maintenance::{BackupOptions, backup};
use logdrive_catalog::{Change, Command};
use logdrive_db::{Client, Login, Server};
use logdrive_testkit_base::child::test_command;
use logdrive_testkit_base::wait::{now, patience, retry};

use crate::cluster::{CLUSTER, Cluster};
use crate::dev::{PROGRAM, run_if_child};
use crate::shelf::Shelf;

const ROWS: usize = 40;
const PAUSE: Duration = Duration::from_millis(20);
const BY_HAND: &str = "[ranges]\nautomatic = false\n";

fn key(number: usize) -> Vec<u8> {
    format!("{number:04096}").into()
}

async fn fill(client: &Client) {
    for number in 0..ROWS {
        client.write(key(number), "add 1").await.unwrap();
    }
}

async fn assert_rows(client: &Client) {
    let (mut up, mut down) = (client.scan("", None), client.scan("", None).rev());
    for number in 0..ROWS {
        assert!(up.next().await.unwrap() == Some((key(number), b"1".to_vec())), "row {number}");
        assert!(down.next().await.unwrap().unwrap().0 == key(ROWS - 1 - number), "row {number} from the end");
    }
    assert!(up.next().await.unwrap().is_none() && down.next().await.unwrap().is_none());
}

async fn await_ranges(client: &Client, is_wanted: impl Fn(usize) -> bool) -> Vec<u64> {
    let (ranges, deadline) = (client.ranges().unwrap(), now() + patience());
    loop {
        let listed = ranges.list_by(b"", deadline).await.unwrap_or_default();
        if is_wanted(listed.len()) {
            return listed.iter().map(|range| range.group).collect();
        }
        assert!(now() < deadline, "there are {} ranges", listed.len());
        tokio::time::sleep(PAUSE).await;
    }
}

/// Waits for earlier changes of the same ranges.
async fn request(client: &Client, change: Change) {
    let (ranges, deadline) = (client.ranges().unwrap(), now() + patience());
    for token in 1.. {
        let mut request = ranges.catalog_by(deadline).await.unwrap().request(token);
        request.changes.push(change.clone());
        let Err(refusal) = ranges.submit_by(&Command::Request(request), deadline).await.unwrap() else {
            return;
        };
        assert!(now() < deadline, "{refusal}");
        tokio::time::sleep(PAUSE).await;
    }
}

#[tokio::test]
#[ignore = "long"]
async fn range_splits_by_itself_and_feed_follows() {
    let policy = "[ranges]\nautomatic = true\nbytes_max = \"64 KiB\"\ninterval_ms = 100\n";
    let cluster = Cluster::describe(1, policy).found();
    let client = cluster.client(Login::default()).await;
    let mut feed = client.feed("test", "", None, None).await.unwrap();
    fill(&client).await;
    await_ranges(&client, |count| count >= 3).await;
    assert_rows(&client).await;
    fill(&client).await;
    let mut changes = 0;
    while changes < 2 * ROWS {
        changes += tokio::time::timeout(patience(), feed.next()).await.unwrap().unwrap().len();
    }
    let token = feed.token();
    drop(feed);
    client.feed("test", "", None, Some(&token)).await.unwrap();
}

#[tokio::test]
#[ignore = "long"]
async fn ranges_survive_a_restart_a_move_a_merge_and_a_restore() {
    run_if_child(Server::new(Shelf).into_lower());
    let mut cluster = Cluster::describe(3, BY_HAND).found();
    let client = cluster.client(Login::default()).await;
    fill(&client).await;
    client.split_at([key(0)[..256].to_vec(), key(11), key(22)]).await.unwrap();
    cluster.nodes.fill_with(|| None);
    (0..3).for_each(|at| cluster.start(at));
    assert_rows(&client).await;

    let groups = await_ranges(&client, |count| count == 4).await;
    request(&client, Change::Move { group: groups[2], voters: vec![3] }).await;
    // This moves it back first, in snapshots.
    request(&client, Change::Merge { group: groups[1], upper: groups[2] }).await;
    await_ranges(&client, |count| count == 3).await;
    assert_rows(&client).await;

    let (dir, options) = (cluster.dir.path().join("backups"), BackupOptions::default());
    let engine = cluster.nodes[0].as_ref().unwrap().lower().engine();
    retry("a backup", || backup(&mut engine.transport(), &dir, &options, &mut |_| ControlFlow::Continue(())));
    let mut restored = Cluster::describe(1, BY_HAND);
    let text = std::fs::read_to_string(restored.config(0)).unwrap();
    std::fs::write(restored.config(0), text.replace(&format!("cluster = {CLUSTER}"), "cluster = 99"))
        .unwrap();
    let mut command = test_command("long_keys::ranges_survive_a_restart_a_move_a_merge_and_a_restore");
    command.args(["--", PROGRAM, "restore", "--config"]).arg(restored.config(0)).arg(&dir);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    restored.start(0);
    let client = restored.client(Login::default()).await;
    await_ranges(&client, |count| count == 3).await;
    assert_rows(&client).await;
}
