use logdrive_api::views::ReadView;

use super::super::read::ReadKind;
use super::*;
use crate::base::context::Clients;
use crate::base::stages::Stamps;

const START: Moment = Moment(0);

struct Empty;

impl ReadView for Empty {
    fn moved(&self, _: &[u8]) -> Option<GroupId> {
        None
    }

    fn revoke(&self) {}
}

fn schedule() -> Schedule {
    std::mem::take(&mut SharedSchedule::new(&DiskSettings::default(), 8, Arc::default()).lock())
}

fn port(number: u32) -> RequestContext {
    RequestContext::of_port(PortId(number))
}

fn push(schedule: &mut Schedule, context: &RequestContext, (group, kind): (u64, Kind), count: u64) {
    let read = |token| Read {
        from: (PortId(0), token),
        request: Vec::new(),
        context: context.clone(),
        time: 0,
        kind: ReadKind::Linearizable,
        result: Ok(false),
        reply: Vec::new(),
        stamps: Stamps::new(0, START).confirmed_by(START),
        code_nanos: 0,
    };
    let mut reads = (0..count).map(|token| ViewRead::new(read(token), GroupId(group), kind)).collect();
    schedule.push(&mut reads, &Arc::new(View { index: LogIndex(1), state: Box::new(Empty) }), 100);
}

/// Runs the next read, and returns its group.
fn run(schedule: &mut Schedule, cost: impl Fn(Kind) -> (Duration, bool), bytes: usize) -> Option<u64> {
    let mut read = schedule.begin(START, 0)?.read;
    let (group, cost) = (read.group.0, cost(read.kind));
    read.read.reply = vec![0; bytes];
    schedule.end(START, 0, read, cost);
    schedule.take_done(&mut Vec::new());
    Some(group)
}

fn add_readers(schedule: &mut Schedule, now: Moment) -> usize {
    std::iter::from_fn(|| schedule.add_reader(now)).count()
}

#[test]
fn clients_get_equal_time_and_their_groups_take_turns() {
    let mut schedule = schedule();
    push(&mut schedule, &port(1), (1, Kind::Plain), 50);
    push(&mut schedule, &port(1), (2, Kind::Plain), 50);
    push(&mut schedule, &port(2), (3, Kind::Row), 9);
    let cost = |kind| (if kind == Kind::Row { TURN / 4 } else { TURN }, false);
    let order = [(); 14].map(|()| run(&mut schedule, cost, 0).unwrap());
    assert_eq!(order, [1, 3, 2, 3, 3, 3, 3, 1, 3, 3, 3, 3, 2, 1]);
}

#[test]
fn hung_queries_leave_threads_to_other_groups_and_to_gets() {
    let (mut schedule, mut times) = (schedule(), (0..).map(|step| START.after(SLOW_AFTER * step)));
    push(&mut schedule, &port(1), (1, Kind::Query), 1);
    run(&mut schedule, |_| (TURN, false), 0);
    let begun = [(1, Kind::Query), (2, Kind::Query), (1, Kind::Row)].map(|flow| {
        push(&mut schedule, &port(1), flow, 20);
        times.by_ref().take(9).map(|now| add_readers(&mut schedule, now)).sum::<usize>()
    });
    assert_eq!(begun, [4, 2, 2]);
}

#[test]
fn client_begins_few_queries_until_a_reply_is_known_or_they_prove_slow() {
    let mut schedule = schedule();
    push(&mut schedule, &port(1), (1, Kind::Query), 20);
    let times = [Duration::ZERO, FIRST_QUERIES_WAIT / 2, FIRST_QUERIES_WAIT];
    assert_eq!(times.map(|time| add_readers(&mut schedule, START.after(time))), [2, 0, 2]);
    push(&mut schedule, &port(2), (2, Kind::Query), 1);
    assert_eq!(add_readers(&mut schedule, START.after(FIRST_QUERIES_WAIT + SLOW_AFTER)), 1);
}

#[test]
fn second_group_with_hung_queries_leaves_a_thread_to_a_third() {
    let (mut schedule, mut times) = (schedule(), (0..).map(|step| START.after(SUSPECT_AFTER * step / 3)));
    let begun = [1, 2, 3].map(|group| {
        push(&mut schedule, &port(1), (group, Kind::Query), 20);
        let step = |now| {
            schedule.sweep(now, &mut Vec::new());
            add_readers(&mut schedule, now)
        };
        times.by_ref().take(5).map(step).sum::<usize>()
    });
    assert_eq!(begun, [4, 1, 1]);
}

#[test]
fn queries_that_hang_in_many_groups_stop_no_other_group_or_client() {
    let (mut schedule, mut times) = (schedule(), (0..).map(|step| START.after(HUNG_AFTER * step)));
    let clients = [&Arc::<Clients>::default(); 2].map(Clients::open);
    let mut begin = |client: usize, group| {
        push(
            &mut schedule,
            &clients[client].context(0, START, Moment(u64::MAX - 1)),
            (group, Kind::Query),
            2,
        );
        let now = times.next().unwrap();
        // As the core does for a long read.
        schedule.running.iter_mut().flatten().for_each(|read| read.reservation = None);
        schedule.sweep(now, &mut Vec::new());
        add_readers(&mut schedule, now)
    };
    assert!((1..=20).all(|group| begin(0, group) == 2));
    assert_eq!([begin(0, 1), begin(1, 1)], [0, 1]);
    assert!((21..=300).all(|group| begin(0, group) > 0));
}

#[test]
fn groups_whose_queries_compute_share_a_few_threads() {
    let mut schedule = schedule();
    (1..=8).for_each(|group| push(&mut schedule, &port(1), (group, Kind::Query), 3));
    (1..=8).for_each(|_| _ = run(&mut schedule, |_| (SLOW_AFTER * 50, false), 0));
    let begun = (0..9).map(|step| add_readers(&mut schedule, START.after(SLOW_AFTER * step)));
    assert_eq!(begun.sum::<usize>(), 4);
}

#[test]
fn client_that_fills_a_queue_shuts_out_no_other() {
    let mut schedule = schedule();
    let queued = Vec::from_iter((0..20).map(|client| {
        push(&mut schedule, &port(client), (1, Kind::Plain), 200);
        schedule.queued
    }));
    assert_eq!([queued[0], queued[1], queued[19]], [100, 106, 150]);
}

#[test]
fn reads_get_more_threads_only_if_they_are_long_or_wait() {
    let readers = [(TURN / 100, false), (TURN, false), (TURN, true)].map(|cost| {
        let mut schedule = schedule();
        push(&mut schedule, &port(1), (1, Kind::Row), 20);
        run(&mut schedule, |_| cost, 0);
        add_readers(&mut schedule, START)
    });
    assert_eq!(readers, [1, 2, 8]);
}

#[test]
fn large_replies_of_all_cores_share_one_budget_that_stops_no_small_one() {
    let shared = Arc::<AtomicU64>::default();
    let [mut first, mut second] = [(); 2].map(|()| {
        let mut schedule = Schedule { reply_bytes: shared.clone(), ..schedule() };
        for (flow, count, bytes) in [((1, Kind::Row), 1, 9), ((1, Kind::Plain), 20, 12 << 20)] {
            push(&mut schedule, &port(1), flow, count);
            run(&mut schedule, |_| (TURN, true), bytes);
        }
        schedule
    });
    assert_eq!([&mut first, &mut second].map(|it| add_readers(it, START)), [2, 1]);
    push(&mut second, &port(1), (1, Kind::Row), 1);
    assert_eq!(add_readers(&mut second, START), 1);
    drop(first);
    assert_eq!(add_readers(&mut second, START), 1);
}

#[test]
fn unwanted_reads_never_begin_and_those_of_a_slow_client_wait() {
    let (mut schedule, client) = (schedule(), Arc::<Clients>::default().open());
    for (group, deadline) in [(1, START), (2, Moment::NEVER), (3, Moment::NEVER), (4, Moment::NEVER)] {
        push(&mut schedule, &client.context(group, START, deadline), (group, Kind::Query), 1);
    }
    client.set_buffered(1 << 30);
    assert!(schedule.begin(START, 0).is_none() && schedule.done.is_empty());
    client.set_buffered(0);
    client.cancel(2);
    assert_eq!(run(&mut schedule, |_| (TURN, false), 0), Some(3));
    client.close();
    assert_eq!([(); 2].map(|()| schedule.sweep(START, &mut Vec::new())), [true, false]);
    assert!(matches!(&schedule.done[..], [read] if read.read.result.is_err()) && schedule.groups.is_empty());
}
