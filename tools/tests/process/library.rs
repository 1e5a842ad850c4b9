//! The stock commands against programs that use `logdrive-server`. Each test runs itself again as such a program.

#[path = "../../server/examples/own_machine.rs"]
#[allow(dead_code, reason = "the tests call the builder instead of `main`")]
pub(super) mod shelf;

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::{Command, ExitCode};
use std::sync::{Arc, LazyLock};

use logdrive_server::security::{Account, Accounts, PasswordHash, Right};
use logdrive_server::{Server, StoreHooks};
use logdrive_store::KvStore;
use logdrive_testkit_base::child::test_command;
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Node, edit, program, text};

use super::secured::{AS_ROOT, PASSWORD, Secured};

pub(super) const COMMAND_LINE: &str = "LOGDRIVE_TEST_SERVER";

/// In a child process, it runs the server instead of returning.
pub(super) fn serve_if_child(server: fn() -> Server) {
    if let Ok(line) = std::env::var(COMMAND_LINE) {
        let exit = server().run_from(line.split(' ').map(Into::into).collect());
        std::process::exit((0..8).find(|code| ExitCode::from(*code) == exit).unwrap().into());
    }
}

/// Four nodes with TLS and accounts. The first three found the cluster, and node 1 has a metrics port.
pub(super) struct Program {
    test: &'static str,
    pub(super) secured: Secured,
    shelf_ports: Vec<u16>,
    metrics_port: u16,
}

impl Program {
    /// In a child process, it runs the server instead of returning.
    pub(super) fn start(test: &'static str, server: fn() -> Server) -> Program {
        serve_if_child(server);
        let (secured, metrics_port) = (Secured::prepare(4, 1, "require"), free_port());
        write_accounts(&secured, &[("root", &[Right::Admin]), ("reader", &[Right::Read]), ("watcher", &[])]);
        let nodes = &secured.cluster.nodes;
        nodes.iter().for_each(|node| edit(&node.config, "groups = 6\n", ""));
        nodes[..3].iter().for_each(|node| edit(&node.config, &entry(&nodes[3]), ""));
        edit(
            &nodes[0].config,
            "[timing]",
            &format!("[listen]\nmetrics = '127.0.0.1:{metrics_port}'\n[timing]"),
        );
        let mut program =
            Program { test, secured, shelf_ports: (0..4).map(|_| free_port()).collect(), metrics_port };
        assert!(program.own(3, "serve --config node-1.toml").contains("run `shelf init`"));
        for id in 1..=3 {
            program.own(0, &format!("init --config node-{id}.toml"));
            program.serve(id);
        }
        program.until_done("status");
        program
    }

    fn command(&self, line: &str) -> Command {
        let mut command = test_command(self.test);
        command
            .env(COMMAND_LINE, format!("shelf {line}"))
            .env("NO_COLOR", "1")
            .current_dir(&self.secured.dir);
        command
    }

    /// Runs a command of the program itself.
    fn own(&self, code: i32, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{line}: {printed}");
        printed
    }

    fn node(&mut self, id: usize) -> &mut Node {
        &mut self.secured.cluster.nodes[id - 1]
    }

    fn serve(&mut self, id: usize) {
        let mut command = self.command(&format!("serve --config node-{id}.toml"));
        command.env("SHELF_PORT", self.shelf_ports[id - 1].to_string());
        self.node(id).spawn_command(command);
    }

    pub(super) fn add_fourth_node(&mut self) {
        let Node { peers, clients, .. } = &self.secured.cluster.nodes[3];
        self.stock(0, &format!("node add 4 --peers {peers} --clients {clients}"));
        self.own(0, "init --config node-4.toml --join");
        self.serve(4);
        self.until_done("status");
    }

    fn at_first(&self, line: &str) -> String {
        format!("{line} --addr {}", self.secured.cluster.nodes[0].clients)
    }

    /// Runs `logdrive` as root. It never speaks of what only the Redis server has.
    #[track_caller]
    pub(super) fn stock(&self, code: i32, line: &str) -> String {
        without_redis(self.secured.run(code, &self.at_first(&format!("{line} {AS_ROOT}"))))
    }

    /// Repeats it until it succeeds.
    #[track_caller]
    pub(super) fn until_done(&self, line: &str) -> String {
        self.until_exit(0, line, "")
    }

    /// Repeats it until it prints `words` and exits with `code`.
    #[track_caller]
    pub(super) fn until_exit(&self, code: i32, line: &str, words: &str) -> String {
        without_redis(retry(line, || {
            let line = self.at_first(&format!("{line} {AS_ROOT}"));
            let output = Command::new(program())
                .args(line.split(' '))
                .current_dir(&self.secured.dir)
                .output()
                .unwrap();
            let printed = text(&output.stdout) + &text(&output.stderr);
            if output.status.code() == Some(code) && printed.contains(words) {
                Ok(printed)
            } else {
                Err(printed)
            }
        }))
    }

    /// The example's answer to a line, through node 1.
    fn ask(&self, line: &str) -> String {
        retry(line, || {
            let answer =
                exchange(self.shelf_ports[0], &format!("{line}\n")).map_err(|error| error.to_string())?;
            answer.strip_prefix("ok ").map(|value| value.trim_end().to_owned()).ok_or(answer.clone())
        })
    }

    pub(super) fn page(&self, path: &str) -> String {
        exchange(self.metrics_port, &format!("GET {path} HTTP/1.1\r\n\r\n")).unwrap()
    }

    /// Makes node 1 the only node of a new cluster, from the backup.
    fn restore_alone(&mut self) {
        self.node(1).stop();
        let nodes = &self.secured.cluster.nodes;
        nodes[1..3].iter().for_each(|node| edit(&nodes[0].config, &entry(node), ""));
        edit(
            &nodes[0].config,
            "cluster = 7\nnode = 1\ndirectory = \"node-1\"",
            "cluster = 8\nnode = 1\ndirectory = \"new\"",
        );
        std::fs::remove_dir_all(self.secured.dir.join("certs")).unwrap();
        self.secured.run(0, "cert --config node-1.toml");
        let refusal = "belongs to an unnamed lower-level program";
        self.secured.expect(2, "restore --config node-1.toml backups", refusal);
        assert!(
            self.own(0, "restore --config node-1.toml backups")
                .contains("`shelf serve --config node-1.toml`")
        );
        self.secured.expect(3, "serve --check --config node-1.toml", refusal);
        self.serve(1);
        self.until_done("status");
    }

    /// Then makes it another, from the backup's snapshot of one group.
    fn restore_file_of(&mut self, group: u64) {
        self.node(1).stop();
        edit(
            &self.secured.cluster.nodes[0].config,
            "cluster = 8\nnode = 1\ndirectory = \"new\"",
            "cluster = 9\nnode = 1\ndirectory = \"lone\"",
        );
        std::fs::remove_dir_all(self.secured.dir.join("certs")).unwrap();
        self.secured.run(0, "cert --config node-1.toml");
        let folders = self.secured.dir.join("backups").read_dir().unwrap().flatten();
        let mut files = folders.flat_map(|folder| folder.path().read_dir()).flatten().flatten();
        let is_state = |name: &str| name.starts_with(&format!("{group:x}-")) && name.ends_with(".state");
        let file = files.find(|file| is_state(&file.file_name().to_string_lossy())).unwrap().path();
        let file = file.strip_prefix(&self.secured.dir).unwrap().display();
        assert_has(&self.own(0, &format!("restore --config node-1.toml {file}")), &["recover --dry-run"]);
        self.serve(1);
    }
}

/// With hashes that are quick to check, and the same each time: many nodes start in these tests, and each checks them again.
fn write_accounts(secured: &Secured, accounts: &[(&str, &[Right])]) {
    static HASH: LazyLock<PasswordHash> =
        LazyLock::new(|| PasswordHash::with_iterations(PASSWORD.as_bytes(), 1_000.try_into().unwrap()));
    let account = |&(name, rights): &(&str, &[Right])| {
        (
            name.to_owned(),
            Account { rights: rights.to_vec().into(), passwords: vec![HASH.clone()], no_password: false },
        )
    };
    secured.write("accounts.toml", Accounts { by_name: accounts.iter().map(account).collect() }.to_toml());
}

fn entry(Node { id, clients, peers, .. }: &Node) -> String {
    format!("[[nodes]]\nid = {id}\nclients = \"{clients}\"\npeers = \"{peers}\"\n")
}

#[track_caller]
fn without_redis(printed: String) -> String {
    assert!(
        ["slot", "redis", "subscriber", "moved."].iter().all(|word| !printed.to_lowercase().contains(word)),
        "{printed}"
    );
    printed
}

fn exchange(port: u16, request: &str) -> std::io::Result<String> {
    let (mut stream, mut answer) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
    stream.write_all(request.as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    stream.read_to_string(&mut answer).map(|_| answer)
}

#[track_caller]
fn assert_has(printed: &str, words: &[&str]) {
    assert!(words.iter().all(|word| printed.contains(word)), "{words:?}: {printed}");
}

#[test]
#[ignore = "long"]
fn key_ranges_are_operated_with_the_stock_commands() {
    let mut shelf =
        Program::start("process::library::key_ranges_are_operated_with_the_stock_commands", shelf::server);
    let keys = ["apple", "melon", "tomato"];
    keys.iter().for_each(|key| _ = shelf.ask(&format!("put {key} ripe")));
    let values = |shelf: &Program| keys.map(|key| shelf.ask(&format!("get {key}")));

    shelf.until_done("rebalance --pause");
    assert_has(&shelf.stock(2, "group split 1"), &["--at-key"]);
    for key in ["medlar", r"t\x00\x1b", "w"] {
        assert_has(
            &shelf.until_done(&format!("group split --at-key {key}")),
            &[&format!("at key \"{key}\": done")],
        );
    }
    assert_has(&shelf.until_done("group merge 4"), &["merge group 4 into group 3: done"]);
    wait_for("its replicas to end", || shelf.until_done("group list").contains("3 groups").then_some(()));
    assert_has(&shelf.until_done("group list"), &[r#""medlar".."t\x00\x1b""#, "3 groups, 0 without"]);
    assert_has(&shelf.until_done("status"), &["3 groups, 0 without a leader", "medlar"]);
    shelf.until_done("group transfer 3 --to 2");
    shelf.until_done("group digest all");
    shelf.stock(2, "group show 4");
    shelf.secured.wait_for_doctor(&shelf.at_first(&format!("doctor {AS_ROOT}")), Some("placement_paused"));
    assert_has(&shelf.stock(5, "check"), &["3 of 3 groups have a leader"]);

    // Keys are data: they need a login and a right.
    let hex = "6d65646c6172";
    assert_has(&shelf.page("/status.json"), &["\"largest\":[{"]);
    assert!(!shelf.page("/status.json").contains(hex) && !shelf.page("/report.json").contains(hex));
    assert_has(
        &without_redis(shelf.page("/metrics")),
        &["logdrive_groups_without_leader 0", "logdrive_connections "],
    );
    shelf.secured.expect(5, &shelf.at_first("status"), "requires TLS");
    shelf.secured.expect(5, &shelf.at_first("status --ca certs/ca.pem"), "requires a login");
    for (user, sees_keys) in [("reader", true), ("watcher", false)] {
        let mut connection = shelf.secured.log_in(0, user, PASSWORD).unwrap();
        let report = wait_for("a report with ranges", || {
            let report: String = redis::cmd("LOGDRIVE").arg("REPORT").query(&mut connection).unwrap();
            report.contains("\"largest\":[{").then_some(report)
        });
        assert_eq!(report.contains(hex), sees_keys, "{report}");
    }
    let mut reader = shelf.secured.log_in(0, "reader", PASSWORD).unwrap();
    let refusal = redis::cmd("LOGDRIVE").arg(&["NODE", "DRAIN"]).exec(&mut reader).unwrap_err();
    assert_eq!(refusal.code(), Some("NOPERM"));
    assert!(shelf.secured.log_in(0, "reader", "guess").is_err());
    write_accounts(&shelf.secured, &[("root", &[Right::Admin])]);
    wait_for("the end of its connection", || redis::cmd("PING").exec(&mut reader).err());

    shelf.add_fourth_node();
    assert_has(&shelf.until_done("rebalance"), &["done"]);
    shelf.until_done("node can-stop 2");
    shelf.until_done("group move 1,3 --to 1,2,3");
    shelf.until_done("group move 2 --to 2,3,4");
    assert_has(&shelf.stock(0, "backup backups"), &["backup 1 is complete"]);
    wait_for("node 1 to drop its replica", || {
        let mut root = shelf.secured.root(0);
        redis::cmd("LOGDRIVE")
            .arg(&["GROUP", "SHOW", "2"])
            .exec(&mut root)
            .err()
            .filter(|it| it.code() == Some("NOGROUP"))
    });

    (2..=4).for_each(|id| shelf.node(id).kill());
    assert_has(&shelf.stock(5, "doctor --timeout-ms 2000"), &["`shelf serve --config FILE`"]);
    assert_has(
        &shelf.until_done("recover --lost 2,3,4 --dry-run"),
        &[r#""".."medlar""#, r#"NO SURVIVOR has the keys "medlar".."t\x00\x1b""#],
    );
    let done = shelf.stock(5, "recover --lost 2,3,4 --yes");
    assert_has(&done, &[r#"the keys "medlar".."t\x00\x1b" stay down"#]);
    let advised = Vec::from_iter(done.split('`').filter(|it| it.contains(" --addr ")));
    assert!(advised.len() == 3 && advised.iter().all(|it| it.contains("--user 'root'")), "{done}");
    assert_eq!(shelf.ask("get apple"), "ripe");
    for command in ["status", "doctor"] {
        let printed = shelf.until_exit(5, command, r#"no group for the keys "medlar".."t\x00\x1b""#);
        assert_has(&printed, &["recover --empty-lost"]);
    }
    assert_has(&shelf.stock(0, "recover --empty-lost --yes"), &["are empty now"]);
    shelf.until_done("status");
    assert_eq!(values(&shelf), ["ripe", "", "ripe"]);

    shelf.restore_alone();
    assert_eq!(values(&shelf), ["ripe"; 3]);

    shelf.restore_file_of(2);
    shelf.until_exit(0, "recover --dry-run", r#"ONLY THE KEYS "medlar".."#);
    assert_has(&shelf.stock(5, "recover --empty-lost --yes"), &["cannot get others"]);
}

struct Hooks;

impl StoreHooks for Hooks {
    fn written_bytes(&self) -> u64 {
        4_711
    }
}

#[test]
#[ignore = "long"]
fn plain_groups_on_disk_are_operated_with_the_stock_commands() {
    let server =
        || Server::with_store(|_, options| Ok((KvStore::new(options), Arc::new(Hooks)))).plain_groups(2);
    let mut program =
        Program::start("process::library::plain_groups_on_disk_are_operated_with_the_stock_commands", server);
    wait_for("the store's metric", || {
        program.page("/metrics").contains("store_written_bytes_total 4711").then_some(())
    });
    assert_has(&program.until_done("group create"), &["create group 3"]);
    assert_has(&program.stock(2, "group split 1"), &["plain groups"]);
    assert_has(&program.until_done("group list"), &["3 groups, 0 without a leader"]);
    program.until_done("cluster upgrade");
    program.secured.wait_for_doctor(&program.at_first(&format!("doctor {AS_ROOT}")), None);

    program.add_fourth_node();
    program.until_done("node drain 3 --replicas --wait");
    program.until_done("node remove 3");
    program.node(3).stop();
    assert_has(&program.stock(0, "backup backups"), &["backup 1 is complete"]);

    [2, 4].into_iter().for_each(|id| program.node(id).kill());
    program.until_done("recover --lost 2,4 --dry-run");
    assert_has(&program.stock(0, "recover --lost 2,4 --yes"), &["recovered 3 groups"]);
    assert_has(&program.until_done("group list"), &["3 groups, 0 without a leader"]);

    program.restore_alone();
    assert_has(&program.until_done("group list"), &["3 groups, 0 without a leader"]);
}
