//! What the log says about requests that cannot be carried out.

use std::io;
use std::process::Command as Process;
use std::sync::Mutex;
use std::time::Duration;

use logdrive_catalog::*;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::eventually;

use crate::nodes::Nodes;

static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

struct Captured;

impl io::Write for Captured {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn await_warning(text: &str) {
    eventually(text, || String::from_utf8_lossy(&LOG.lock().unwrap()).contains(text).then_some(()));
}

#[test]
fn split_without_a_key_and_drain_without_a_target_are_logged() {
    // A process has one subscriber, so the test runs alone in another.
    const ALONE: &str = "LOGDRIVE_TEST_ALONE";
    if std::env::var_os(ALONE).is_none() {
        let name = "warnings::split_without_a_key_and_drain_without_a_target_are_logged";
        let mut test = Process::new(std::env::current_exe().unwrap());
        let output = test.args(["--include-ignored", "--exact", name]).env(ALONE, "1").output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        return assert!(said.contains("1 passed"), "{said}");
    }
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(|| Captured).init();
    let mut policy = Policy::default();
    (policy.range_bytes_max, policy.interval) = (1_000, Duration::from_millis(50));
    let mut nodes = Nodes::run(Cluster::new(3, 1, 1), false, Some(policy));
    let client = nodes.client(1);
    (0..30).for_each(|n| _ = nodes.write(&client, '+', &format!("{}{n:02}", "p".repeat(240))));
    await_warning("the range is over the policy's limit, but cannot split");
    eventually("the request", || nodes.submit(|request| _ = request.draining.insert(3, true)).ok());
    await_warning("node 3 cannot be drained");
}
