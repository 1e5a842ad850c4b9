//! Nothing outside may block a core: `strace` watches the cores of two nodes while they do all kinds of work.

use std::fs::{read_dir, read_to_string};
use std::path::{Path, PathBuf};
use std::process::Command;

use logdrive_testkit::temp_dir;
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, logdrive, program};

use super::load::{under_load, wait_for_writes};
use super::placement::{done, grow, restart};
use super::restore::back_up;
use super::without_io_uring::{SNAPSHOTS, wait_for_more};

/// The calls that can wait for a disk, a name service or a timer.
const CALLS: &str = "trace=%file,%%stat,%%statfs,read,write,close,pread64,pwrite64,readv,writev,pwritev2,fsync,fdatasync,syncfs,\
    fallocate,ftruncate,flock,getdents64,msync,?poll,ppoll,nanosleep,clock_nanosleep";

/// Whether the kernel answers this call from memory. `strace` names the file of each descriptor.
fn is_harmless(call: &str) -> bool {
    let (name, arguments) = call.split_once('(').unwrap_or((call, ""));
    let file = arguments.split([',', ')']).next().unwrap_or_default();
    let is_counter = |text: &str| text.contains("/proc/") && text.contains("/stat");
    match name {
        // The end of an earlier call, a signal or an exit.
        _ if name.starts_with(['<', '-', '+']) => true,
        // The free space, and the length of a file that was just opened.
        "fstatfs" => true,
        "statx" | "fstat" => !file.starts_with("AT_FDCWD"),
        "read" | "write" | "close" => {
            file.contains("<socket:") || file.contains("<anon_inode:") || is_counter(file)
        }
        "ppoll" => arguments.contains("{tv_sec=0, tv_nsec=0}"),
        "openat" => is_counter(arguments),
        _ => false,
    }
}

/// What the cores of a node call once it is ready. Opening the log may block.
struct Trace {
    file: PathBuf,
    /// Thread ids.
    cores: Vec<String>,
    lines_before: usize,
}

impl Trace {
    fn start(node: &mut Node, dir: &Path) -> Trace {
        let (file, mut strace) = (dir.join(format!("trace-{}", node.id)), Command::new("strace"));
        // With -D, the node stays our child.
        strace.args(["-D", "-f", "-y", "--seccomp-bpf", "-e", CALLS, "-o"]).arg(&file);
        strace.arg(program()).args(["serve", "--config"]).arg(&node.config);
        node.spawn_command(strace);
        node.wait_ready();
        // A thread that a core starts has the core's name until it first runs. The kernel lists older threads first.
        let oldest_named = |name: String| {
            let mut threads = read_dir(node.proc_path("task")).unwrap().flatten();
            threads.find(|it| read_to_string(it.path().join("comm")).is_ok_and(|it| it == name))
        };
        let names = [0, 1].map(|core| format!("logdrive-{}-{core}\n", node.id));
        let cores = names.into_iter().filter_map(oldest_named);
        let cores = cores.map(|thread| thread.file_name().into_string().unwrap()).collect();
        Trace { lines_before: read_to_string(&file).unwrap().lines().count(), file, cores }
    }

    fn assert_no_blocking_call(&self) {
        let text = read_to_string(&self.file).unwrap();
        let whole_lines = text.rsplit_once('\n').unwrap().0.lines().skip(self.lines_before);
        let calls = whole_lines.filter_map(|line| line.split_once(' '));
        let calls = calls.filter(|(thread, _)| self.cores.iter().any(|core| core == thread));
        let (harmless, mut blocking): (Vec<_>, Vec<_>) =
            calls.partition(|(_, call)| is_harmless(call.trim_start()));
        assert!(self.cores.len() >= 2 && !harmless.is_empty(), "the cores were not traced: {:?}", self.cores);
        blocking.truncate(40);
        assert!(blocking.is_empty(), "{}: {blocking:?}", self.file.display());
    }
}

/// One node has its keys in memory, and knows its peers by name. The other has them on disk, and uses no io_uring.
#[test]
#[ignore = "needs strace"]
fn cores_make_no_call_that_waits_for_a_disk_or_a_name_service() {
    let mut cluster =
        Cluster::start(Shape { groups: 4, cores: 2, timing: "default", more: SNAPSHOTS, nodes: 3 });
    let scratch = temp_dir();
    for peer in &cluster.nodes[1..] {
        edit(&cluster.nodes[0].config, &peer.peers, &peer.peers.replace("127.0.0.1", "localhost"));
    }
    edit(&cluster.nodes[1].config, "cluster = 7", "disk_backend = \"threads\"\ncluster = 7");
    edit(&cluster.nodes[1].config, "[timing]", "[store]\nengine = \"disk\"\nreserve_bytes = 0\n[timing]");
    under_load(&mut cluster, |cluster, acknowledged| {
        // Each node in turn falls behind, and is sent snapshots.
        let fall_behind = |cluster: &mut Cluster, at: usize| {
            cluster.nodes[at].kill();
            wait_for_writes(acknowledged);
            wait_for_more(&cluster.nodes[if at == 0 { 2 } else { 0 }], "snapshots_written", 12);
        };
        let traces = [0, 1].map(|at| {
            fall_behind(cluster, at);
            Trace::start(&mut cluster.nodes[at], scratch.path())
        });
        fall_behind(cluster, 2);
        restart(cluster, &[2]);
        grow(cluster, 4);
        done(cluster, "group split 1");
        back_up(&cluster.nodes[0].clients, &scratch.path().join("backup"), "0");
        for command in ["status", "doctor", "slow"] {
            logdrive(&[command, "--addr", &cluster.nodes[0].clients]);
        }
        for (node, trace) in cluster.nodes.iter().zip(&traces) {
            redis::cmd("INFO").exec(&mut node.connect().unwrap()).unwrap();
            redis::cmd("LOGDRIVE").arg("STAGES").exec(&mut node.connect().unwrap()).unwrap();
            trace.assert_no_blocking_call();
        }
    });
}
