//! Cores that sleep or are stuck. An executor can park with runnable tasks: this happens occasionally when its thread is
//! descheduled between polling its rings and running a task. A very short preemption timer makes it happen constantly.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use logdrive::core::{CoreId, Fatal};
use logdrive::runtime::Service;
use rustix::event::{Timespec, poll};
use rustix::io::Errno;

use crate::engine_common::{Cluster, eventually};

#[test]
fn a_node_that_nobody_sends_anything_turns_though_its_executor_parks_with_work_to_do() {
    let mut cluster = Cluster::new(1, 1, 1);
    cluster.settings(1).runtime.preempt_timer = Duration::from_micros(20);
    cluster.start_node(1);
    for round in 0..20 {
        cluster.set(1, "a", &round.to_string());
    }
    eventually("the watchdog woke it", || (cluster.engine(1).counters().executors_roused > 0).then_some(()));
    cluster.set(1, "a", "it keeps running");
}

/// Sleeps like a parked executor, which only a signal wakes, and counts the signal.
fn park(woken: &AtomicU32) {
    let result = poll(&mut [], Some(&Timespec { tv_sec: 60, tv_nsec: 0 }));
    woken.fetch_add((result == Err(Errno::INTR)).into(), SeqCst);
}

#[test]
fn cores_that_sleep_before_their_first_task_or_after_their_last_are_woken() {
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

#[test]
fn status_and_shutdown_give_up_on_a_stuck_core_and_its_directory_stays_locked() {
    let (must_block, is_blocked) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let (release, released) = mpsc::channel::<()>();
    let shared = (must_block.clone(), is_blocked.clone(), Arc::new(Mutex::new(released)));
    let service: Box<Service> = Box::new(move |client| {
        let (must_block, is_blocked, released) = shared.clone();
        Box::pin(async move {
            if client.core() == CoreId(0) {
                while !must_block.load(SeqCst) {
                    glommio::timer::sleep(Duration::from_millis(2)).await;
                }
                is_blocked.store(true, SeqCst);
                let _ = released.lock().unwrap().recv_timeout(Duration::from_secs(120));
            }
        })
    });
    let mut cluster = Cluster::new(1, 2, 2);
    let runtime = &mut cluster.settings(1).runtime;
    (runtime.hand_over_max, runtime.services_stop_max, runtime.drain_max) = Default::default();
    cluster.try_start(1, vec![service]).unwrap();
    cluster.set(1, "a", "kept");
    must_block.store(true, SeqCst);
    eventually("core 0 blocks", || is_blocked.load(SeqCst).then_some(()));

    assert!(cluster.engine(1).status().len() < 2);
    assert_eq!(cluster.engines[0].take().unwrap().shutdown(), Err(Fatal::CoreStuck { core: 0 }));
    assert!(cluster.try_start(1, Vec::new()).is_err());
    drop(release);
    eventually("the directory is free", || cluster.try_start(1, Vec::new()).ok());
    assert_eq!(cluster.get(1, "a").as_deref(), Some("kept"));
}
