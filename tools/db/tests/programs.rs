//! A cluster knows the kind, name and version of its program.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use logdrive::api::DiskMachine;
use logdrive::maintenance::{BackupOptions, RecoverOptions, backup, hold_version, plan_recovery, recover};
use logdrive::node::stored_agreement;
use logdrive::runtime::{Engine, Scope};
use logdrive::wire::program::Agreement;
use logdrive::{GroupId, NodeId};
use logdrive_catalog::{CATALOG_GROUPS, Change, Command, MendError};
use logdrive_db::{Client, Error, ErrorKind, Harness, Login, Machine, RequestId, Rows, RowsMut, Server};
use logdrive_rows::{MemoryStore, RowMachine, wire};
use logdrive_store::{KvStore, OrderedStore};
use logdrive_testkit_base::wait::{now, patience, retry, until};

use crate::cluster::Cluster;
use crate::shelf::Shelf;

/// Knows the commands "0" to `VERSION`, each of which came with that version. With `NAMING`, it is named and then renamed.
struct Notes<const VERSION: u32, const NAMING: usize = 0>;

impl<const VERSION: u32, const NAMING: usize> Machine for Notes<VERSION, NAMING> {
    const NAME: &str = ["", "notes", "memos"][NAMING];
    const FORMER_NAME: &str = ["", "", "notes"][NAMING];
    const VERSION: u32 = VERSION;

    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        self.version_of(command).ok_or(Error::rejected("no such command"))?;
        rows.put(key, command).map(|()| Vec::new())
    }

    fn query(&self, key: &[u8], _: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        Ok(rows.get(key)?.unwrap_or_default())
    }

    fn version_of(&self, command: &[u8]) -> Option<u32> {
        str::from_utf8(command).ok()?.parse().ok().filter(|version| *version <= VERSION)
    }
}

impl Cluster {
    /// Creates the directories, and starts no node.
    fn created(count: usize) -> Cluster {
        let cluster = Cluster::describe(count, "[ranges]\nautomatic = false\n");
        (0..count).for_each(|at| Server::new(Shelf).init(cluster.config(at)).unwrap());
        cluster
    }

    fn restart(&mut self, at: usize, machine: impl Machine) {
        self.nodes[at] = None;
        self.nodes[at] = Some(Server::new(machine).start(self.config(at)).unwrap());
    }

    fn refusal(&mut self, at: usize, machine: impl Machine) -> String {
        self.nodes[at] = None;
        Server::new(machine).start(self.config(at)).unwrap_err().to_string()
    }

    fn engine(&self, at: usize) -> &Engine {
        self.nodes[at].as_ref().unwrap().lower().engine()
    }

    fn data(&self, at: usize) -> PathBuf {
        self.dir.path().join(format!("data-{}", at + 1))
    }

    /// Waits until all running nodes have saved such an agreement.
    fn await_agreement(&self, is_wanted: impl Fn(Agreement) -> bool) {
        for at in (0..self.nodes.len()).filter(|at| self.nodes[*at].is_some()) {
            until("the agreement", || stored_agreement(&self.data(at)).is_some_and(&is_wanted));
        }
    }

    /// Waits until the first node and the last have refused each other with these words.
    fn await_refusal(&self, words: &str) {
        until(words, || {
            self.engine(0).peers().pop().and_then(|peer| peer.refused).is_some_and(|why| why.contains(words))
        });
    }

    fn lead_from(&self, at: usize) {
        (0..self.nodes.len()).for_each(|other| self.engine(other).drain(other != at));
        until("the leader to move", || self.engine(at).leader_of(GroupId(1)) == NodeId(at as u32 + 1));
    }
}

async fn assert_refused(client: &Client, command: &str) {
    let error = client.write("key", command).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("later version"), "{error}");
}

#[tokio::test]
#[ignore = "long"]
async fn new_command_waits_for_all_nodes_and_canary_rolls_back() {
    let mut cluster = Cluster::created(3);
    (0..3).for_each(|at| cluster.restart(at, Notes::<1>));
    let client = cluster.client(Login::default()).await;
    client.write("key", "1").await.unwrap();

    cluster.restart(0, Notes::<2>);
    cluster.lead_from(1);
    assert_refused(&client, "2").await;
    cluster.lead_from(0);
    tokio::join!(assert_refused(&client, "2"), async { assert_refused(&client.with_version(2), "1").await });
    cluster.restart(0, Notes::<1>);
    cluster.lead_from(0);
    assert_eq!(client.read("key", "").await.unwrap(), b"1");

    (0..3).for_each(|at| cluster.restart(at, Notes::<2>));
    cluster.await_agreement(|it| (it.version, it.used) == (2, 1));
    cluster.restart(2, Notes::<1>);
    cluster.await_agreement(|it| it.version == 1);
    cluster.restart(2, Notes::<2>);
    cluster.await_agreement(|it| it.version == 2);
    client.write("key", "2").await.unwrap();
    cluster.await_agreement(|it| it.used == 2);
    assert!(cluster.refusal(2, Notes::<1>).contains("has run commands of version 2"));

    // As when the cluster reaches feature level 8, only the ranges know their version.
    cluster.nodes.fill_with(|| None);
    (0..3).for_each(|at| std::fs::remove_file(cluster.data(at).join("program")).unwrap());
    (0..2).for_each(|at| cluster.restart(at, Notes::<2>));
    cluster.await_agreement(|it| it.used == 2);
    cluster.restart(2, Notes::<1>);
    cluster.await_refusal("node 3 has version 1");
    cluster.nodes[1] = None;
    let error = hold_version(&mut cluster.engine(0).transport(), true).unwrap_err();
    assert!(error.to_string().contains("no majority"), "{error}");
}

/// [`Notes`] without `version_of`.
struct Unversioned<const VERSION: u32>;

impl<const VERSION: u32> Machine for Unversioned<VERSION> {
    const VERSION: u32 = VERSION;

    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        Notes::<VERSION, 0>.apply(key, command, rows)
    }

    fn query(&self, key: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        Notes::<VERSION, 0>.query(key, query, rows)
    }
}

#[tokio::test]
#[ignore = "long"]
async fn new_command_without_version_survives_the_rollout() {
    let mut cluster = Cluster::created(3);
    (0..3).for_each(|at| cluster.restart(at, Unversioned::<1>));
    cluster.await_agreement(|it| it.version == 1);
    cluster.restart(0, Unversioned::<2>);
    cluster.lead_from(0);
    let client = cluster.client(Login::default()).await;
    client.write("key", "2").await.unwrap();
    for at in 1..3 {
        until("the older replica to stop", || {
            cluster.engine(at).meter().measure(Scope::Groups, patience()).cores[0].survey.health.stopped > 0
        });
    }
    client.write("other", "1").await.unwrap();

    (1..3).for_each(|at| cluster.restart(at, Unversioned::<2>));
    cluster.lead_from(1);
    assert_eq!(client.read("key", "").await.unwrap(), b"2");
    assert_eq!(client.read("other", "").await.unwrap(), b"1");
}

#[tokio::test]
async fn hold_outlasts_the_upgrade_of_all_nodes() {
    let mut cluster = Cluster::created(1);
    cluster.restart(0, Notes::<1>);
    assert!(hold_version(&mut cluster.engine(0).transport(), true).unwrap().is_empty());
    cluster.restart(0, Notes::<2>);
    let client = cluster.client(Login::default()).await;
    assert_refused(&client, "2").await;
    hold_version(&mut cluster.engine(0).transport(), false).unwrap();
    // It never reaches the machine, but would stop an older build.
    let expired = client.write_with_id(RequestId::from_parts(1, 1), "key", "2").await;
    assert_eq!(expired.unwrap_err().kind(), ErrorKind::Unknown);
    cluster.await_agreement(|it| it.used == 2);
}

#[test]
fn other_programs_are_refused_as_peers_and_on_directories() {
    let mut cluster = Cluster::created(3);
    cluster.restart(2, Notes::<0>);
    cluster.restart(0, Shelf);
    cluster.await_refusal("run different programs");
    cluster.nodes[2] = None;
    cluster.restart(1, Shelf);
    cluster.await_agreement(|it| it.name.text == "shelf");
    cluster.restart(0, Shelf);
    cluster.restart(2, Notes::<0>);
    cluster.await_refusal("run different programs");
    cluster.restart(2, Shelf);
    cluster.await_agreement(|it| it.name.text == "shelf");

    let unnamed = cluster.refusal(2, Notes::<0>);
    let named = cluster.refusal(2, Notes::<0, 1>);
    // Only the engine sees which machine this is.
    let lower = logdrive_server::Server::with_disk_machine(|_, options| {
        Ok(OrderedStore::new(options, Notes::<0, 1>))
    });
    for error in [unnamed, named, lower.start(cluster.config(2)).unwrap_err().to_string()] {
        assert!(error.contains("data-3 belongs to the rows program \"shelf\""), "{error}");
    }
}

#[test]
fn other_kind_is_refused_whatever_its_name() {
    let mut cluster = Cluster::created(2);
    cluster.restart(0, Shelf);
    let lower = logdrive_server::Server::with_disk_machine(|_, options| Ok(KvStore::new(options)));
    let _node = lower.named("shelf", None).start(cluster.config(1)).unwrap();
    cluster.await_refusal("run different programs");
    cluster.await_refusal("has created its data directory, empty that");
}

#[tokio::test]
async fn name_comes_node_by_node_but_not_from_the_first_program_to_arrive() {
    let mut cluster = Cluster::created(3);
    (0..3).for_each(|at| cluster.restart(at, Notes::<0>));
    cluster.await_agreement(|it| it.name.text.ends_with("::Notes"));
    cluster.restart(0, Shelf);
    cluster.lead_from(0);
    let client = cluster.client(Login::default()).await;
    for name in ["notes", "memos"] {
        for at in 0..3 {
            if name == "notes" {
                cluster.restart(at, Notes::<0, 1>)
            } else {
                cluster.restart(at, Notes::<0, 2>)
            }
            until("both links", || cluster.engine(at).peers().iter().all(|peer| peer.links > 0));
            client.write("key", "0").await.unwrap();
        }
        cluster.await_agreement(|it| it.name.text == name);
    }
    let (dir, options) = (cluster.dir.path().join("backups"), BackupOptions::default());
    let report = retry("a backup", || {
        backup(&mut cluster.engine(0).transport(), &dir, &options, &mut |_| ControlFlow::Continue(()))
    });
    assert_eq!(report.info.program.unwrap().name.text, "memos");
}

#[test]
fn harness_refuses_a_command_without_a_version() {
    let mut notes = Harness::new(Notes::<1>);
    notes.write(b"key", "1").unwrap();
    assert_eq!(notes.write(b"key", "2").unwrap_err().kind(), ErrorKind::Unavailable);
}

#[test]
fn sole_node_takes_no_name_from_another_type() {
    let mut cluster = Cluster::created(1);
    cluster.restart(0, Notes::<0>);
    cluster.restart(0, Shelf);
    cluster.restart(0, Notes::<0, 1>);
    cluster.await_agreement(|it| it.name.text == "notes");
}

#[test]
fn command_is_refused_if_a_wrapper_drops_its_stamp() {
    let machine = RowMachine::<_, MemoryStore>::new(MemoryStore::default(), Notes::<1>);
    let [mut bare, stamped, too_new] =
        [0, 1, 2].map(|version| wire::encode_command(b"key", version, None, b"1"));
    assert_eq!(machine.time_at(&bare), machine.time_at(&too_new));
    assert_ne!(machine.time_at(&bare), machine.time_at(&stamped));
    machine.stamp(&mut bare);
    assert_eq!(bare, stamped);
}

/// Each method panics at the command with its name.
struct Touchy;

fn is_other(command: &[u8], method: &str) -> bool {
    assert!(!command.ends_with(method.as_bytes()), "a bug in {method}");
    true
}

impl Machine for Touchy {
    fn apply(&self, _: &[u8], command: &[u8], _: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        Ok(vec![is_other(command, "apply").into()])
    }

    fn query(&self, _: &[u8], _: &[u8], _: &Rows<'_>) -> Result<Vec<u8>, Error> {
        Ok(Vec::new())
    }

    fn version_of(&self, command: &[u8]) -> Option<u32> {
        is_other(command, "version_of").then_some(0)
    }

    fn may_grow(&self, command: &[u8]) -> bool {
        is_other(command, "may_grow")
    }

    fn is_costly(&self, command: &[u8]) -> bool {
        is_other(command, "is_costly")
    }
}

#[tokio::test]
async fn panic_before_the_append_ends_no_node() {
    let cluster = Cluster::created(1);
    let server = Server::new(Touchy).into_lower().needs_admin(|it| !is_other(it, "needs_admin"));
    let _node = server.start(cluster.config(0)).unwrap();
    let client = cluster.client(Login::default()).await;
    assert_refused(&client, "version_of").await;
    for command in ["may_grow", "is_costly", "needs_admin"] {
        assert_eq!(client.write("key", command).await.unwrap(), [1]);
    }
}

#[test]
fn node_knows_whether_its_machine_refuses_unknown_commands() {
    let mut cluster = Cluster::created(2);
    cluster.restart(0, Notes::<1>);
    cluster.restart(1, Touchy);
    let status = |at| cluster.engine(at).meter().measure(Scope::Cores, patience()).program;
    assert_eq!([0, 1].map(|at| status(at).lacks_version_of), [false, true]);
}

#[tokio::test]
#[ignore = "long"]
async fn stopped_range_blocks_no_new_catalog_and_explains_its_loss() {
    let mut cluster =
        Cluster::describe(3, "[ranges]\nautomatic = false\n[timing]\npreset = \"cross-zone\"\n");
    (0..3).for_each(|at| Server::new(Touchy).init(cluster.config(at)).unwrap());
    (0..3).for_each(|at| cluster.restart(at, Touchy));
    let client = cluster.nodes[0].as_ref().unwrap().client().with_timeout(patience());
    client.split_at(["m"]).await.unwrap();
    client.write("x", "").await.unwrap();
    let (hasty, deadline) = (client.with_timeout(Duration::from_secs(1)), now() + patience());
    let (ranges, group) = (client.ranges().unwrap(), CATALOG_GROUPS.start);
    for token in 1.. {
        let mut request = ranges.catalog_by(deadline).await.unwrap().request(token);
        request.changes.push(Change::Move { group, voters: vec![3] });
        if ranges.submit_by(&Command::Request(request), deadline).await.unwrap().is_ok() {
            break;
        }
    }
    until("the catalog to leave", || (0..2).all(|at| cluster.engine(at).group(GroupId(group)).is_err()));
    while cluster.engine(0).meter().measure(Scope::Groups, patience()).cores[0].survey.health.stopped == 0 {
        hasty.write("x", "apply").await.unwrap_err();
        assert!(now() < deadline, "the range does not stop");
    }
    cluster.nodes[2] = None;
    let (mut transport, mut options) = (cluster.engine(0).transport(), RecoverOptions::new(&[NodeId(3)]));
    let mut run = |options: &RecoverOptions| {
        retry("a recovery", || {
            plan_recovery(&mut transport, options).and_then(|plan| recover(&mut transport, options, &plan))
        })
    };
    let error = ranges.mend_by(&options, &run(&options), now() + patience()).unwrap_err();
    assert!(matches!(error, MendError::Hindered { group: GroupId(2) }), "{error}");
    ranges.catalog_by(now() + patience()).await.expect("the catalog is replaced");

    (options.give_up, options.discard_lost_groups) = (vec![GroupId(2)], true);
    run(&options);
    let deadline = now() + patience();
    loop {
        let error = hasty.read("x", "").await.unwrap_err();
        if error.to_string().contains("recover --empty-lost") {
            break;
        }
        assert!(now() < deadline, "{error}");
    }
}
