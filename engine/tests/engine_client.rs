//! Calls that find the leader, with real engines.
#![allow(clippy::disallowed_methods, reason = "deadlines are real time")]

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_lite::future::{block_on, poll_once};
use logdrive::api::{Busy, Error, GroupOperation, PerGroup, ReadPolicy};
use logdrive::kv::Reply;
use logdrive::node::LEVEL_WITH_FORWARDING;
use logdrive::runtime::{GroupClient, Service};
use logdrive::wire::HELLO_BYTES_MAX;
use logdrive::{GroupId, NodeId};
use logdrive_testkit::threads::{Cluster, get, increment, set};
use logdrive_testkit_base::wait::{eventually, until};

use crate::engine_groups::{range::Range, restart_all};

const GROUP: GroupId = GroupId(10);
/// A [`Trap`] springs at a request with this key.
const BAIT: &str = "the-trapped-key";

pub(crate) fn later() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

pub(crate) fn soon() -> Instant {
    Instant::now() + Duration::from_millis(200)
}

#[track_caller]
pub(crate) fn operate(client: &GroupClient, operation: GroupOperation) {
    eventually("the nodes are in contact", || {
        match block_on(client.operate_by(operation.clone(), later())) {
            Err(Error::NodeUnreachable { .. }) => None,
            result => Some(result),
        }
    })
    .unwrap();
}

pub(crate) fn create(cluster: &Cluster, on: u32, voters: &[u32]) -> GroupClient {
    let client = cluster.engine(on).client(GROUP);
    operate(&client, GroupOperation::Create { voters: voters.iter().copied().map(NodeId).collect() });
    client
}

fn value(client: &GroupClient, key: &str) -> Option<String> {
    let answer = block_on(client.read_by(ReadPolicy::Linearizable, get(key), later())).unwrap();
    match Reply::decode(&answer.reply).unwrap() {
        Reply::Value(value) => Some(String::from_utf8(value.to_vec()).unwrap()),
        _ => None,
    }
}

/// Starts a call without waiting for it.
pub(crate) fn begin<T: 'static>(
    call: impl Future<Output = T> + 'static,
) -> futures_lite::future::BoxedLocal<T> {
    let mut call = Box::pin(call);
    match block_on(poll_once(&mut call)) {
        Some(result) => Box::pin(async { result }),
        None => call,
    }
}

/// A request that was caught on its way. No answer on its connection gets through any more.
struct Caught {
    request: Vec<u8>,
    caller: TcpStream,
    target: TcpStream,
}

impl Caught {
    fn deliver(&mut self) {
        self.target.write_all(&self.request).unwrap();
    }
}

/// Proxies between one node and the others, which catch the first request for [`BAIT`].
#[derive(Clone)]
struct Trap(Arc<Mutex<Option<Sender<Caught>>>>);

impl Trap {
    /// Starts the cluster with a trap for the requests of its last node.
    fn start(cluster: &mut Cluster) -> Receiver<Caught> {
        let (sender, caught) = channel();
        let (trap, last) = (Trap(Arc::new(Mutex::new(Some(sender)))), cluster.settings.len() as u32);
        for node in &mut cluster.settings(last).nodes[..last as usize - 1] {
            node.peer = trap.clone().proxy(node.peer.parse().unwrap()).to_string();
        }
        cluster.start_each(1..=last);
        caught
    }

    fn proxy(self, node: SocketAddr) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        // It ends with the test program.
        std::thread::spawn(move || {
            for caller in listener.incoming().flatten() {
                let Ok(target) = TcpStream::connect(node) else { continue };
                let is_sprung = Arc::new(AtomicBool::new(false));
                for (from, to) in [(&caller, &target), (&target, &caller)] {
                    let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                    let (trap, is_sprung) = (self.clone(), is_sprung.clone());
                    std::thread::spawn(move || trap.pass(from, to, &is_sprung));
                }
            }
        });
        address
    }

    fn pass(&self, mut from: TcpStream, mut to: TcpStream, is_sprung: &AtomicBool) {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            let bytes = &buffer[..read];
            if bytes.windows(BAIT.len()).any(|window| window == BAIT.as_bytes())
                && let Some(sender) = self.0.lock().unwrap().take()
            {
                is_sprung.store(true, Ordering::SeqCst);
                return sender.send(Caught { request: bytes.to_vec(), caller: from, target: to }).unwrap();
            }
            if !is_sprung.load(Ordering::SeqCst) && to.write_all(bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    }
}

#[test]
fn every_node_writes_and_reads_from_tokio_while_leadership_moves() {
    let mut cluster = Cluster::new(3, 1, 2);
    (1..=3).for_each(|id| cluster.settings(id).cores = id as u16);
    cluster.start_each(1..=3);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).build().unwrap();
    let writers = [1, 2, 3].map(|id| {
        let group = cluster.group(id, 2);
        runtime.spawn(async move {
            let (mut counts, mut unknown) = (Vec::new(), 0);
            while counts.len() < 30 {
                let written = match group.propose_by(increment("n"), later()).await {
                    Err(Error::Indeterminate) => {
                        unknown += 1;
                        continue;
                    }
                    result => result.unwrap(),
                };
                let read = group.read_by(ReadPolicy::Linearizable, get("n"), later()).await.unwrap();
                assert!(read.index >= written.index);
                let Ok(Reply::Integer(count)) = Reply::decode(&written.reply) else { panic!("{written:?}") };
                counts.push((written.index, count));
            }
            (counts, unknown)
        })
    });
    let client = cluster.engine(1).client(GroupId(2));
    for to in [1, 2, 3, 3, 1].map(NodeId) {
        assert_eq!(
            eventually("a transfer", || block_on(client.transfer_leadership_by(to, later())).ok()),
            to
        );
    }
    let (counts, unknown): (Vec<_>, Vec<u32>) =
        writers.into_iter().map(|writer| block_on(writer).unwrap()).unzip();
    let mut counts = counts.concat();
    counts.sort_unstable();
    assert!(counts.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1), "{counts:?}");
    let total: u32 = value(&client, "n").unwrap().parse().unwrap();
    assert!((90..=90 + unknown.iter().sum::<u32>()).contains(&total), "{total}");
}

#[test]
fn non_member_follows_group_through_split_move_and_removal() {
    let mut cluster = Cluster::steady(3, 2, 1);
    restart_all::<PerGroup<Range>>(&mut cluster);
    let parent = create(&cluster, 3, &[1]);
    let child = parent.for_group(GroupId(11));
    let mut session = block_on(parent.open_session_by(later())).unwrap();
    let call = session.next_call().unwrap();
    let first = block_on(parent.propose_in_session_by(call, vec![9, 1], later())).unwrap();
    assert_eq!((first.group, first.node), (GROUP, NodeId(1)));

    operate(&parent, GroupOperation::Split { child: child.id(), argument: vec![5] });
    assert_eq!(block_on(parent.propose_by(vec![9, 2], later())).unwrap().group, child.id());
    operate(&child, GroupOperation::Move { voters: vec![NodeId(2)] });
    assert_eq!(block_on(parent.propose_in_session_by(call, vec![9, 1], later())).unwrap().index, first.index);
    let read = block_on(parent.read_by(ReadPolicy::Linearizable, vec![9], later())).unwrap();
    assert_eq!((read.group, read.node, read.reply), (child.id(), NodeId(2), vec![2]));

    assert_eq!(block_on(parent.keep_session_by(session.id(), later())), Ok(()));
    (0..2).for_each(|_| block_on(parent.close_session_by(session.id(), later())).unwrap());
    let unknown = Error::UnknownSession { session: session.id() };
    assert_eq!(block_on(parent.keep_session_by(session.id(), later())), Err(unknown));
    let split = GroupOperation::Split { child: GroupId(12), argument: Vec::new() };
    assert_eq!(block_on(parent.operate_by(split, later())), Err(Error::BadSplit));
    operate(&parent, GroupOperation::Remove);
    assert_eq!(block_on(parent.propose_by(vec![1, 1], later())), Err(Error::NoSuchGroup));
}

#[test]
fn a_service_forwards_large_payloads_and_replies() {
    let mut cluster = Cluster::steady(2, 1, 1);
    let (sender, results) = channel();
    let service: Box<Service> = Box::new(move |core| {
        let (sender, client) = (sender.clone(), core.client(GROUP).via(&[NodeId(9), NodeId(1)]));
        let write = async move {
            client.operate_by(GroupOperation::Create { voters: vec![NodeId(1)] }, later()).await?;
            client.propose_by(set("key", &"v".repeat(300_000)), later()).await
        };
        Box::pin(async move { sender.send(write.await).unwrap() })
    });
    cluster.start_node(1);
    cluster.try_start(2, vec![service]).unwrap();
    assert_eq!(results.recv().unwrap().unwrap().node, NodeId(1));
    let client = cluster.engine(2).client(GROUP);
    assert_eq!(value(&client, "key"), Some("v".repeat(300_000)));
    let limit = u64::from(cluster.settings(1).core.payload_bytes_max);
    let refused = block_on(client.propose_by(vec![0; limit as usize + 1], later()));
    assert_eq!(refused, Err(Error::PayloadTooLarge { bytes: limit + 1, limit }));
}

#[test]
fn proposal_with_lost_answer_is_indeterminate_and_not_retried() {
    let ends: [fn(&mut Cluster, &Caught); 3] = [
        |_, caught| drop(caught.caller.shutdown(Shutdown::Both)),
        |cluster, _| cluster.crash(2),
        // The connection stays open and silent.
        |_, _| {},
    ];
    for end in ends {
        let mut cluster = Cluster::new(2, 1, 1);
        let trap = Trap::start(&mut cluster);
        let (local, deadline) = (cluster.engine(1).client(GROUP), later());
        let call = begin(create(&cluster, 2, &[1]).propose_by(increment(BAIT), deadline));
        let mut caught = eventually("the request", || trap.try_recv().ok());
        caught.deliver();
        eventually("it executes", || value(&local, BAIT));
        end(&mut cluster, &caught);
        assert_eq!(block_on(call), Err(Error::Indeterminate));
        assert!(Instant::now() < deadline);
        assert_eq!(value(&local, BAIT).as_deref(), Some("1"));
    }
}

#[test]
fn session_command_executes_once_when_leader_dies_before_answering() {
    let mut cluster = Cluster::new(4, 1, 1);
    let trap = Trap::start(&mut cluster);
    let client = create(&cluster, 4, &[1, 2, 3]);
    let call = block_on(client.open_session_by(later())).unwrap().next_call().unwrap();
    let call = begin(client.propose_in_session_by(call, increment(BAIT), later()));
    let mut caught = eventually("the request", || trap.try_recv().ok());
    caught.deliver();
    eventually("it executes", || value(&cluster.engine(1).client(GROUP), BAIT));
    cluster.crash(cluster.leader(GROUP.0));
    assert_eq!(Reply::decode(&block_on(call).unwrap().reply), Ok(Reply::Integer(1)));
    assert_eq!(value(&client, BAIT).as_deref(), Some("1"));
}

#[test]
fn a_request_that_arrives_after_its_deadline_is_not_appended() {
    let mut cluster = Cluster::steady(2, 1, 1);
    let trap = Trap::start(&mut cluster);
    let client = create(&cluster, 2, &[1]);
    eventually("the request leaves in time", || {
        (block_on(client.propose_by(increment(BAIT), soon())) == Err(Error::Indeterminate)).then_some(())
    });
    let mut caught = eventually("the request", || trap.try_recv().ok());
    caught.deliver();
    caught.target.write_all(&[0xff; 64]).unwrap();
    until("node 1 has read past the request", || cluster.engine(1).counters().frames_refused > 0);
    let local = cluster.engine(1).client(GROUP);
    block_on(local.propose_by(increment("after"), later())).unwrap();
    assert_eq!(value(&local, BAIT), None);
}

#[test]
fn calls_wait_for_a_leader_unless_they_are_dropped_or_late() {
    let mut cluster = Cluster::steady(2, 1, 1);
    cluster.start_node(1);
    let client = cluster.engine(1).client(GroupId(1));
    let kept = begin(client.open_session_by(later()));
    let dropped = begin(client.propose_by(increment("dropped"), later()));
    assert_eq!(block_on(client.propose_by(increment("late"), soon())), Err(Error::Unavailable));
    drop(dropped);
    cluster.start_node(2);
    block_on(kept).unwrap();
    assert_eq!(block_on(client.propose_by(increment("late"), Instant::now())), Err(Error::Unavailable));
    cluster.await_equal();
    assert_eq!(["dropped", "late"].map(|key| value(&client, key)), [None, None]);
    cluster.crash(1);
    assert_eq!(block_on(client.propose_by(increment("late"), later())), Err(Error::Stopped));
}

#[test]
fn calls_that_wait_for_a_leader_are_bounded_and_leave_room_for_others() {
    let mut cluster = Cluster::new(2, 1, 1);
    cluster.settings(1).runtime.queue_requests_max = 8;
    cluster.start_node(1);
    let client = cluster.engine(1).client(GroupId(1));
    let mut calls: Vec<_> = (0..20).map(|_| begin(client.propose_by(increment("n"), later()))).collect();
    eventually("most calls are refused", || {
        calls.retain_mut(|call| {
            let Some(result) = block_on(poll_once(call)) else { return true };
            assert!(matches!(result, Err(Error::Busy { why: Busy::Queue, .. })), "{result:?}");
            false
        });
        (calls.len() <= 4).then_some(())
    });
    let stale = ReadPolicy::Local { min_index: logdrive::LogIndex(0), max_wait: Duration::ZERO };
    block_on(client.read_by(stale, get("n"), later())).unwrap();
}

#[test]
fn nothing_is_forwarded_to_first_release_node() {
    let mut cluster = Cluster::new(2, 1, 1);
    let old = cluster.settings(2).listener.clone().unwrap();
    // It ends with the test program.
    std::thread::spawn(move || {
        let mut hello = Vec::new();
        crate::engine_level::released(1).encode(&mut hello);
        for mut socket in old.incoming().flatten() {
            let _ = socket.read(&mut [0; HELLO_BYTES_MAX]).and_then(|_| socket.write_all(&hello));
        }
    });
    cluster.start_node(1);
    let error = eventually("the handshake ends in time", || {
        let result = block_on(cluster.engine(1).client(GROUP).propose_by(increment("n"), soon()));
        result.err().filter(|error| *error != Error::Unavailable)
    });
    assert_eq!(error, Error::NeedsLevel { level: LEVEL_WITH_FORWARDING });
}
