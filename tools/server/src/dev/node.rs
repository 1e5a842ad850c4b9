//! One node of a local cluster: a child process and its output.

use std::ffi::OsString;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::Sender;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::Event;
use super::layout::NodeLayout;
use crate::base::failure::Failure;
use crate::base::os;
use crate::base::output::note;

/// Longer output lines are cut, since they are only for display.
const LINE_BYTES_MAX: u64 = 16 << 10;

/// A node process, running or exited.
#[derive(Debug)]
pub(super) struct NodeProcess {
    pub(super) place: NodeLayout,
    child: Child,
    /// The exit status, once the process has been reaped.
    pub(super) ended: Option<ExitStatus>,
}

impl NodeProcess {
    /// Starts a node. Call this only from the main thread: the child terminates when the thread that spawned it exits.
    pub(super) fn start(
        prefix: &[OsString],
        place: &NodeLayout,
        bootstrap: bool,
        events: &Sender<Event>,
    ) -> Result<NodeProcess, Failure> {
        let failed = |error| Failure::io(format_args!("starting node {}", place.id), &error);
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.args(prefix).arg("serve").arg("--config").arg(&place.config);
        if bootstrap {
            command.arg("--bootstrap");
        }
        if let Some(directory) = place.config.parent() {
            // This way the cached result of the disk probe is removed with the cluster.
            command.env("TMPDIR", directory);
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // Use a separate process group, so that Ctrl-C reaches only the parent, which stops the nodes cleanly.
        command.process_group(0);
        os::exit_with_parent(&mut command);
        let mut child = command.spawn().map_err(failed)?;
        let outputs: [Option<Box<dyn Read + Send>>; 2] = [
            child.stdout.take().map(|out| Box::new(out) as Box<dyn Read + Send>),
            child.stderr.take().map(|out| Box::new(out) as Box<dyn Read + Send>),
        ];
        for output in outputs.into_iter().flatten() {
            forward(place.id, output, events.clone()).map_err(failed)?;
        }
        Ok(NodeProcess { place: place.clone(), child, ended: None })
    }

    /// Its process id.
    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether the process has exited since the last call.
    pub(super) fn has_just_exited(&mut self) -> bool {
        if self.ended.is_some() {
            return false;
        }
        // This fails only if there is no such child, which cannot happen to one that we spawned.
        self.ended = self.child.try_wait().ok().flatten();
        self.ended.is_some()
    }

    /// Signals the process. Its pid cannot have been reused, because only this type reaps it.
    pub(super) fn signal(&self, signal: Signal) {
        if self.ended.is_none()
            && let Some(pid) = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw)
        {
            // This fails if the process has already exited, which is fine.
            let _ = kill_process(pid, signal);
        }
    }
}

impl Drop for NodeProcess {
    /// Ensures that no node outlives the parent.
    fn drop(&mut self) {
        if self.ended.is_none() {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

/// Asks all nodes to stop, and kills those still running after `patience`. Returns whether all exited cleanly.
pub(super) fn stop_all(nodes: &mut [NodeProcess], patience: Duration) -> bool {
    const POLL_INTERVAL: Duration = Duration::from_millis(20);
    let running = |nodes: &mut [NodeProcess]| {
        nodes
            .iter_mut()
            .filter_map(|node| (!node.has_just_exited() && node.ended.is_none()).then_some(node.place.id))
            .count()
    };
    let stopping: Vec<usize> = (0..nodes.len()).filter(|&at| nodes[at].ended.is_none()).collect();
    for &at in &stopping {
        nodes[at].signal(Signal::TERM);
    }
    let mut waited = Duration::ZERO;
    while running(nodes) > 0 && waited < patience {
        std::thread::sleep(POLL_INTERVAL);
        waited += POLL_INTERVAL;
    }
    for node in nodes.iter_mut().filter(|node| node.ended.is_none()) {
        note(format_args!("node {} did not stop within {} s; killing it", node.place.id, patience.as_secs()));
        let _ = node.child.kill();
        node.ended = node.child.wait().ok();
    }
    stopping.iter().all(|&at| nodes[at].ended.is_some_and(|status| status.success()))
}

/// Forwards each line of a node's output as an event.
fn forward(node: u32, output: Box<dyn Read + Send>, events: Sender<Event>) -> std::io::Result<()> {
    let copy = move || {
        let mut reader = BufReader::new(output);
        let mut line = Vec::new();
        loop {
            line.clear();
            match reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
            let text = String::from_utf8_lossy(&line).trim_end().to_owned();
            if events.send(Event::Line { node, text }).is_err() {
                return;
            }
        }
    };
    std::thread::Builder::new().name(format!("node-{node}-output")).spawn(copy)?;
    Ok(())
}
