//! The library with its default options, where a seccomp filter refuses io_uring.

use std::sync::mpsc::channel;
use std::time::Duration;

use logdrive::kv::KvMachine;
use logdrive::runtime::{Engine, Service, StartError, StartOptions};
use logdrive::wal::DiskBackend;
use logdrive_testkit::threads::{Cluster, single_node};
use logdrive_testkit_base::seccomp::{IO_URING, without, without_io_uring};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

#[test]
fn nodes_start_on_threads_and_share_files_with_io_uring() {
    let mut cluster = Cluster::steady(1, 2, 2);
    let (report, reports) = channel();
    // Like the catalog's service, it needs no glommio and does not say so.
    let service: Box<Service> = Box::new(move |client| {
        let report = report.clone();
        Box::pin(async move {
            client.sleep(Duration::from_millis(1)).await;
            report.send(client.disk_backend()).unwrap();
        })
    });
    without_io_uring(|| cluster.try_start(1, vec![service])).unwrap();
    assert_eq!(reports.iter().take(2).collect::<Vec<_>>(), [DiskBackend::Threads; 2]);
    cluster.set(1, "a", "from threads");
    cluster.crash(1);

    cluster.start_node(1);
    cluster.set(2, "b", "from the default");
    cluster.crash(1);

    // Podman's answer, and filters that refuse only one of the calls.
    for calls in [&IO_URING[..], &IO_URING[1..2], &IO_URING[2..]] {
        without(calls, libc::ENOSYS, || cluster.start_node(1));
        assert_eq!(cluster.engine(1).disk_backend(), DiskBackend::Threads);
        if calls.len() > 1 {
            assert_eq!(cluster.get(1, "a").unwrap(), "from threads");
            assert_eq!(cluster.get(2, "b").unwrap(), "from the default");
        }
        cluster.shutdown(1);
    }
}

#[test]
fn start_fails_if_the_options_or_a_service_need_io_uring() {
    let parent = logdrive_testkit::temp_dir();
    let dir = parent.path().join("node");
    let start = |set: fn(&mut StartOptions)| {
        without_io_uring(|| {
            let mut options = StartOptions::default();
            set(&mut options);
            Engine::start_with_options(single_node(&dir, 1), |_| KvMachine::new(), options).unwrap_err()
        })
    };
    let forbidden = start(|options| options.disk_backend = DiskBackend::IoUring);
    assert!(matches!(forbidden, StartError::IoUring { .. }) && !dir.exists(), "{forbidden}");
    let on_glommio = start(|options| {
        options.services.push(Box::new(|_| Box::pin(glommio::timer::sleep(Duration::from_secs(1)))));
    });
    assert!(matches!(on_glommio, StartError::NeedsGlommio), "{on_glommio}");
}

/// On one CPU, the thread that starts the engine preempts the core as soon as that answers.
#[test]
fn start_returns_after_each_service_has_run() {
    let mut one_cpu = CpuSet::new();
    one_cpu.set(sched_getcpu());
    sched_setaffinity(None, &one_cpu).unwrap();
    for _ in 0..10 {
        let (parent, (report, reports)) = (logdrive_testkit::temp_dir(), channel());
        let mut options = StartOptions::default();
        options.services.push(Box::new(move |_| {
            let report = report.clone();
            Box::pin(async move { report.send(()).unwrap() })
        }));
        let config = single_node(&parent.path().join("node"), 1);
        let _engine =
            without_io_uring(|| Engine::start_with_options(config, |_| KvMachine::new(), options)).unwrap();
        assert_eq!(reports.try_recv(), Ok(()));
    }
}
