//! A core that never returns to its loop. The test waits through several timeouts of five seconds; the module's name sorts first,
//! so that the other tests run meanwhile.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use logdrive::core::{CoreId, Fatal};
use logdrive::runtime::Service;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::{eventually, until};

/// A node whose first core is blocked until the sender is dropped.
fn blocked() -> (mpsc::Sender<()>, Cluster) {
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
    until("core 0 blocks", || is_blocked.load(SeqCst));
    (release, cluster)
}

#[test]
#[ignore = "long"]
fn status_and_shutdown_time_out_on_stuck_core_and_keep_lock() {
    // On a node of its own, so that the timeouts overlap.
    let status = std::thread::spawn(|| {
        let (release, mut cluster) = blocked();
        let answers = cluster.engine(1).status().len();
        drop(release);
        cluster.shutdown(1);
        answers
    });
    let (release, mut cluster) = blocked();
    assert_eq!(cluster.engines[0].take().unwrap().shutdown(), Err(Fatal::CoreStuck { core: 0 }));
    assert!(cluster.try_start(1, Vec::new()).is_err());
    drop(release);
    eventually("the directory is free", || cluster.try_start(1, Vec::new()).ok());
    assert_eq!(cluster.get(1, "a").as_deref(), Some("kept"));
    assert!(status.join().unwrap() < 2);
}
