//! What a node prints, and how it gets along with whatever started it: a reader that stalls, `nohup`, and systemd.

use std::io::{BufRead, BufReader, ErrorKind, PipeReader, Write};
use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};

use logdrive_testkit_base::child::Running;
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::{now, patience, retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, logdrive, program, text};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::doctor::small;
use super::pods::get;

fn one_node() -> Cluster {
    Cluster::prepare(Shape { nodes: 1, ..small("lan") })
}

fn set(node: &Node) {
    wait_for("a write", || redis::cmd("SET").arg("a").arg(1).exec(&mut node.connect()?).ok());
}

fn log_from_script(node: &Node, lines: u32, message: &[u8]) {
    let mut script = redis::cmd("EVAL");
    script.arg("for i = 1, tonumber(ARGV[1]) do redis.log(redis.LOG_WARNING, ARGV[2]) end").arg(0);
    script.arg(lines).arg(message);
    retry("the script", || script.exec(&mut node.connect().unwrap()));
}

/// Starts the node with both outputs in one pipe that is full.
fn start_stalled(node: &Node) -> (Running, PipeReader) {
    let (reader, writer) = std::io::pipe().unwrap();
    // Opened again, so that the node's end stays blocking.
    let mut options = std::fs::File::options();
    options.write(true).custom_flags(libc::O_NONBLOCK);
    let mut filler = options.open(format!("/proc/self/fd/{}", writer.as_raw_fd())).unwrap();
    assert_eq!(
        std::iter::repeat_with(|| filler.write(&[b'\n'; 512])).find_map(Result::err).unwrap().kind(),
        ErrorKind::WouldBlock
    );
    let mut command = Command::new(program());
    command.args(["serve", "--bootstrap", "--config"]).arg(&node.config).stdin(Stdio::null());
    let child = command.stdout(writer.try_clone().unwrap()).stderr(writer).spawn().unwrap();
    (Running(child), reader)
}

fn terminate(child: &mut Running) {
    kill_process(Pid::from_child(&child.0), Signal::TERM).unwrap();
    assert!(wait_for("the exit", || child.0.try_wait().unwrap()).success());
}

#[test]
#[ignore = "long"]
fn node_serves_and_stops_while_its_output_stalls_or_is_closed() {
    let cluster = one_node();
    let (node, metrics) = (&cluster.nodes[0], format!("127.0.0.1:{}", free_port()));
    edit(&node.config, "[timing]", &format!("[listen]\nmetrics = '{metrics}'\n[timing]"));
    let (mut child, _never_read) = start_stalled(node);
    set(node);
    log_from_script(node, 1, b"on a core");
    set(node);
    terminate(&mut child);

    let (mut child, reader) = start_stalled(node);
    set(node);
    log_from_script(node, 1, b"kept for later");
    super::doctor::wait_for_findings(node, &[("output_stalled", "node 1")]);
    let mut lines = BufReader::new(reader).lines();
    assert!(lines.any(|line| line.unwrap().contains("kept for later")));
    super::doctor::wait_for_no_findings(node);
    drop(lines);
    // The reader is gone now.
    wait_for("a dropped line", || {
        log_from_script(node, 1, b"lost");
        let (_, scrape) = get(&metrics, "/metrics")?;
        let dropped =
            scrape.lines().find_map(|line| line.strip_prefix("logdrive_output_lines_dropped_total "))?;
        (dropped != "0").then_some(())
    });
    set(node);
    terminate(&mut child);
}

#[test]
fn json_log_limits_scripts_and_ends_with_the_error() {
    let mut cluster = one_node();
    let node = &mut cluster.nodes[0];
    edit(&node.config, "[timing]", "[logging]\nformat = 'json'\n[limits]\nappend_bytes = 65536\n[timing]");
    let records = |log: &str| -> Vec<Value> {
        let whole = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        whole.map(|line| serde_json::from_str(line).expect(line)).collect()
    };
    let started = now();
    node.spawn(true);
    set(node);
    let hostile = [&b"a\n\"}\x1b[2J\xff"[..], &[b'x'; 5_000]].concat();
    let messages = wait_for("a count of suppressed messages", || {
        log_from_script(node, 100, &hostile);
        let mut messages = records(&node.stderr());
        messages.retain(|record| record["message"] == "message from a script");
        messages.iter().any(|record| record["fields"]["suppressed"].as_u64() > Some(0)).then_some(messages)
    });
    assert!(messages.len() as u64 <= 10 * (started.elapsed().as_secs() + 2), "{}", messages.len());
    let logged = messages[0]["fields"]["text"].as_str().unwrap();
    assert!(logged.starts_with("a\n\"}\x1b[2J\u{fffd}x") && logged.len() < 1_100, "{logged}");
    node.stop();
    let log = records(&node.stderr());
    let has = |level: &str, part: &str| {
        log.iter()
            .any(|record| record["level"] == level && record["message"].as_str().unwrap().contains(part))
    };
    assert!(has("WARN", "internal constant") && has("INFO", "SIGTERM"), "{log:?}");

    let _taken = TcpListener::bind(&node.peers).unwrap();
    let output = logdrive(&["serve", "--config", node.config.to_str().unwrap()]);
    let last = records(&text(&output.stderr)).pop().unwrap();
    assert!(
        last["level"] == "ERROR" && last["message"].as_str().unwrap().contains("cannot listen"),
        "{last}"
    );
}

#[test]
fn hang_up_stops_a_node_unless_under_nohup_and_systemd_hears_of_start_and_stop() {
    let mut cluster = one_node();
    let node = &mut cluster.nodes[0];
    let path = node.dir.with_extension("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(patience())).unwrap();
    let heard = || {
        let mut message = [0; 64];
        let length = manager.recv(&mut message).unwrap();
        text(&message[..length])
    };
    // The tests themselves may run under nohup.
    for (wrapper, stopped_by) in [(&["nohup"][..], "SIGTERM"), (&["env", "--default-signal=HUP"], "SIGHUP")] {
        let mut command = Command::new(wrapper[0]);
        command
            .args(&wrapper[1..])
            .arg(program())
            .args(["serve", "--bootstrap", "--config"])
            .arg(&node.config);
        command.env("NOTIFY_SOCKET", &path);
        node.spawn_command(command);
        assert_eq!(heard(), "READY=1\n");
        redis::cmd("PING").exec(&mut node.connect().unwrap()).unwrap();
        node.signal(Signal::HUP);
        if stopped_by == "SIGTERM" {
            set(node);
            node.signal(Signal::TERM);
        }
        assert_eq!(heard(), "STOPPING=1\n");
        assert!(node.wait_end().success());
        assert!(node.stderr().contains(&format!("{stopped_by}: transferring")), "{}", node.stderr());
    }
}
