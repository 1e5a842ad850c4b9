//! When a log write fails, the node stops acknowledging, reports the error once, and recovers on restart. The
//! failure comes from a process-wide limit, so the test runs in its own process.

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use futures_lite::future::block_on;
use logdrive::api::Error;
use logdrive::core::Fatal;
use logdrive_testkit::threads::{Cluster, set};
use logdrive_testkit_base::child::in_own_process;
use logdrive_testkit_base::wait::eventually;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[test]
fn a_failed_write_ends_the_node_and_restart_is_recovery() {
    if !in_own_process("engine_fatal::a_failed_write_ends_the_node_and_restart_is_recovery") {
        return;
    }
    // SAFETY: the signal is ignored from here on; there is no handler. Without it, the limit below would end the process.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
    let mut cluster = Cluster::new(1, 1, 1);
    let (sender, told) = channel();
    cluster.settings(1).hooks.on_fatal = Arc::new(move |fatal| sender.send(fatal.clone()).unwrap());
    cluster.start_node(1);
    cluster.set(1, "a", "1");
    let group = cluster.group(1, 1);

    let before = getrlimit(Resource::Fsize);
    setrlimit(Resource::Fsize, Rlimit { current: Some(0), maximum: before.maximum }).unwrap();
    let lost = block_on(group.propose(set("a", "2")));
    assert!(matches!(lost, Err(Error::Indeterminate)), "{lost:?}");
    let fatal = told.recv_timeout(Duration::from_secs(60)).unwrap();
    let Fatal::LogPoisoned { core: 0, error } = &fatal else { panic!("an unexpected reason: {fatal}") };
    assert_eq!(error.errno, libc::EFBIG);
    eventually("nothing more is taken", || {
        (block_on(group.propose(set("a", "3"))) == Err(Error::Stopped)).then_some(())
    });
    assert!(told.try_recv().is_err(), "said once");
    let engine = cluster.engines[0].take().unwrap();
    assert_eq!(engine.failure(), Some(fatal.clone()));
    assert_eq!(engine.shutdown(), Err(fatal));

    setrlimit(Resource::Fsize, before).unwrap();
    cluster.start_node(1);
    let value = cluster.get(1, "a").unwrap();
    // Acknowledged writes survive; unacknowledged ones may or may not.
    assert!(value == "1" || value == "2", "{value}");
}
