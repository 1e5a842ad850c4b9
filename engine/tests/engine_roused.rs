//! Executors that park with runnable tasks. This happens occasionally when a thread is descheduled between
//! polling its rings and running a task. A very short preemption timer makes it happen constantly.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::Duration;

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
