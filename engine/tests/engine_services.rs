//! Services with sockets: on glommio, and on the core's own loop.

use std::future::poll_fn;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use futures_lite::{AsyncReadExt, AsyncWriteExt};
use logdrive::api::Completions;
use logdrive::kv::KvMachine;
use logdrive::runtime::{ByteStream, CoreClient, Engine, Service, StartOptions};
use logdrive_shard::GroupId;
use logdrive_testkit::threads::Cluster;

/// Makes a service that reports the address it listens on.
type MakeService = fn(Sender<SocketAddr>) -> Box<Service>;

/// For each byte, commits an entry and replies with the number of glommio's scheduler runs since the last reply.
async fn serve(client: CoreClient, mut stream: impl ByteStream) {
    let (port, mut answers) = (client.open_port(), Completions::default());
    while stream.read_exact(&mut [0]).await.is_ok() {
        port.propose(0, GroupId(1), b"anything");
        port.answers(&mut answers).await;
        assert!(answers.iter().all(|(answer, _)| answer.result.is_ok()));
        client.sleep(Duration::from_millis(1)).await;
        let runs = glommio::executor().executor_stats().scheduler_runs();
        stream.write_all(&runs.to_le_bytes()).await.unwrap();
    }
}

/// It returns at once, and its detached tasks keep running.
fn on_glommio(bound: Sender<SocketAddr>) -> Box<Service> {
    Box::new(move |client| {
        let listener = glommio::net::TcpListener::bind("127.0.0.1:0").unwrap();
        bound.send(listener.local_addr().unwrap()).unwrap();
        let accept = async move {
            let stream = listener.accept().await.unwrap();
            glommio::timer::sleep(Duration::from_millis(1)).await;
            serve(client, stream).await;
        };
        glommio::spawn_local(accept).detach();
        Box::pin(async {})
    })
}

fn opted_out(bound: Sender<SocketAddr>) -> Box<Service> {
    Box::new(move |client| {
        client.opt_out_of_glommio();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        bound.send(listener.local_addr().unwrap()).unwrap();
        let listener = client.socket(listener);
        Box::pin(async move {
            let stream = poll_fn(|context| listener.poll_accept(context)).await.unwrap();
            serve(client, stream).await;
        })
    })
}

/// How often glommio ran during a few requests to each of these services of one node.
fn glommio_runs(services: &[MakeService]) -> Vec<u64> {
    let (bound, addresses) = channel();
    let mut cluster = Cluster::new(1, 1, 1);
    cluster.try_start(1, services.iter().map(|service| service(bound.clone())).collect()).unwrap();
    cluster.set(1, "a", "the group has a leader");
    let runs = |address| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let ask = |_| {
            let mut runs = [0; 8];
            stream.write_all(b"!").and_then(|()| stream.read_exact(&mut runs)).unwrap();
            u64::from_le_bytes(runs)
        };
        (0..20).map(ask).skip(1).sum()
    };
    let runs = addresses.iter().take(services.len()).map(runs).collect();
    cluster.shutdown(1);
    runs
}

#[test]
fn service_can_use_glommio_while_another_opts_out() {
    assert!(glommio_runs(&[on_glommio])[0] > 0);
    assert!(glommio_runs(&[opted_out, on_glommio]).iter().all(|runs| *runs > 0));
}

#[test]
fn a_core_does_not_run_glommio_once_all_services_have_opted_out() {
    assert_eq!(glommio_runs(&[opted_out, opted_out]), [0, 0]);
}

#[test]
fn node_without_glommio_pins_its_thread_and_looks_up_names() {
    let mut cluster = Cluster::new(2, 1, 1);
    let (report, reports) = channel();
    for id in 1..=2 {
        let mut settings = cluster.settings(id).clone();
        settings.nodes.iter_mut().for_each(|node| node.peer = node.peer.replace("127.0.0.1", "localhost"));
        // A container may not have CPU 0.
        let first = allowed_cpus().split([',', '-']).next().unwrap().to_owned();
        settings.pin_from = Some(0);
        let (mut options, report) = (StartOptions::default(), report.clone());
        options.glommio = false;
        options.services.push(Box::new(move |_| {
            report.send(allowed_cpus() == first).unwrap();
            Box::pin(async {})
        }));
        let engine = Engine::start_with_options(settings, |_| KvMachine::new(), options).unwrap();
        cluster.engines[id as usize - 1] = Some(engine);
    }
    cluster.set(1, "a", "the nodes have found each other");
    assert_eq!(reports.try_iter().collect::<Vec<_>>(), [true, true]);
    (1..=2).for_each(|id| cluster.shutdown(id));
}

fn allowed_cpus() -> String {
    let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
    status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap().trim().to_owned()
}

/// The runtime collects small proposals. Large ones, other requests and a full batch must not overtake them.
#[test]
fn requests_reach_group_in_submission_order() {
    const REQUESTS: u64 = 1_000;
    let (done, indexes) = channel();
    let service = move |client: CoreClient, done: Sender<Vec<(u64, u64)>>| async move {
        let (port, mut answers, group) = (client.open_port(), Completions::default(), GroupId(1));
        while client.leader_of(group) != client.node() {
            client.sleep(Duration::from_millis(5)).await;
        }
        for token in 0..REQUESTS {
            match token {
                300 | 700 | 701 => port.open_session(token, group),
                500 | 703 => port.propose(token, group, &[0; 5_000]),
                800.. => port.propose(token, group, &[0; 1_000]),
                _ => port.propose(token, group, &[0; 10]),
            }
        }
        // Closing a port does not take back its proposals.
        client.open_port().propose(0, group, b"nobody waits for this");
        port.propose(REQUESTS + 1, group, b"");
        let mut indexes = Vec::new();
        while indexes.len() <= REQUESTS as usize {
            port.answers(&mut answers).await;
            indexes.extend(answers.iter().map(|(answer, _)| (answer.token, answer.result.unwrap().0)));
        }
        done.send(indexes).unwrap();
    };
    let mut cluster = Cluster::new(1, 1, 1);
    cluster.try_start(1, vec![Box::new(move |client| Box::pin(service(client, done.clone())))]).unwrap();
    let indexes = indexes.recv_timeout(Duration::from_secs(60)).unwrap();
    let first = indexes[0].1;
    let expected = (0..REQUESTS).chain([REQUESTS + 1]).map(|token| (token, first + token));
    assert_eq!(indexes, expected.collect::<Vec<_>>());
    cluster.shutdown(1);
}
