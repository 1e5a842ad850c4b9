//! The three data directories that every case starts from.

use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape};

use super::image::Image;
use super::kinds::Store;
use super::model::{Client, Model};

pub(super) const VICTIM: usize = 0;
pub(super) const INTACT: usize = 1;
pub(super) const LAGGING: usize = 2;

macro_rules! settings {
    ($more:literal) => {
        concat!(
            "[log]\nsegment_bytes = \"1 MiB\"\nbatch_bytes = \"64 KiB\"\nbudget_bytes = \"32 MiB\"\n",
            "durable_writes = \"dsync\"\nscrub_interval_s = 1\n",
            "[limits]\npayload_bytes = \"64 KiB\"\ncache_bytes = \"1 MiB\"\n[clients]\npark_ms = 1\n",
            $more
        )
    };
}

pub(super) fn shape(store: Store) -> Shape {
    let (groups, more) = match store {
        // Enough groups for a bundle. The log keeps nothing that a snapshot has.
        Store::Memory => (12, settings!("[snapshots]\nkeep_trailing_entries = 0\n")),
        // The first group's log reaches back into the newest table, but not into the oldest.
        Store::Disk => (
            3,
            settings!(
                "[snapshots]\nkeep_trailing_entries = 280\n\
                 [store]\nengine = \"disk\"\nmemory_bytes = \"4 MiB\"\nreserve_bytes = 0\n"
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
        let (mut model, nodes) = (Model::new(cluster.shape.groups), &mut cluster.nodes);
        let mut client = Client::of_leaders(nodes);
        wait_for("a bundle with a predecessor", || {
            model.write_round(&mut client);
            snapshot_all(&nodes[VICTIM], &model);
            let image = Image::read(&nodes[VICTIM].dir);
            let bundles = image.0.keys().filter(|path| path.ends_with(".bundle"));
            (store == Store::Disk || bundles.count() >= 2).then_some(())
        });
        wait_until_applied(&nodes[LAGGING], &model);
        nodes[LAGGING].stop();

        write_stage(nodes, &mut model, 0..100);
        nodes[VICTIM].stop();
        let earlier_boot = Image::read(&nodes[VICTIM].dir);
        nodes[VICTIM].spawn(false);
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

fn write_stage(nodes: &[Node], model: &mut Model, steps: std::ops::Range<u64>) {
    let mut client = Client::of_leaders(nodes);
    model.write_round(&mut client);
    model.write_bulk(&mut client, steps);
    model.write_round(&mut client);
    snapshot_first_group(&nodes[VICTIM], model);
}

/// Copies the running victim's directory. Then writes until the copy is outdated, and both nodes have recorded that of each other.
pub(super) fn copy_and_go_on(store: Store, nodes: &[Node], model: &mut Model) -> Image {
    let copy = nodes[VICTIM].while_frozen(|| Image::read(&nodes[VICTIM].dir));
    let mut client = Client::of_leaders(nodes);
    let records = || [VICTIM, INTACT].map(|node| std::fs::read(nodes[node].dir.join("peers")).unwrap());
    // The first change may be from before the copy.
    for _ in 0..2 {
        let before = records();
        model.write_round(&mut client);
        wait_for("new records of the peers", || {
            records().iter().zip(&before).all(|(now, before)| now != before).then_some(())
        });
    }
    if store == Store::Disk {
        snapshot_first_group(&nodes[VICTIM], model);
    }
    copy
}

/// Waits until the node's own replicas have exactly the acknowledged writes.
pub(super) fn wait_until_applied(node: &Node, model: &Model) {
    let mut client = Client::of_replicas(node);
    for group in &model.groups {
        retry(&format!("the right data on node {}", node.id), || {
            group.compare(&mut client)?.map_or(Ok(()), Err)
        });
    }
}

/// On disk, this syncs the store.
fn snapshot_first_group(node: &Node, model: &Model) {
    wait_until_applied(node, model);
    let mut connection = node.connect().unwrap();
    retry("a snapshot", || snapshot(1).exec(&mut connection));
}

/// Only requests that arrive together share a bundle.
fn snapshot_all(node: &Node, model: &Model) {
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
