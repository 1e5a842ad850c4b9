//! Cores that sleep. An executor can park with runnable tasks: this happens occasionally when its thread is
//! descheduled between polling its rings and running a task. A very short preemption timer makes it happen constantly.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use logdrive::runtime::Service;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::until;
use rustix::event::{Timespec, poll};
use rustix::io::Errno;

#[test]
fn watchdog_wakes_executor_parked_with_pending_work() {
    let mut cluster = Cluster::new(1, 1, 1);
    cluster.settings(1).runtime.preempt_timer = Duration::from_micros(20);
    // The core waits in glommio for a service that does not opt out.
    let service: Box<Service> = Box::new(|_| Box::pin(async {}));
    cluster.try_start(1, vec![service]).unwrap();
    for round in 0..20 {
        cluster.set(1, "a", &round.to_string());
    }
    until("the watchdog woke it", || cluster.engine(1).counters().executors_roused > 0);
    cluster.set(1, "a", "it keeps running");
}

/// Sleeps like a parked executor, which only a signal wakes, and counts the signal.
fn park(woken: &AtomicU32) {
    let result = poll(&mut [], Some(&Timespec { tv_sec: 60, tv_nsec: 0 }));
    woken.fetch_add((result == Err(Errno::INTR)).into(), SeqCst);
}

#[test]
fn cores_are_woken_before_first_task_and_after_last() {
    struct ParksAtEnd(Arc<AtomicU32>);
    impl Drop for ParksAtEnd {
        fn drop(&mut self) {
            park(&self.0);
        }
    }
    let woken = Arc::new(AtomicU32::new(0));
    let counter = woken.clone();
    // A service is made before any task has run, and the tasks that it spawns are dropped with the timers.
    let service: Box<Service> = Box::new(move |client| {
        park(&counter);
        let at_end = ParksAtEnd(counter.clone());
        client.spawn(async move {
            let _at_end = at_end;
            std::future::pending::<()>().await;
        });
        Box::pin(async {})
    });
    let mut cluster = Cluster::new(1, 2, 2);
    cluster.try_start(1, vec![service]).unwrap();
    assert_eq!(woken.load(SeqCst), 2, "the start returns once every core runs");
    cluster.shutdown(1);
    assert_eq!(woken.load(SeqCst), 4);
}
