//! Takes a thousand databases through crashes, a move, damage and a restore, in real processes.
//!
//! The variable `LOGDRIVE` names the `logdrive` command, unless that is in the `PATH`.
#![allow(clippy::disallowed_methods, reason = "deadlines are real time")]

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

const DATABASES: u64 = 1000;
const PROGRAM: &str = env!("CARGO_BIN_EXE_logdrive-sqlite");
const CLIENTS: u64 = 16;
const PATIENCE: Duration = Duration::from_secs(300);
const ALL_ROWS: &str = "SELECT * FROM t ORDER BY id";
const CREATE: &str = "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, number DEFAULT (random()),
    bytes DEFAULT (hex(randomblob(8))), time DEFAULT (unixepoch('subsec')), local DEFAULT (datetime('now', 'localtime')))";

#[test]
fn databases_survive_crashes_moves_and_a_restore() {
    let (dir, began) = (tempfile::tempdir().unwrap(), Instant::now());
    let step = |name: &str| println!("{:5.1} s: {name}", began.elapsed().as_secs_f32());
    let cluster = Cluster::new(dir.path().into(), 1);
    (1..=3).for_each(|node| cluster.create(node, "init"));
    for_all(|db| {
        drop(cluster.ask(1 + db % 3, &format!("{db}/execute"), &format!("{CREATE}; {}", insert(0))))
    });
    assert_eq!(cluster.post(1, "1/execute", "nonsense").unwrap().0, 400);
    let catalog = format!("{}/execute", logdrive::api::SYSTEM_GROUPS.start);
    assert_eq!(cluster.post(1, &catalog, "SELECT 1").unwrap().0, 404);
    step("created");

    let acknowledged = write_through_crashes(&cluster);
    let rows = Mutex::new(vec![Value::Null; DATABASES as usize + 1]);
    for_all(|db| {
        let found = cluster.ask(1 + db % 3, &format!("{db}/query"), ALL_ROWS);
        rows.lock().unwrap()[db as usize] = found;
    });
    let rows = rows.into_inner().unwrap();
    for (db, row) in &acknowledged {
        assert!(rows[*db as usize].as_array().unwrap().contains(row), "database {db} has lost {row}");
    }
    assert_ne!(rows[1][0][1], rows[2][0][1], "databases draw different numbers");
    let age = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64() - rows[1][0][3].as_f64().unwrap();
    assert!((-60.0..3600.0).contains(&age), "the first row is {age} s old");
    for_all(|db| (1..=3).for_each(|node| cluster.await_rows(node, db, &rows[db as usize])));
    step(&format!("{} writes survived, and all replicas are equal", acknowledged.len()));

    cluster.create(4, "init --join");
    let [peers, clients, _] = cluster.addresses[3];
    cluster.operate(&format!("node add 4 --peers {peers} --clients {clients}"));
    cluster.operate("group move 7 --to 2,3,4");
    cluster.await_rows(4, 7, &rows[7]);
    wait("node 1 deletes its copy", || (!cluster.database(1, 7).exists()).then_some(()));
    cluster.operate("group create --on 1,2,4");
    let created = cluster.ask(3, "1001/execute", &format!("{CREATE}; {}", insert(0)));
    step("moved");

    cluster.kill(3);
    fs::write(cluster.database(3, 9).join("db.sqlite"), [7; 4096]).unwrap();
    let _ = fs::remove_file(cluster.database(3, 9).join("db.sqlite-wal"));
    cluster.start(3);
    cluster.await_rows(3, 9, &rows[9]);
    step("repaired");

    cluster.operate("backup backups");
    cluster.ask(2, "1/execute", "DELETE FROM t");
    drop(cluster);
    step("backed up");

    let cluster = Cluster::new(dir.path().into(), 2);
    (1..=3).for_each(|node| cluster.create(node, "restore backups"));
    for_all(|db| assert_eq!(cluster.ask(1 + db % 3, &format!("{db}/query"), ALL_ROWS), rows[db as usize]));
    assert_eq!(cluster.ask(1, "1001/query", ALL_ROWS), created);
    cluster.ask(1, "9/execute", &insert(u32::MAX.into()));
    let written = cluster.ask(1, "9/query", ALL_ROWS);
    (1..=3).for_each(|node| cluster.await_rows(node, 9, &written));
    step("restored");
}

/// Kills one node and then all of them while clients write. Returns the acknowledged rows with their databases.
fn write_through_crashes(cluster: &Cluster) -> Vec<(u64, Value)> {
    let (acknowledged, next, is_done) = (Mutex::new(Vec::new()), AtomicU64::new(1), AtomicBool::new(false));
    let write = || {
        while !is_done.load(SeqCst) {
            let id = next.fetch_add(1, SeqCst);
            let db = 1 + id % DATABASES;
            match cluster.post(1 + id % 3, &format!("{db}/execute"), &insert(id)) {
                Ok((200, reply)) => acknowledged.lock().unwrap().push((db, reply["rows"][0].clone())),
                _ => thread::sleep(Duration::from_millis(50)),
            }
        }
    };
    let await_writes = || {
        let goal = acknowledged.lock().unwrap().len() + 300;
        wait("writes succeed", || (acknowledged.lock().unwrap().len() >= goal).then_some(()));
    };
    thread::scope(|scope| {
        (0..CLIENTS).for_each(|_| drop(scope.spawn(write)));
        let crashes = scope.spawn(|| {
            await_writes();
            cluster.kill(1);
            await_writes();
            (2..=3).for_each(|node| cluster.kill(node));
            (1..=3).for_each(|node| cluster.start(node));
            await_writes();
        });
        let result = crashes.join();
        is_done.store(true, SeqCst);
        result.unwrap();
    });
    // A write without an answer may still commit, but not after this one.
    for_all(|db| drop(cluster.ask(1 + db % 3, &format!("{db}/execute"), "SELECT 1")));
    acknowledged.into_inner().unwrap()
}

/// Safe to repeat.
fn insert(id: u64) -> String {
    format!("INSERT OR IGNORE INTO t (id) VALUES ({id}); SELECT * FROM t WHERE id = {id}")
}

fn for_all(work: impl Fn(u64) + Sync) {
    thread::scope(|scope| {
        for first in 1..=CLIENTS {
            let work = &work;
            scope.spawn(move || (first..=DATABASES).step_by(CLIENTS as usize).for_each(work));
        }
    });
}

fn wait<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(result) = attempt() {
            return result;
        }
        assert!(Instant::now() < deadline, "timed out: {what}");
        thread::sleep(Duration::from_millis(50));
    }
}

struct Cluster {
    dir: PathBuf,
    id: u64,
    /// For each of the nodes 1 to 4: its addresses for peers, for the `logdrive` commands and for SQL.
    addresses: [[SocketAddr; 3]; 4],
    processes: Mutex<[Option<Child>; 5]>,
}

impl Cluster {
    fn new(dir: PathBuf, id: u64) -> Cluster {
        // On a loopback address of its own, no other test takes a port while its node is down.
        let ip = Ipv4Addr::from_bits(127 << 24 | (id as u32) << 22 | std::process::id());
        let listeners = [[(); 3]; 4].map(|node| node.map(|()| TcpListener::bind((ip, 0)).unwrap()));
        let addresses = listeners.map(|node| node.map(|listener| listener.local_addr().unwrap()));
        Cluster { dir, id, addresses, processes: Mutex::default() }
    }

    fn home(&self, node: u64) -> PathBuf {
        self.dir.join(format!("{}-{node}", self.id))
    }

    fn database(&self, node: u64, db: u64) -> PathBuf {
        self.home(node).join(format!("store/groups/{db}"))
    }

    fn http(&self, node: u64) -> SocketAddr {
        self.addresses[node as usize - 1][2]
    }

    /// The node's own program, with its configuration and its log.
    fn program(&self, node: u64, line: &str) -> Command {
        let log =
            File::options().create(true).append(true).open(self.home(node).with_extension("log")).unwrap();
        let mut command = Command::new(PROGRAM);
        command.args(line.split(' ')).arg("--config").arg(self.home(node).with_extension("toml"));
        command.env("SQL_HTTP", self.http(node).to_string()).env("TZ", format!("ZONE{node}"));
        command.current_dir(&self.dir).stdout(log.try_clone().unwrap()).stderr(log);
        command
    }

    /// Makes the node's directory with `init` or `restore`, and starts it.
    fn create(&self, node: u64, line: &str) {
        let mut config = format!("cluster = {0}\nnode = {node}\ndirectory = '{0}-{node}'\n", self.id);
        config += "log = { segment_bytes = '16 MiB', budget_bytes = '1 GiB' }\n";
        for (id, [peers, clients, _]) in (1..=node.max(3)).zip(self.addresses) {
            config += &format!("[[nodes]]\nid = {id}\npeers = '{peers}'\nclients = '{clients}'\n");
        }
        fs::write(self.home(node).with_extension("toml"), config).unwrap();
        assert!(self.program(node, line).status().unwrap().success(), "{line} on node {node}");
        self.start(node);
    }

    fn start(&self, node: u64) {
        let mut processes = self.processes.lock().unwrap();
        let child = processes[node as usize].insert(self.program(node, "serve").spawn().unwrap());
        let is_running = wait("the node listens", || match child.try_wait().unwrap() {
            None => TcpStream::connect(self.http(node)).ok().map(|_| true),
            Some(_) => Some(false),
        });
        drop(processes);
        assert!(is_running, "node {node} did not start");
    }

    /// Repeats a stock command until it succeeds.
    fn operate(&self, line: &str) {
        let mut command = Command::new(std::env::var_os("LOGDRIVE").unwrap_or("logdrive".into()));
        command.args(line.split(' ')).arg(format!("--addr={}", self.addresses[0][1])).current_dir(&self.dir);
        wait(line, || {
            command.status().expect("LOGDRIVE or the PATH leads to `logdrive`").success().then_some(())
        });
    }

    /// Sends SIGKILL.
    fn kill(&self, node: u64) {
        if let Some(mut child) = self.processes.lock().unwrap()[node as usize].take() {
            child.kill().and_then(|()| child.wait()).unwrap();
        }
    }

    fn post(&self, node: u64, path: &str, body: &str) -> io::Result<(u16, Value)> {
        let (mut stream, mut response) = (TcpStream::connect(self.http(node))?, String::new());
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(
            format!("POST /{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes(),
        )?;
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((head[9..12].parse().unwrap(), serde_json::from_str(body)?))
    }

    /// Repeats a request until it succeeds, and returns its rows.
    fn ask(&self, node: u64, path: &str, body: &str) -> Value {
        wait(path, || match self.post(node, path, body).unwrap() {
            (200, reply) => Some(reply["rows"].clone()),
            (400, reply) => panic!("{path} on node {node}: {reply}"),
            (status, reply) => {
                println!("{path} on node {node}: {status} {reply}");
                None
            }
        })
    }

    fn await_rows(&self, node: u64, db: u64, rows: &Value) {
        wait(&format!("database {db} on node {node} has {rows}"), || {
            let (_, reply) = self.post(node, &format!("{db}/query-local"), ALL_ROWS).unwrap();
            (reply == json!({ "rows": rows })).then_some(())
        });
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in 1..=4 {
            self.kill(node);
            if thread::panicking() {
                let log = fs::read_to_string(self.home(node).with_extension("log")).unwrap_or_default();
                let lines: Vec<_> = log.lines().collect();
                println!("node {node}:\n{}", lines[lines.len().saturating_sub(20)..].join("\n"));
            }
        }
    }
}
