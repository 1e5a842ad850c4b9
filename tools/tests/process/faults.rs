//! For each fault, `doctor` names it and `status` gives its verdict on every node that can be asked. Afterwards both find nothing.
//!
//! Tests of one subject check their own faults in the same way: memory, open files, clocks, certificates, stores and recoveries.

use std::os::unix::fs::FileExt;
use std::time::Duration;

use logdrive_testkit_base::mounting_tests;
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Addresses, Cluster, Mounted, Node, Shape, edit};
use redis::Commands;
use rustix::process::Signal;

use super::doctor::{
    bootstrap, has_findings, json, relay_peers, small, wait_for_findings, wait_for_no_findings,
};
use super::full_disks::SMALL;
use super::identity::copy;
use super::log::find;
use super::metrics::get;
use super::placement::{done, restart};
use super::relay::Relay;

struct Fault {
    name: &'static str,
    begin: fn(&mut Lab),
    /// Runs before each look at the cluster.
    meanwhile: fn(&mut Lab),
    /// The ids of the nodes that can be asked.
    asked: &'static [usize],
    /// Each code, with words of that finding.
    findings: &'static [(&'static str, &'static str)],
    /// Whether `status` must fail.
    is_unhealthy: bool,
    end: fn(&mut Lab),
}

/// What the rows leave out.
const FAULT: Fault = Fault {
    name: "",
    begin: |_| {},
    meanwhile: |_| {},
    asked: &[1, 2, 3],
    findings: &[],
    is_unhealthy: true,
    end: |lab| lab.lose(0, |_, _| true),
};

const CUTS: &[Fault] = &[
    Fault {
        name: "partition",
        begin: |lab| {
            wait_for("leaders on node 3", || lab.node(3).count("leaders").filter(|leaders| *leaders > 0));
            lab.lose(100, |from, to| from == 3 || to == 3);
        },
        findings: &[
            ("link_down", "node 1 to node 3"),
            ("leader_unheard", "node 3"),
            ("term_drift", "on node 3"),
        ],
        ..FAULT
    },
    Fault {
        name: "all cut from all",
        begin: |lab| lab.lose(100, |_, _| true),
        findings: &[("link_down", "node 1 to node 2"), ("no_leader", "6 of 6 groups")],
        ..FAULT
    },
];

const PARTIAL_CUTS: &[Fault] = &[
    Fault {
        name: "one-way cut",
        begin: |lab| lab.lose(100, |from, to| (from, to) == (2, 1)),
        findings: &[("link_down", "node 1 to node 2")],
        ..FAULT
    },
    Fault {
        name: "ring, in which only node 2 reaches both others",
        begin: |lab| lab.lose(100, |from, to| from != 2 && to != 2),
        findings: &[("link_down", "node 1 to node 3")],
        ..FAULT
    },
];

const BAD_LINKS: &[Fault] = &[
    Fault {
        name: "flapping",
        meanwhile: |lab| {
            lab.relays.iter().filter(|(ends, _)| *ends == (1, 2)).for_each(|(_, relay)| relay.disconnect());
        },
        findings: &[("lossy_link", "contact was lost")],
        is_unhealthy: false,
        ..FAULT
    },
    Fault {
        name: "packet loss",
        begin: |lab| lab.lose(15, |from, to| from == 3 || to == 3),
        findings: &[("lossy_link", "were retransmitted")],
        is_unhealthy: false,
        ..FAULT
    },
];

const PROCESSES: &[Fault] = &[
    Fault {
        name: "kill",
        begin: |lab| lab.node(3).kill(),
        asked: &[1, 2],
        findings: &[("node_down", "Cannot reach node 3")],
        end: |lab| lab.start(&[3]),
        ..FAULT
    },
    Fault {
        name: "freeze",
        begin: |lab| lab.node(2).signal(Signal::STOP),
        asked: &[1, 3],
        findings: &[("node_down", "Cannot reach node 2")],
        end: |lab| lab.node(2).signal(Signal::CONT),
        ..FAULT
    },
    Fault {
        name: "loss of the majority",
        begin: |lab| {
            lab.node(1).stop();
            lab.node(2).kill();
        },
        asked: &[3],
        findings: &[("node_down", "Cannot reach nodes 1, 2"), ("no_leader", "needs 2 of 3 voters")],
        // All at once, which leaves nobody to ask.
        end: |lab| {
            lab.node(3).kill();
            assert!(json("doctor", lab.node(3))["error"].is_string());
            lab.start(&[1, 2, 3]);
        },
        ..FAULT
    },
];

const STARVED: &[Fault] = &[Fault {
    name: "starved CPU",
    begin: |lab| {
        wait_for("leaders on node 3", || lab.node(3).count("leaders").filter(|leaders| *leaders > 0));
        let [first, _, third] = &lab.cluster.nodes[..] else { unreachable!() };
        third.starve(|| {
            wait_for_findings(first, &[("node_slow", "node 3: its turns begin late")]);
            wait_for("no leaders on node 3", || third.count("leaders").filter(|leaders| *leaders == 0));
        });
    },
    asked: &[],
    // Other tests excuse this finding, since a busy machine can cause it.
    end: |lab| {
        _ = wait_for("the end of the finding", || has_findings(lab.node(1), &[("node_slow", "node 3")]).err())
    },
    ..FAULT
}];

const DIRECTORIES: &[Fault] = &[
    Fault {
        name: "wiped directory",
        begin: |lab| {
            lab.set_directory_aside();
            lab.node(1).spawn(true);
            lab.node(1).wait_ready();
        },
        findings: &[("node_refused", "wiped or swapped")],
        end: Lab::put_directory_back,
        ..FAULT
    },
    Fault {
        name: "old copy of a directory",
        begin: |lab| {
            let (dir, old) = (lab.node(1).dir.clone(), lab.node(1).dir.with_extension("old"));
            lab.node(1).stop();
            copy(&dir, &old);
            lab.start(&[1]);
            lab.node(1).wait_for_peers(2);
            lab.set_directory_aside();
            std::fs::rename(old, dir).unwrap();
            lab.start(&[1]);
        },
        findings: &[("node_refused", "restored backup")],
        end: Lab::put_directory_back,
        ..FAULT
    },
];

const SLOW_TRANSFERS: &str = "transfer_bytes_per_s = 1024\n";

const LAG: &[Fault] = &[Fault {
    name: "lagging member",
    begin: |lab| {
        lab.node(3).kill();
        let mut noise = vec![0; 500_000];
        std::io::Read::read_exact(&mut std::fs::File::open("/dev/urandom").unwrap(), &mut noise).unwrap();
        (0..2).for_each(|_| retry("a write", || lab.cluster.client().set("key", &noise)));
        for node in &lab.cluster.nodes[..2] {
            for group in 1..=lab.cluster.shape.groups {
                let snapshot = redis::cmd("LOGDRIVE").arg("GROUP").arg("SNAPSHOT").arg(group).clone();
                retry("a snapshot", || snapshot.exec(&mut node.connect().unwrap()));
            }
        }
        lab.start(&[3]);
    },
    findings: &[("catching_up", "node 3: needs snapshots")],
    end: |lab| {
        lab.cluster.nodes.iter_mut().for_each(Node::kill);
        lab.cluster.nodes.iter().for_each(|node| edit(&node.config, SLOW_TRANSFERS, ""));
        lab.start(&[1, 2, 3]);
    },
    ..FAULT
}];

const FLIPPED_BIT: &[Fault] = &[Fault {
    name: "flipped bit in the log",
    begin: |lab| {
        retry("a write", || lab.cluster.client().set::<_, _, ()>("key", "needle-in-the-log"));
        lab.cluster.wait_for_equal_digests();
        lab.node(3).stop();
        let (path, at) = find(&lab.node(3).dir, b"needle-in-the-log");
        std::fs::File::options().write(true).open(path).unwrap().write_all_at(b"N", at).unwrap();
        lab.start(&[3]);
        wait_for("the repair", || (lab.node(3).count("damaged") == Some(0)).then_some(()));
        lab.cluster.wait_for_equal_digests();
    },
    findings: &[("damage_found", "node 3: 1 damaged place")],
    end: |lab| {
        lab.node(3).stop();
        lab.start(&[3]);
    },
    ..FAULT
}];

const FULL_DISK: &[Fault] = &[Fault {
    name: "full disk",
    begin: |lab| lab.disk().fill(),
    meanwhile: |lab| lab.write(20),
    findings: &[("disk_full", "node 3: ")],
    end: |lab| lab.disk().make_room(),
    ..FAULT
}];

const POWER_CUTS: &[Fault] = &[
    Fault {
        name: "power loss",
        begin: |lab| {
            lab.node(3).kill();
            lab.disk().cut_power();
        },
        asked: &[1, 2],
        findings: &[("node_down", "Cannot reach node 3")],
        end: |lab| {
            lab.disk().restore_power();
            lab.start(&[3]);
        },
        ..FAULT
    },
    Fault {
        name: "dying disk",
        begin: |lab| lab.disk().cut_power(),
        meanwhile: |lab| lab.write(1),
        asked: &[1, 2],
        findings: &[("node_down", "Cannot reach node 3")],
        end: |lab| {
            assert!(!lab.node(3).wait_end().success());
            lab.disk().restore_power();
            lab.start(&[3]);
        },
        ..FAULT
    },
];

const REPLICAS: &[Fault] = &[
    Fault {
        name: "one replica on three nodes",
        begin: |lab| _ = done(&lab.cluster, "rebalance --replicas 1"),
        findings: &[("under_replicated", "rebalance --replicas 3")],
        end: |lab| _ = done(&lab.cluster, "rebalance --replicas 3"),
        ..FAULT
    },
    Fault {
        name: "dead voter that node 1 does not list",
        begin: |lab| {
            lab.node(3).kill();
            lab.unlist_node_3(1);
        },
        asked: &[1, 2],
        findings: &[("node_down", "Cannot reach node 3")],
        end: |lab| {
            lab.unlist_node_3(2);
            // Only the catalog still has the address.
            let evidence = format!("node 3 did not answer: {}", lab.node(3).clients);
            wait_for_findings(lab.node(1), &[("node_down", &evidence)]);
            lab.start(&[3]);
        },
        ..FAULT
    },
];

const MEMBERS: &[Fault] = &[
    Fault {
        name: "replaced member that is dead",
        begin: |lab| {
            super::members::join_another(&mut lab.cluster);
            lab.node(3).kill();
            done(&lab.cluster, "group replace all 3 4 --wait");
        },
        asked: &[1, 2, 4],
        findings: &[("node_down", "node remove 3")],
        end: |lab| _ = done(&lab.cluster, "node remove 3"),
        ..FAULT
    },
    Fault {
        name: "removed node that runs",
        begin: |lab| {
            let http = format!("127.0.0.1:{}", free_port());
            edit(&lab.node(3).config, "id = 3\n", &format!("id = 3\nmetrics = \"{http}\"\n"));
            lab.start(&[3]);
            wait_for("a failed probe", || {
                Some(get(&http, "/ready")).filter(|it| it.0 == 503 && it.1.contains("removed"))
            });
            assert_eq!(get(&http, "/live").0, 200);
            let page = get(&http, "/status.json").1;
            assert!(
                page.contains("node_removed") && page.contains(r#""report":{"cluster":"7","node":3"#),
                "{page}"
            );
        },
        asked: &[3],
        findings: &[("node_removed", "node 3 answers")],
        end: |lab| lab.node(3).kill(),
        ..FAULT
    },
];

/// Three nodes, and the means to harm them.
struct Lab {
    cluster: Cluster,
    /// By the nodes that dial and that are dialled.
    relays: Vec<((u32, u32), Relay)>,
    /// That of node 3.
    disk: Option<Mounted>,
}

impl Lab {
    fn plain(more: &'static str) -> Lab {
        Lab {
            cluster: Cluster::prepare(Shape { groups: 6, more, ..Shape::default() }),
            relays: Vec::new(),
            disk: None,
        }
    }

    /// Its timeouts outlast a starved node's pauses.
    fn patient() -> Lab {
        Lab { cluster: Cluster::prepare(small("wan")), relays: Vec::new(), disk: None }
    }

    fn with_relays() -> Lab {
        let lab = Lab::plain(SMALL);
        Lab { relays: relay_peers(&lab.cluster, Duration::ZERO), ..lab }
    }

    fn with_disk() -> Lab {
        let lab = Lab::plain(format!("{SMALL}[clients]\npark_ms = 100\n").leak());
        Lab { disk: Some(Mounted::new(&lab.cluster.nodes[2].dir, 64 << 20)), ..lab }
    }

    fn node(&mut self, id: usize) -> &mut Node {
        &mut self.cluster.nodes[id - 1]
    }

    fn disk(&self) -> &Mounted {
        self.disk.as_ref().unwrap()
    }

    fn start(&mut self, ids: &[usize]) {
        restart(&mut self.cluster, &ids.iter().map(|id| id - 1).collect::<Vec<_>>());
    }

    fn write(&self, times: u32) {
        let others = Addresses(self.cluster.addresses().0[..2].to_vec());
        let mut client = others.client();
        let _ = (0..times).try_for_each(|_| client.set::<_, _, ()>("key", vec![7; 60_000]));
    }

    /// Loses this share of the packets from one node to another, and none on the other paths.
    fn lose(&self, percent: u32, is_hit: fn(u32, u32) -> bool) {
        for &((from, to), ref relay) in &self.relays {
            relay.set_loss(
                [is_hit(from, to), is_hit(to, from)].map(|is_hit| if is_hit { percent } else { 0 }),
            );
        }
    }

    fn set_directory_aside(&mut self) {
        let node = self.node(1);
        node.stop();
        std::fs::rename(&node.dir, node.dir.with_extension("aside")).unwrap();
    }

    fn put_directory_back(&mut self) {
        let node = self.node(1);
        node.kill();
        std::fs::remove_dir_all(&node.dir).unwrap();
        std::fs::rename(node.dir.with_extension("aside"), &node.dir).unwrap();
        self.start(&[1]);
    }

    /// Restarts a node with a configuration that lacks node 3.
    fn unlist_node_3(&mut self, id: usize) {
        let Node { clients, peers, .. } = self.node(3);
        let entry = format!("[[nodes]]\nid = 3\nclients = \"{clients}\"\npeers = \"{peers}\"\n");
        self.node(id).stop();
        edit(&self.node(id).config, &entry, "");
        self.start(&[id]);
    }

    fn check(&mut self, fault: &Fault) {
        println!("begins: {}", fault.name);
        (fault.begin)(self);
        for id in fault.asked {
            retry(&format!("node {id} to name the fault \"{}\"", fault.name), || {
                (fault.meanwhile)(self);
                has_findings(self.node(*id), fault.findings)?;
                let status = json("status", self.node(*id));
                let agrees = !fault.is_unhealthy || status["healthy"] == false;
                if agrees { Ok(()) } else { Err(status) }
            });
        }
        println!("ends: {}", fault.name);
        (fault.end)(self);
        wait_for_no_findings(self.node(1));
        println!("is over: {}", fault.name);
    }
}

type Prepare = fn() -> Lab;

/// Most of the time goes into waiting for timeouts, so the clusters run side by side.
fn check(tables: &[(Prepare, &[&[Fault]])]) {
    std::thread::scope(|threads| {
        for (prepare, faults) in tables {
            threads.spawn(move || {
                let mut lab = prepare();
                bootstrap(&mut lab.cluster);
                super::placement::wait_until_whole(&lab.cluster, 3);
                wait_for_no_findings(lab.node(1));
                faults.iter().copied().flatten().for_each(|fault| lab.check(fault));
            });
        }
    });
}

#[test]
#[ignore = "long"]
fn faults_of_the_network_are_named_while_they_last() {
    check(&[
        (Lab::with_relays, &[CUTS]),
        (Lab::with_relays, &[PARTIAL_CUTS]),
        (Lab::with_relays, &[BAD_LINKS]),
    ]);
}

mounting_tests!(faults_of_processes_and_disks_are_named_while_they_last);

fn faults_of_processes_and_disks_are_named_while_they_last() {
    check(&[
        (|| Lab::plain(SMALL), &[PROCESSES]),
        (|| Lab::plain(SMALL), &[FLIPPED_BIT, DIRECTORIES]),
        (Lab::with_disk, &[FULL_DISK]),
        (Lab::patient, &[STARVED]),
    ]);
}

#[test]
#[ignore = "needs root and a loop device"]
fn power_cuts_are_named_while_they_last() {
    check(&[(Lab::with_disk, &[FULL_DISK, POWER_CUTS])]);
}

#[test]
#[ignore = "long"]
fn faults_of_members_are_named_while_they_last() {
    let slow =
        || Lab::plain(format!("[snapshots]\nkeep_trailing_entries = 0\nkept = 0\n{SLOW_TRANSFERS}").leak());
    check(&[(slow, &[LAG]), (|| Lab::plain(SMALL), &[REPLICAS]), (|| Lab::plain(SMALL), &[MEMBERS])]);
}
