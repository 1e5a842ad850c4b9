//! The three data directories that every case starts from.

use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, logdrive};

use super::fields::{BUNDLED_GROUP, bundled_snapshot};
use super::image::Image;
use super::kinds::Store;
use super::model::{Client, Model};
use super::rows;
use crate::process::on_disk::start;
use crate::process::placement::wait_until_whole;
use crate::process::restore::{back_up, prepare_new};

pub(super) const VICTIM: usize = 0;
pub(super) const INTACT: usize = 1;
pub(super) const LAGGING: usize = 2;
const RANGES: u64 = 3;

macro_rules! settings {
    ($more:literal) => {
        concat!(
            // Few heartbeats and no transfers keep many clusters at a time cheap.
            "election_base_ms = 400\nelection_spread_ms = 100\nheartbeat_ms = 80\nbalance_leaders = false\n",
            "[log]\nsegment_bytes = \"1 MiB\"\nbatch_bytes = \"64 KiB\"\nbudget_bytes = \"32 MiB\"\n",
            "durable_writes = \"dsync\"\nscrub_interval_s = 3\n",
            "[limits]\npayload_bytes = \"64 KiB\"\ncache_bytes = \"1 MiB\"\n",
            $more
        )
    };
}

/// The cluster on disk comes from a restore, which leaves a file of its own.
pub(super) fn start_cluster(store: Store) -> Cluster {
    if store == Store::Memory {
        return Cluster::start(shape(store));
    }
    if store == Store::Ordered {
        let mut cluster = Cluster::prepare(shape(store));
        cluster.nodes.iter_mut().for_each(|node| rows::spawn(node, true));
        cluster.nodes.iter_mut().for_each(Node::wait_ready);
        wait_until_whole(&cluster, 3);
        rows::Client::of_leaders(&cluster.nodes).split_into(RANGES);
        return cluster;
    }
    let (backups, mut source) =
        (logdrive_testkit::temp_dir(), prepare_new(Shape { nodes: 1, ..shape(store) }));
    start(&mut source.nodes, true);
    wait_until_whole(&source, 1);
    back_up(&source.nodes[0].clients, backups.path(), "1GiB");
    drop(source);
    let mut cluster = Cluster::prepare(shape(store));
    for node in &cluster.nodes {
        let output = logdrive(&[
            "restore",
            backups.path().to_str().unwrap(),
            "--config",
            node.config.to_str().unwrap(),
        ]);
        assert!(output.status.success(), "{output:?}");
    }
    start(&mut cluster.nodes, false);
    wait_until_whole(&cluster, 3);
    cluster
}

/// Starts a node that has its directory.
pub(super) fn spawn(store: Store, node: &mut Node) {
    if store == Store::Ordered { rows::spawn(node, false) } else { node.spawn(false) }
}

fn shape(store: Store) -> Shape {
    let (groups, more) = match store {
        // Enough groups for a bundle. The log keeps nothing that a snapshot has.
        Store::Memory => (
            BUNDLED_GROUP as u64,
            settings!("[snapshots]\nkeep_trailing_entries = 0\n[clients]\npark_ms = 1\n"),
        ),
        // The first group's log reaches back into the newest table, but not into the oldest.
        Store::Disk => (
            3,
            settings!(
                "[snapshots]\nkeep_trailing_entries = 280\n[clients]\npark_ms = 1\n\
                 [store]\nengine = \"disk\"\nmemory_bytes = \"4 MiB\"\nreserve_bytes = 0\n"
            ),
        ),
        Store::Ordered => (
            1,
            settings!(
                "[snapshots]\nkeep_trailing_entries = 280\n[ranges]\nautomatic = false\n\
                 [store]\nmemory_bytes = \"4 MiB\"\nreserve_bytes = 0\n"
            ),
        ),
    };
    Shape { groups, more, ..Shape::default() }
}

pub(super) struct Fixture {
    pub(super) store: Store,
    pub(super) model: Model,
    pub(super) nodes: Vec<Image>,
    /// Older copies of the victim. The lagging node has seen neither.
    pub(super) earlier_boot: Image,
    pub(super) earlier_writes: Image,
}

impl Fixture {
    pub(super) fn build(store: Store, cluster: &mut Cluster) -> Fixture {
        let groups = if store == Store::Ordered { RANGES } else { cluster.shape.groups };
        let (mut model, nodes) = (Model::new(store, groups), &mut cluster.nodes);
        if store == Store::Ordered {
            model.load(&rows::Client::of_leaders(nodes));
            snapshot_each(&nodes[VICTIM], &model, [1]);
        }
        model.write_round(&mut Client::of_leaders(store, nodes));
        if store == Store::Memory {
            write_snapshots(nodes, &mut model);
        }
        wait_until_applied(&nodes[LAGGING], &model);
        nodes[LAGGING].stop();

        write_stage(nodes, &mut model, 0..100);
        nodes[VICTIM].stop();
        let earlier_boot = Image::read(&nodes[VICTIM].dir);
        spawn(store, &mut nodes[VICTIM]);
        nodes[VICTIM].wait_ready();
        write_stage(nodes, &mut model, 100..180);
        let earlier_writes = copy_and_go_on(store, nodes, &mut model);
        retry("a file of every kind", || store.check_all_present(&Image::read(&nodes[VICTIM].dir)));
        nodes[INTACT].kill();
        nodes[VICTIM].stop();

        let nodes: Vec<_> = nodes.iter().map(|node| Image::read(&node.dir)).collect();
        store.check_all_present(&nodes[VICTIM]).unwrap();
        [&nodes[VICTIM], &nodes[LAGGING], &earlier_boot]
            .iter()
            .for_each(|image| store.check_all_known(image).unwrap());
        Fixture { store, model, nodes, earlier_boot, earlier_writes }
    }

    pub(super) fn victim(&self) -> &Image {
        &self.nodes[VICTIM]
    }
}

/// Gives the second group a snapshot file, and the later ones a bundle. A start could do without them while the first segment exists.
fn write_snapshots(nodes: &[Node], model: &mut Model) {
    let (victim, mut client) = (&nodes[VICTIM], Client::of_leaders(model.store, nodes));
    for _ in 0..2 {
        model.groups[1].count(&mut client, "counter");
        snapshot_each(victim, model, [2]);
    }
    wait_for("a bundle with a predecessor", || {
        model.groups[2..].iter_mut().for_each(|group| group.count(&mut client, "counter"));
        snapshot_together(victim, model);
        let image = Image::read(&victim.dir);
        image.0.keys().filter_map(|path| bundled_snapshot(image.bytes(path))).nth(1)
    });
    wait_for("the first segment to be recycled", || {
        model.write_bulk(&mut client, 200..216);
        snapshot_each(
            victim,
            model,
            (1..=model.groups.len() as u64).chain([logdrive_catalog::CATALOG_GROUPS.start]),
        );
        (!victim.dir.join("core-0/wal-0000000000000001.seg").exists()).then_some(())
    });
    // For a second after many snapshots at once, single ones go into bundles too.
    let newest = Store::Memory.kinds().find(|kind| kind.name == "newest-snapshot").unwrap();
    let newest_file = || newest.find(&Image::read(&victim.dir)).map(str::to_owned);
    let before = newest_file();
    wait_for("a snapshot in a file of its own", || {
        model.groups[0].count(&mut client, "counter");
        snapshot_each(victim, model, [1]);
        (newest_file() > before).then_some(())
    });
}

fn write_stage(nodes: &[Node], model: &mut Model, steps: std::ops::Range<u64>) {
    let mut client = Client::of_leaders(model.store, nodes);
    model.write_round(&mut client);
    if model.store == Store::Ordered {
        model.change_loaded(&mut client);
    }
    model.write_bulk(&mut client, steps);
    model.write_round(&mut client);
    snapshot_each(&nodes[VICTIM], model, [1]);
}

/// Copies the running victim's directory. Then writes until the copy is outdated, and its manifest and its peer have recorded that.
pub(super) fn copy_and_go_on(store: Store, nodes: &[Node], model: &mut Model) -> Image {
    let copy = nodes[VICTIM].while_frozen(|| Image::read(&nodes[VICTIM].dir));
    let mut client = Client::of_leaders(model.store, nodes);
    let files = [(VICTIM, "manifest-a"), (VICTIM, "manifest-b"), (VICTIM, "peers"), (INTACT, "peers")];
    let records = || files.map(|(node, name)| std::fs::read(nodes[node].dir.join(name)).unwrap());
    // The first change may be from before the copy.
    for _ in 0..2 {
        let before = records();
        model.write_round(&mut client);
        wait_for("new records of the logs' ends", || {
            records().iter().zip(&before).all(|(now, before)| now != before).then_some(())
        });
    }
    if store != Store::Memory {
        snapshot_each(&nodes[VICTIM], model, [1]);
    }
    copy
}

/// Waits until the node's own replicas have exactly the acknowledged writes.
pub(super) fn wait_until_applied(node: &Node, model: &Model) {
    let mut client = Client::of_replicas(model.store, node);
    for group in &model.groups {
        retry(&format!("the right data on node {}", node.id), || {
            group.compare(&mut client)?.map_or(Ok(()), Err)
        });
    }
}

/// On disk, this syncs the store.
fn snapshot_each(node: &Node, model: &Model, groups: impl IntoIterator<Item = u64>) {
    wait_until_applied(node, model);
    let mut connection = node.connect().unwrap();
    groups.into_iter().for_each(|group| retry("a snapshot", || snapshot(group).exec(&mut connection)));
}

/// Only requests that arrive together share a bundle.
fn snapshot_together(node: &Node, model: &Model) {
    wait_until_applied(node, model);
    let mut connections: Vec<_> = model.groups.iter().map(|_| node.connect().unwrap()).collect();
    node.while_frozen(|| {
        for (connection, group) in connections.iter_mut().zip(1..) {
            connection.send_packed_command(&snapshot(group).get_packed_command()).unwrap();
        }
    });
    connections.iter_mut().for_each(|connection| _ = connection.recv_response().unwrap());
}

fn snapshot(group: u64) -> redis::Cmd {
    redis::cmd("LOGDRIVE").arg("GROUP").arg("SNAPSHOT").arg(group).clone()
}
