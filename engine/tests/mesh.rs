//! Tests the mesh without cores or threads: limits, ordering and the routing of answers.
//!
//! `LOGDRIVE_MESH_SEED` runs one seed of the random test.

use std::collections::{BTreeMap, VecDeque};

use logdrive::api::{Busy, Completions, Error, ReadPolicy};
use logdrive::core::{CoreId, Event, PortId, Slot};
use logdrive::mesh::{Batch, Kind, Lane, Lanes, Limits, Mesh, Owner, PortKey};
use logdrive_shard::{LogIndex, Random};
use logdrive_testkit_base::heap;

const WIDE: Limits = Limits { requests_max: 1_000, bytes_max: 1 << 20 };

/// A mesh end with ports numbered from 0: the embedder's, one per core, then the clients'.
fn end(cores: u16, limits: Limits) -> Mesh<u32> {
    let mut ports = 0;
    Mesh::new(cores, limits, PortId(0), || {
        ports += 1;
        PortId(ports)
    })
}

fn connect(mesh: &mut Mesh<u32>, port: u32, client: u32) -> PortKey {
    let key = mesh.key(Some(PortId(port)));
    mesh.open(key, client);
    key
}

/// The token, slot and bytes of a proposal or read.
fn told_of(event: &Event<'_>) -> (u64, Slot, Vec<u8>) {
    match *event {
        Event::Propose { token, slot, payload, .. } => (token, slot, payload.to_vec()),
        Event::Read { token, slot, request, .. } => (token, slot, request.to_vec()),
        _ => panic!("nothing else was asked"),
    }
}

/// Moves the batches of `from` into a lane, and takes what is in it.
fn cross(mesh: &mut Mesh<u32>, lane: &Lane) -> Batch {
    mesh.leave(|_, batch| lane.put(batch));
    let mut batch = Batch::default();
    assert!(lane.take(&mut batch));
    batch
}

#[test]
fn request_crosses_cores_and_answer_reaches_client() {
    let (mut here, mut there) = (end(2, WIDE), end(2, WIDE));
    let key = connect(&mut here, 7, 70);
    assert_eq!(here.owner(PortId(7)), &Owner::Client(70));
    here.ask(CoreId(1), Slot(5), key, 99, Kind::Propose, b"payload").unwrap();

    let batch = cross(&mut here, &Lane::default());
    let (mut handed, mut to) = (Vec::new(), None);
    let refused = there.take(
        CoreId(0),
        &batch,
        |event| {
            if let Event::Propose { port, .. } = event {
                to = Some(port);
            }
            handed.push(told_of(&event));
            Ok(())
        },
        |_, _, _| panic!("nothing was asked there"),
    );
    assert!(!refused);
    let (token, slot, payload) = handed.pop().unwrap();
    assert_eq!((slot, &payload[..]), (Slot(5), &b"payload"[..]));
    assert_eq!(there.owner(to.unwrap()), &Owner::Core(CoreId(0)));
    assert_eq!((here.unanswered(), there.asked()), (1, 1));

    let mut answers = Completions::default();
    answers.push(token, Ok(LogIndex(3)), b"reply");
    there.answered(CoreId(0), &answers);
    let batch = cross(&mut there, &Lane::default());
    let mut told = Vec::new();
    here.take(
        CoreId(1),
        &batch,
        |_| panic!("nothing was asked here"),
        |client, answer, reply| told.push((client.copied(), answer.token, answer.result, reply.to_vec())),
    );
    assert_eq!(told, [(Some(70), 99, Ok(LogIndex(3)), b"reply".to_vec())]);
    assert_eq!((here.unanswered(), there.asked()), (0, 0));
}

#[test]
fn batches_sharing_a_lane_keep_order_and_content() {
    let (mut mesh, lane) = (end(2, WIDE), Lane::default());
    let key = connect(&mut mesh, 3, 0);
    mesh.ask(CoreId(1), Slot(10), key, 1, Kind::Propose, b"one").unwrap();
    mesh.leave(|to, batch| {
        assert_eq!(to, CoreId(1));
        lane.put(batch);
        assert!(batch.is_empty());
    });
    let read = Kind::Read(ReadPolicy::Linearizable);
    mesh.ask(CoreId(1), Slot(11), key, 2, read, b"two").unwrap();
    mesh.leave(|_, batch| lane.put(batch));
    assert_eq!(lane.waiting(), (2, 0));

    let mut batch = Batch::default();
    assert!(lane.take(&mut batch));
    let requests: Vec<_> =
        batch.requests().map(|(r, bytes)| (r.token, r.slot, r.kind, bytes.to_vec())).collect();
    let expected = [(1, Slot(10), Kind::Propose, b"one".to_vec()), (2, Slot(11), read, b"two".to_vec())];
    assert_eq!(requests, expected);
    batch.clear();
    assert!(!lane.take(&mut batch));
}

#[test]
fn unanswered_requests_are_bounded_and_refusals_free_budget() {
    let limits = Limits { requests_max: 2, bytes_max: 10 };
    let (mut here, mut there) = (end(2, limits), end(2, limits));
    let key = connect(&mut here, 3, 0);
    let ask = |mesh: &mut Mesh<u32>, bytes: usize| {
        mesh.ask(CoreId(1), Slot(0), key, 1, Kind::Propose, &vec![0; bytes])
    };
    ask(&mut here, 8).unwrap();
    assert!(matches!(ask(&mut here, 8), Err(Error::Busy { why: Busy::Mesh, .. })));
    ask(&mut here, 2).unwrap();
    assert!(ask(&mut here, 0).is_err());
    for held in here.resource_usage() {
        assert!(held.held <= held.at_most, "{held:?}");
    }

    // The other core is gone: both are refused, and there is room again.
    let batch = cross(&mut here, &Lane::default());
    assert!(there.take(CoreId(0), &batch, |_| Err(Error::Stopped), |_, _, _| {}));
    let batch = cross(&mut there, &Lane::default());
    let mut told = 0;
    here.take(
        CoreId(1),
        &batch,
        |_| Ok(()),
        |_, answer, _| {
            assert_eq!(answer.result, Err(Error::Stopped));
            told += 1;
        },
    );
    assert_eq!((told, here.unanswered(), there.asked()), (2, 0, 0));
    ask(&mut here, 8).unwrap();
}

#[test]
fn oversized_request_is_admitted_when_none_is_pending() {
    let mut mesh = end(2, Limits { requests_max: 9, bytes_max: 10 });
    let key = connect(&mut mesh, 3, 0);
    let ask = |mesh: &mut Mesh<u32>, to: u16, bytes: usize| {
        mesh.ask(CoreId(to), Slot(0), key, 1, Kind::Propose, &vec![0; bytes])
    };
    ask(&mut mesh, 1, 500).unwrap();
    assert!(ask(&mut mesh, 1, 1).is_err());
    ask(&mut mesh, 0, 1).unwrap();
    assert!(ask(&mut mesh, 0, 500).is_err(), "not beside another one");
    for held in mesh.resource_usage() {
        assert!(held.held <= held.at_most, "{held:?}");
    }
}

/// Sends a hundred requests and their answers, each way in two batches that merge in the lane.
fn round(
    here: &mut Mesh<u32>,
    there: &mut Mesh<u32>,
    lanes: &[Lane; 2],
    key: PortKey,
    scratch: &mut Scratch,
) {
    let Scratch { batch, tokens, answers } = scratch;
    for token in 0..100 {
        here.ask(CoreId(1), Slot(0), key, token, Kind::Propose, &[7; 100]).unwrap();
        if token % 50 == 49 {
            here.leave(|_, batch| lanes[0].put(batch));
        }
    }
    assert!(lanes[0].take(batch));
    let hand = |event: Event<'_>| {
        if let Event::Propose { token, .. } = event {
            tokens.push(token);
        }
        Ok(())
    };
    there.take(CoreId(0), batch, hand, |_, _, _| {});
    batch.clear();
    for token in tokens.drain(..) {
        answers.push(token, Ok(LogIndex(1)), &[9; 30]);
    }
    there.answered(CoreId(0), answers);
    answers.clear();
    there.leave(|_, batch| lanes[1].put(batch));
    assert!(lanes[1].take(batch));
    let mut told = 0;
    here.take(CoreId(1), batch, |_| Ok(()), |client, _, _| told += u64::from(client.is_some()));
    batch.clear();
    assert_eq!(told, 100);
}

#[derive(Default)]
struct Scratch {
    batch: Batch,
    tokens: Vec<u64>,
    answers: Completions,
}

#[test]
fn requests_over_the_mesh_allocate_nothing_in_the_steady_state() {
    let (mut here, mut there) = (end(2, WIDE), end(2, WIDE));
    let key = connect(&mut here, 7, 70);
    let (lanes, mut scratch) = ([Lane::default(), Lane::default()], Scratch::default());
    for _ in 0..20 {
        round(&mut here, &mut there, &lanes, key, &mut scratch);
    }
    let before = heap::allocations();
    for _ in 0..100 {
        round(&mut here, &mut there, &lanes, key, &mut scratch);
    }
    assert_eq!(heap::allocations() - before, 0);
}

/// The memory of the buffers that each core keeps after it has sent every other a request, twice; and after it has freed them.
fn bytes_kept_per_core(cores: u16, payload: &[u8]) -> (i64, i64) {
    let limits = Limits { bytes_max: u64::MAX, ..WIDE };
    let mut ends: Vec<_> = (0..cores).map(|_| end(cores, limits)).collect();
    let lanes: Vec<_> = (0..cores).map(|_| Lanes::new(cores)).collect();
    let (before, mut spare) = (heap::live_bytes(), Batch::default());
    for from in (0..cores).chain(0..cores) {
        for to in (0..cores).filter(|to| *to != from) {
            let (here, lanes) = (&mut ends[usize::from(from)], &lanes[usize::from(to)]);
            let key = here.key(None);
            here.ask(CoreId(to), Slot(0), key, 0, Kind::Propose, payload).unwrap();
            here.leave(|_, batch| lanes.put(CoreId(from), batch));
            let mut senders = Vec::new();
            lanes.take_each(&mut spare, here.keep_bytes(), |sender, _| senders.push(sender.0));
            assert_eq!(senders, [from]);
        }
    }
    drop(spare);
    let kept = heap::live_bytes() - before;
    ends.iter_mut().for_each(Mesh::free_buffers);
    lanes.iter().for_each(Lanes::free_buffers);
    (kept / i64::from(cores), (heap::live_bytes() - before) / i64::from(cores))
}

#[test]
fn buffers_of_a_core_do_not_grow_with_the_number_of_cores() {
    for (cores, bytes) in [(4, 500_000), (16, 500_000), (66, 1_000)] {
        let (kept, left) = bytes_kept_per_core(cores, &vec![0; bytes]);
        assert!(kept <= 4 << 20 && left == 0, "{cores} cores keep {kept} bytes each, and then {left}");
    }
}

#[test]
fn answer_for_previous_owner_of_port_is_dropped() {
    let (mut here, mut there) = (end(2, WIDE), end(2, WIDE));
    let old = connect(&mut here, 7, 70);
    here.ask(CoreId(1), Slot(0), old, 1, Kind::Propose, b"").unwrap();
    assert!(here.close(old));
    assert!(!here.close(old), "it was closed already");
    let new = connect(&mut here, 7, 71);
    assert_ne!(old, new);
    assert!(!here.close(old), "the port is somebody else's now");

    let batch = cross(&mut here, &Lane::default());
    there.take(CoreId(0), &batch, |_| Err(Error::Stopped), |_, _, _| {});
    let batch = cross(&mut there, &Lane::default());
    let mut told = Vec::new();
    here.take(CoreId(1), &batch, |_| Ok(()), |client, answer, _| told.push((client.copied(), answer.token)));
    assert_eq!(told, [(None, 1)]);
    assert_eq!(here.unanswered(), 0);

    // A client of a stopped core has no port id, so its key matches nothing.
    let nowhere = here.key(None);
    assert!(!here.close(nowhere));
}

const CORES: u16 = 3;

/// A node reduced to its mesh. Cores answer at random times and in any order.
struct Node {
    random: Random,
    ends: Vec<Mesh<u32>>,
    /// `from * CORES + to`.
    lanes: Vec<Lane>,
    /// Each lane's undelivered requests: token, slot and bytes.
    sent: Vec<VecDeque<(u64, Slot, Vec<u8>)>>,
    /// Each core's pending requests: source core, local token and bytes.
    works: Vec<Vec<(CoreId, u64, Vec<u8>)>>,
    /// Each client's core, key and unanswered requests.
    clients: Vec<(usize, PortKey, BTreeMap<u64, Vec<u8>>)>,
    /// Each core's unused ports.
    free_ports: Vec<Vec<u32>>,
    names: u32,
    tokens: u64,
    busy: u64,
    dropped: u64,
    answered: u64,
}

impl Node {
    fn new(seed: u64) -> Node {
        let limits = Limits { requests_max: 4, bytes_max: 64 };
        let pairs = usize::from(CORES * CORES);
        Node {
            random: Random::new(seed),
            ends: (0..CORES).map(|_| end(CORES, limits)).collect(),
            lanes: (0..pairs).map(|_| Lane::default()).collect(),
            sent: vec![VecDeque::new(); pairs],
            works: vec![Vec::new(); CORES.into()],
            clients: Vec::new(),
            free_ports: vec![(10..14).collect(); CORES.into()],
            names: 0,
            tokens: 0,
            busy: 0,
            dropped: 0,
            answered: 0,
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random.below(bound as u64) as usize
    }

    /// Connects a client. Its index identifies it both here and in the mesh.
    fn connect(&mut self) {
        let core = self.below(CORES.into());
        if let Some(port) = self.free_ports[core].pop() {
            let key = connect(&mut self.ends[core], port, self.names);
            assert_eq!(self.names as usize, self.clients.len());
            self.names += 1;
            self.clients.push((core, key, BTreeMap::new()));
        }
    }

    fn disconnect(&mut self) {
        let client = self.below(self.clients.len().max(1));
        if let Some((core, key, waits)) = self.clients.get_mut(client)
            && self.ends[*core].close(*key)
        {
            waits.clear();
            self.free_ports[*core].push(key.port().0);
        }
    }

    fn ask(&mut self) {
        let client = self.below(self.clients.len().max(1));
        let bytes = self.random.below(20) as usize;
        let slot = Slot(self.random.below(9) as u32);
        let far = self.below(usize::from(CORES) - 1) + 1;
        let Some((core, key, waits)) = self.clients.get_mut(client) else { return };
        if !matches!(self.ends[*core].owner(key.port()), Owner::Client(name) if *name as usize == client) {
            return;
        }
        let to = (*core + far) % usize::from(CORES);
        self.tokens += 1;
        let payload = vec![self.tokens as u8; bytes];
        match self.ends[*core].ask(CoreId(to as u16), slot, *key, self.tokens, Kind::Propose, &payload) {
            Ok(()) => {
                waits.insert(self.tokens, payload.clone());
                self.sent[*core * usize::from(CORES) + to].push_back((self.tokens, slot, payload));
            }
            Err(error) => {
                assert!(matches!(error, Error::Busy { why: Busy::Mesh, .. }), "{error}");
                self.busy += 1;
            }
        }
    }

    /// Runs a turn: a core answers some requests and flushes its batches.
    fn turn(&mut self) {
        let core = self.below(CORES.into());
        for _ in 0..self.below(4) {
            if self.works[core].is_empty() {
                break;
            }
            let at = self.below(self.works[core].len());
            let (for_core, token, payload) = self.works[core].swap_remove(at);
            let mut answers = Completions::default();
            let result =
                if at.is_multiple_of(3) { Err(Error::Indeterminate) } else { Ok(LogIndex(token + 1)) };
            answers.push(token, result, &payload);
            self.ends[core].answered(for_core, &answers);
        }
        let lanes = &self.lanes;
        self.ends[core].leave(|to, batch| {
            lanes[core * usize::from(CORES) + usize::from(to.0)].put(batch);
        });
    }

    /// Drains one lane.
    fn serve(&mut self) {
        let lane = self.below(self.lanes.len());
        let (from, to) = (lane / usize::from(CORES), lane % usize::from(CORES));
        let mut batch = Batch::default();
        if !self.lanes[lane].take(&mut batch) {
            return;
        }
        let (sent, works, clients) = (&mut self.sent[lane], &mut self.works[to], &mut self.clients);
        let (dropped, answered) = (&mut self.dropped, &mut self.answered);
        let from = CoreId(from as u16);
        self.ends[to].take(
            from,
            &batch,
            |event| {
                let (token, slot, bytes) = told_of(&event);
                let (_, slot_then, bytes_then) = sent.pop_front().expect("it was asked");
                assert_eq!((slot, &bytes), (slot_then, &bytes_then), "requests keep their order");
                works.push((from, token, bytes));
                Ok(())
            },
            |client, answer, reply| match client {
                Some(&client) => {
                    let payload = clients[client as usize].2.remove(&answer.token);
                    assert_eq!(payload.as_deref(), Some(reply), "the answer to what this client asked, once");
                    *answered += 1;
                }
                None => {
                    let waits = clients.iter().any(|(.., waits)| waits.contains_key(&answer.token));
                    assert!(!waits, "an answer that somebody waits for is not dropped");
                    *dropped += 1;
                }
            },
        );
    }

    fn within_bounds(&self) {
        for held in self.ends.iter().flat_map(|end| end.resource_usage()) {
            assert!(held.held <= held.at_most, "{held:?}");
        }
        for lane in &self.lanes {
            let (requests, answers) = lane.waiting();
            assert!(requests <= 4 && answers <= 4, "{requests} requests and {answers} answers in a lane");
        }
    }
}

#[test]
fn every_request_is_answered_once_unless_its_port_closed() {
    let one = std::env::var("LOGDRIVE_MESH_SEED").ok().map(|text| text.parse::<u64>().unwrap());
    for seed in one.map_or(1..60, |seed| seed..seed + 1) {
        println!("repeat with LOGDRIVE_MESH_SEED={seed}");
        let mut node = Node::new(seed);
        for _ in 0..3_000 {
            match node.below(20) {
                0 => node.connect(),
                1 => node.disconnect(),
                2..10 => node.ask(),
                10..15 => node.turn(),
                _ => node.serve(),
            }
            node.within_bounds();
        }
        for _ in 0..1_000 {
            node.turn();
            node.serve();
        }
        assert!(node.busy > 0 && node.dropped > 0 && node.answered > 100, "seed {seed} tests too little");
        assert!(node.clients.iter().all(|(.., waits)| waits.is_empty()), "everybody is answered");
        let open: u32 = node.ends.iter().map(Mesh::unanswered).sum();
        assert_eq!((open, node.ends.iter().map(Mesh::asked).sum::<usize>()), (0, 0));
    }
}
