//! A program's `dev`, on real processes. Each test runs itself again as that program.

use std::fs::File;
use std::path::Path;
use std::process::{Child, ExitCode};

use logdrive::kv::KvMachine;
use logdrive_db::{Client, Server};
use logdrive_testkit_base::child::test_command;
use logdrive_testkit_base::temp_dir;
use logdrive_testkit_base::wait::{patience, retry, wait_for};
use rustix::process::{Pid, Signal, kill_process};

use crate::shelf::Shelf;

pub(crate) const PROGRAM: &str = "my-program";

/// In a child process, it runs the server instead of returning.
pub(crate) fn run_if_child(server: logdrive_server::Server) {
    let arguments = Vec::from_iter(std::env::args_os().skip_while(|word| word != PROGRAM));
    if !arguments.is_empty() {
        let exit = server.run_from(arguments);
        std::process::exit((0..8).find(|code| ExitCode::from(*code) == exit).unwrap().into());
    }
}

struct Dev<'a> {
    child: Child,
    dir: &'a Path,
}

impl<'a> Dev<'a> {
    fn start(test: &str, dir: &'a Path, flags: &[&str]) -> Dev<'a> {
        let (mut command, output) = (test_command(test), File::create(dir.join("output")).unwrap());
        // To the test harness, these words are filters that match nothing.
        command.args(["--", PROGRAM, "dev", "--port", "0", "--dir", "data"]).args(flags);
        command.args(["--set", "log.segment_bytes=4MiB"]).current_dir(dir);
        Dev { child: command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap(), dir }
    }

    fn output(&self) -> String {
        std::fs::read_to_string(self.dir.join("output")).unwrap()
    }

    /// Waits for a line with this text, and returns its rest.
    fn after(&self, text: &str) -> String {
        retry(text, || {
            let output = self.output();
            let rest = output.split_once(text).and_then(|(_, rest)| rest.split_once('\n'));
            rest.map(|(line, _)| line.to_owned()).ok_or(output)
        })
    }

    async fn client(&self) -> Client {
        Client::connect(self.after("\nready: ").split(' ').take(3)).await.unwrap().with_timeout(patience())
    }

    fn expect_exit(&mut self, code: i32) {
        let status = wait_for("the end of dev", || self.child.try_wait().unwrap());
        assert_eq!(status.code(), Some(code), "{}", self.output());
    }

    fn stop(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
        self.expect_exit(0);
    }
}

impl Drop for Dev<'_> {
    /// Its nodes end with it.
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

#[test]
fn rows_outlast_a_split_a_kill_and_a_second_start() {
    run_if_child(Server::new(Shelf).into_lower());
    let (test, dir) = ("dev::rows_outlast_a_split_a_kill_and_a_second_start", temp_dir());
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        let dev = Dev::start(test, dir.path(), &[]);
        let client = dev.client().await;
        client.split_at(["melon"]).await.unwrap();
        let pid = dev.after("ready node=1 ").split_once("pid=").unwrap().1.parse().unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
        assert!(dev.after("to restart it: my-program serve --config ").ends_with("data/node-1.toml"));
        client.write("plum", "put ripe").await.unwrap();
        assert!(!dev.output().contains("redis-cli"));
        dev.stop();

        let dev = Dev::start(test, dir.path(), &[]);
        assert_eq!(dev.client().await.read("plum", "").await.unwrap(), b"ripe");
        dev.stop();
    });
}

#[test]
fn flags_that_contradict_the_program_are_refused() {
    run_if_child(Server::new(Shelf).into_lower());
    let dir = temp_dir();
    for flag in [["--groups", "2"], ["--store", "memory"]] {
        let mut dev = Dev::start("dev::flags_that_contradict_the_program_are_refused", dir.path(), &flag);
        dev.expect_exit(2);
        assert!(dev.after("leave out ").starts_with(flag[0]));
        assert!(!dir.path().join("data").exists());
    }
}

#[test]
fn plain_groups_in_memory_follow_the_builder() {
    run_if_child(logdrive_server::Server::with_machine(|_| KvMachine::new()).plain_groups(5));
    let dir = temp_dir();
    let dev = Dev::start("dev::plain_groups_in_memory_follow_the_builder", dir.path(), &["--nodes", "1"]);
    assert_eq!(dev.after("all 5 groups have a leader: "), "node 1 leads 5");
    dev.stop();
}

#[test]
fn directory_of_another_program_or_a_running_node_keeps_its_files() {
    run_if_child(Server::new(Shelf).into_lower());
    let (test, dir) = ("dev::directory_of_another_program_or_a_running_node_keeps_its_files", temp_dir());
    let [data, config] = ["data/node-1", "data/node-1.toml"].map(|name| dir.path().join(name));
    std::fs::create_dir_all(&data).unwrap();
    let running = File::open(data).unwrap();
    running.lock().unwrap();
    for (text, help) in [
        ("nodes = [{ replicas = '', metrics = '' }]", "help: pass another"),
        ("node = 1", "stop that cluster"),
    ] {
        std::fs::write(&config, text).unwrap();
        let mut dev = Dev::start(test, dir.path(), &[]);
        dev.expect_exit(3);
        assert!(dev.output().contains(help), "{}", dev.output());
        assert_eq!(std::fs::read_to_string(&config).unwrap(), text);
    }
}
