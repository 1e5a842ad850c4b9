//! More writes than the disks or the links can take: they wait briefly or are refused, and nothing else suffers.

use std::time::Duration;

use logdrive::api::{Busy, Error, TimingPreset};
use logdrive::core::{Event, LEVEL_WITH_GROUPS};
use logdrive::wire::VERSION_MAX;
use logdrive_shard::{MemberStep, MembershipChange, Moment, NodeId, SessionOp};
use logdrive_testkit::simulated::groups::move_to;
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms};
use logdrive_wal::{Fault, FaultKind, OpKind};

const LARGE: usize = 60_000;
/// This group gets small writes, and the others large ones.
const QUIET: u64 = 1;
const GROUPS: u64 = 13;
/// A write that waits for nothing else takes this long on slow disks.
const QUICK: Duration = Duration::from_millis(25);

/// Default timing and limits. A write to the disk takes one large value.
fn setup() -> Setup {
    let mut setup = Setup { groups: GROUPS, keeps: 1, disk_bytes: 1 << 30, ..Setup::default() };
    TimingPreset::Default.apply_to(&mut setup.settings.shard);
    (setup.settings.wal.segment_bytes, setup.settings.wal.budget_bytes) = (8 << 20, 512 << 20);
    setup
}

/// Disks that write 100 large values a second.
fn slow_disks() -> Setup {
    let mut setup = Setup { disk_latency: 19 * MS..21 * MS, ..setup() };
    setup.settings.wal.writes_in_flight = 2;
    setup
}

/// Links that carry 33 large values a second.
fn slow_links() -> Setup {
    Setup { link_bytes_per_s: Some(2_000_000), ..setup() }
}

fn start(setup: Setup) -> Cluster {
    let mut cluster = Cluster::new(setup);
    cluster.run_until(ms(20_000), |cluster| {
        (1..=cluster.setup.groups).all(|group| cluster.find_leader(group) == Some(group as u32 % 3 + 1))
    });
    cluster.settle();
    cluster
}

/// A client with one write at a time. After a refusal it pauses as long as it is asked to.
struct Client {
    group: u64,
    bytes: usize,
    /// The node, token and start of its write.
    write: Option<(u32, u64, u64)>,
    next_at: u64,
}

#[derive(Debug, Default)]
struct Tally {
    written: u64,
    refused: u64,
    failed: u64,
    /// The longest time to any answer.
    slowest: Duration,
    /// The time spent in writes that took at most `QUICK`.
    quick: Duration,
}

struct Load {
    cluster: Cluster,
    clients: Vec<Client>,
}

impl Load {
    /// One client of the quiet group, and `count` with large values for these groups.
    fn new(cluster: Cluster, count: usize, groups: &[u64]) -> Load {
        let client = |group, bytes| Client { group, bytes, write: None, next_at: 0 };
        let large = groups.iter().cycle().take(count).map(|&group| client(group, LARGE));
        Load { cluster, clients: std::iter::once(client(QUIET, 100)).chain(large).collect() }
    }

    fn everywhere(setup: Setup, count: usize) -> Load {
        Load::new(start(setup), count, &(2..=GROUPS).collect::<Vec<_>>())
    }

    /// Returns what became of the small writes and of the large ones.
    fn run(&mut self, duration: Duration) -> [Tally; 2] {
        let (cluster, value) = (&mut self.cluster, vec![7; LARGE]);
        let (mut tallies, end) = (<[Tally; 2]>::default(), cluster.now + duration.as_nanos() as u64);
        while cluster.now < end {
            for client in &mut self.clients {
                let tally = &mut tallies[usize::from(client.bytes == LARGE)];
                if let Some((node, token, began)) = client.write {
                    let Some(answer) = cluster.node(node).answers.remove(&token) else { continue };
                    client.write = None;
                    let took = Duration::from_nanos(cluster.now - began);
                    tally.slowest = tally.slowest.max(took);
                    tally.quick += if took <= QUICK { took } else { Duration::ZERO };
                    match answer.result {
                        Ok(_) => tally.written += 1,
                        Err(Error::Busy { retry_after, .. }) => {
                            tally.refused += 1;
                            client.next_at = cluster.now + retry_after.as_nanos() as u64;
                        }
                        Err(_) => tally.failed += 1,
                    }
                }
                if client.next_at <= cluster.now
                    && let Some(node) = cluster.find_leader(client.group)
                {
                    let token = cluster.propose(node, client.group, &value[..client.bytes]);
                    client.write = Some((node, token, cluster.now));
                }
            }
            cluster.run_for(ms(5));
        }
        println!("{tallies:?}");
        tallies
    }

    fn contact_losses(&mut self) -> u64 {
        let now = Moment(self.cluster.now);
        let links = (1..=3).flat_map(|node| self.cluster.core(node).metrics(now).links);
        links.map(|link| link.contact_losses).sum()
    }

    /// Overloads a cluster that can take `per_second` large values, and checks all that flow control promises.
    fn degrades_gently(mut self, per_second: u64, small_latency: Duration) {
        let [small, large] = self.run(ms(2_000));
        assert!(
            small.failed + large.failed + small.refused == 0 && large.slowest < ms(1_500),
            "{small:?} {large:?}"
        );
        let [small, large] = self.run(ms(2_000));
        assert!(small.failed + small.refused == 0 && small.slowest <= small_latency, "{small:?}");
        assert!(large.failed == 0 && large.slowest < ms(1_000), "{large:?}");
        assert!(large.written >= 2 * per_second * 85 / 100, "{large:?}");
        // Each client that is refused returns after 200 ms at the latest.
        assert!((1..=10 * self.clients.len() as u64).contains(&large.refused), "{large:?}");
        assert_eq!(self.contact_losses(), 0);
        for node in 1..=3 {
            let health = self.cluster.core(node).health();
            assert!(
                health.proposals_delayed > 0 && health.proposals_shed > 0 && health.appends_refused == 0,
                "{health:?}"
            );
        }
    }
}

#[test]
fn slow_disks_cause_no_election_and_no_long_wait() {
    Load::everywhere(slow_disks(), 400).degrades_gently(100, ms(150));
}

#[test]
fn slow_links_cause_no_election_and_no_long_wait() {
    Load::everywhere(slow_links(), 200).degrades_gently(100, ms(200));
}

#[test]
fn pauses_that_add_up_to_more_than_the_timeout_cost_no_contact() {
    let mut load = Load::everywhere(setup(), 0);
    for (from, to) in [(1, 2), (2, 1)].repeat(4) {
        load.cluster.hold(from, to);
        load.run(ms(750));
        load.cluster.unhold(from, to);
    }
    assert_eq!(load.contact_losses(), 0);
    load.cluster.hold(1, 2);
    load.run(ms(2_200));
    assert_eq!(load.contact_losses(), 2, "both ends notice a link that works one way only");
}

#[test]
fn former_leader_waits_for_the_outcome_while_the_next_one_is_slow() {
    let mut setup = setup();
    setup.settings.disk_stall = ms(10_000);
    let mut cluster = start(setup);
    // Node 2 leads. Only node 3 stores the entry in time, and no disk takes the next leader's first entry for a while.
    cluster.run_for(ms(100));
    let slow = |on| Fault { times: u32::MAX, ..Fault::next(on, FaultKind::Delay(2_500 * MS)) };
    cluster.node(2).device.inject(slow(OpKind::Write));
    cluster.disconnect(1, 2);
    let token = cluster.propose(2, QUIET, b"in doubt");
    cluster.transfer(2, QUIET, 3);
    cluster.run_until(ms(1_000), |cluster| cluster.leads(3, QUIET));
    cluster.node(1).device.inject(slow(OpKind::Write));
    cluster.run_for(ms(1_500));
    assert!(cluster.answer(2, token).is_none());
    assert!(cluster.wait(2, token).result.is_ok());
}

#[test]
fn only_peers_without_grants_are_paused() {
    for (frame_version, is_expected) in [(6, true), (VERSION_MAX, false)] {
        let mut setup = Setup { frame_version, ..slow_disks() };
        setup.settings.log_backlog_bytes_max = 200_000;
        let (mut cluster, mut was_paused) = (start(setup), false);
        cluster.core(1).log_disk().set_latency(80 * MS..81 * MS);
        let link = cluster.link(1, 2);
        for token in [0; 16].map(|n| cluster.propose(2, 4, &[n; LARGE])) {
            cluster.run_until(ms(1_000), |cluster| {
                was_paused |= cluster.core(1).pauses_link(link);
                cluster.node(2).answers.contains_key(&token)
            });
            assert!(cluster.wait(2, token).result.is_ok());
        }
        assert_eq!(was_paused, is_expected);
    }
}

#[test]
fn follower_catches_up_over_slow_link_without_rereading_or_delaying_small_writes() {
    let mut setup = slow_links();
    setup.settings.cache_bytes_max = 1;
    setup.settings.balance_leaders = false;
    let mut cluster = Cluster::elected(Setup { groups: 40, preferred: false, ..setup });
    cluster.kill(3);
    cluster.elect();
    for group in (2..=40).chain(2..=40) {
        cluster.must_write(group, &[0; LARGE]);
    }
    let read =
        |cluster: &mut Cluster| (1..=2).map(|node| cluster.core(node).counters().cold_entries).sum::<u64>();
    let before = read(&mut cluster);
    cluster.start(3);
    let mut load = Load::new(cluster, 0, &[]);
    let [small, _] = load.run(ms(2_500));
    assert!(small.slowest <= ms(5), "{small:?}");
    load.cluster.settle();
    let read = read(&mut load.cluster) - before;
    assert!(read < 3 * 78, "{read} entries were read for 78");
    assert_eq!(load.contact_losses(), 2, "only the two that the kill caused");
}

/// Closed-loop clients that the cluster can keep up with must each get a write per round trip.
fn keeps_up(load: &mut Load, round_trip: Duration, rounds: u32) {
    let [_, large] = load.run(round_trip * rounds);
    let clients = load.clients.len() as u64 - 1;
    assert!(
        large.refused + large.failed == 0 && large.written >= clients * u64::from(rounds - 1),
        "{large:?}"
    );
}

#[test]
fn long_round_trip_loses_no_throughput() {
    let mut load = Load::new(start(Setup { link_delay: ms(40), ..setup() }), 80, &[2, 5, 8, 11]);
    load.run(ms(800));
    keeps_up(&mut load, ms(90), 4);
}

#[test]
fn window_grows_at_longest_recommended_round_trips() {
    use TimingPreset::{CrossZone, Default, Lan, Wan};
    for (preset, round_trip) in [(Lan, ms(45)), (CrossZone, ms(150)), (Default, ms(400)), (Wan, ms(900))] {
        let mut setup = Setup { groups: 2, link_delay: round_trip / 2, ..setup() };
        preset.apply_to(&mut setup.settings.shard);
        // Nearly three times the first window.
        let mut load = Load::new(start(setup), 12, &[2]);
        load.run(round_trip * 9);
        keeps_up(&mut load, round_trip + ms(10), 4);
        assert_eq!(load.contact_losses(), 0);
    }
}

#[test]
fn window_follows_round_trip_that_grows() {
    let mut load = Load::new(start(setup()), 16, &[2, 5]);
    load.run(ms(20));
    for (from, to) in [(1, 3), (3, 1), (2, 3), (3, 2)] {
        load.cluster.set_delay(from, to, ms(40));
    }
    load.run(ms(1_800));
    keeps_up(&mut load, ms(90), 4);
}

#[test]
#[ignore = "long"]
fn limits_recover_when_disks_become_fast() {
    let mut load = Load::everywhere(slow_disks(), 96);
    load.run(ms(1_500));
    for node in 1..=3 {
        load.cluster.core(node).log_disk().set_latency(300_000..400_000);
    }
    load.run(ms(60));
    // The disks now write 28 values in each step of the clients.
    let [_, large] = load.run(ms(50));
    assert!(large.refused == 0 && large.written >= 240, "{large:?}");
}

#[test]
fn slow_minority_delays_no_write_and_stays_in_contact() {
    let mut cluster = start(setup());
    cluster.core(1).log_disk().set_latency(100 * MS..101 * MS);
    let mut load = Load::new(cluster, 4, &[2, 5]);
    let [small, large] = load.run(ms(400));
    assert!(small.slowest.max(large.slowest) <= ms(5) && large.refused == 0, "{small:?} {large:?}");
    load.cluster.run_for(ms(1_500));
    assert_eq!((load.contact_losses(), load.cluster.core(1).health().appends_refused), (0, 0));
}

/// Node 2 leads the quiet group. It hears nothing from its followers, so its windows fill and writes to group 4 wait.
fn stuck() -> (Cluster, Vec<u64>) {
    let mut setup = Setup { keeps: usize::MAX, level: LEVEL_WITH_GROUPS, ..setup() };
    setup.settings.shard.election_base = ms(60_000);
    let mut cluster = start(setup);
    cluster.hold_to(2, &[1, 3]);
    let tokens = (0..20).map(|n| cluster.propose(2, 4, &[n; LARGE])).collect();
    cluster.run_for(ms(10));
    assert!(cluster.core(2).health().proposals_delayed > 0);
    (cluster, tokens)
}

#[test]
fn waiting_proposals_keep_their_order() {
    let (mut cluster, mut tokens) = stuck();
    tokens.push(cluster.propose(2, 4, b"small"));
    tokens.push(cluster.session(2, 4, SessionOp::Open));
    cluster.unhold(1, 2);
    let indexes: Vec<_> = tokens.into_iter().map(|token| cluster.wait(2, token).result.unwrap()).collect();
    assert!(indexes.is_sorted(), "{indexes:?}");
}

#[test]
fn proposal_that_waits_too_long_is_refused_and_never_appended() {
    let (mut cluster, tokens) = stuck();
    cluster.run_for(ms(1_000));
    let is_refused = |token: &&u64| {
        let result = cluster.answer(2, **token).map(|answer| answer.result);
        matches!(result, Some(Err(Error::Busy { why: Busy::LogBacklog, .. })))
    };
    let refused = tokens.iter().filter(is_refused).count();
    cluster.unhold_to(2, &[1, 3]);
    cluster.settle();
    assert!(refused > 0 && cluster.core(2).journal().entries[3].len() + refused == tokens.len(), "{refused}");
}

#[test]
fn member_change_passes_links_whose_reserve_is_used_up() {
    let (mut cluster, _) = stuck();
    for _ in 0..20 {
        cluster.propose(2, 7, &[0; 10_000]);
        cluster.run_for(ms(1));
    }
    let last = |cluster: &mut Cluster, node, group| cluster.raft(node, group).last;
    cluster.change(2, QUIET, &MembershipChange::of(&[MemberStep::Remove(NodeId(3))]));
    cluster.run_for(ms(5));
    assert_eq!(cluster.membership(1, QUIET), cluster.membership(2, QUIET));
    assert!(last(&mut cluster, 1, QUIET) > last(&mut cluster, 1, 10));
}

fn burst(cluster: &mut Cluster, node: u32, group: u64, count: usize) -> Vec<u64> {
    (0..count).map(|_| cluster.propose(node, group, &[7; LARGE])).collect()
}

#[test]
fn stall_is_forgotten_once_nothing_has_waited_for_a_second() {
    let mut setup = Setup { nodes: 1, groups: 1, ..setup() };
    setup.settings.disk_stall = ms(5_000);
    let mut cluster = Cluster::settled(setup);
    cluster.core(1).log_disk().set_latency(1_200 * MS..1_201 * MS);
    burst(&mut cluster, 1, 1, 40);
    for _ in 0..11 {
        cluster.wake(1);
        cluster.run_for(ms(100));
    }
    assert!(cluster.core(1).health().proposals_shed > 0);
    cluster.core(1).log_disk().set_latency(100_000..300_000);
    cluster.run_for(ms(1_500));
    let tokens = burst(&mut cluster, 1, 1, 70);
    cluster.all_succeed(1, tokens);
}

#[test]
fn waiting_proposals_outlive_their_port_and_keep_its_id() {
    let (mut cluster, tokens) = stuck();
    let (now, core) = (Moment(cluster.now), cluster.core(2));
    let port = core.add_port();
    core.handle(now, Event::Propose { port, token: 0, slot: Cluster::slot(4), payload: b"orphan" }).unwrap();
    core.remove_port(port);
    assert_ne!(core.add_port(), port);
    cluster.unhold_to(2, &[1, 3]);
    cluster.all_succeed(2, tokens);
    cluster.settle();
    assert_eq!(cluster.core(2).journal().entries[3].last().unwrap().1, b"orphan");
    assert_eq!(cluster.core(2).add_port(), port);
    assert_ne!(cluster.core(2).add_port(), port, "it is freed once");
}

#[test]
fn nothing_that_ends_leadership_overtakes_waiting_proposals() {
    let requests: [fn(&mut Cluster) -> u64; 5] = [
        |cluster| cluster.transfer(2, 4, 1),
        |cluster| cluster.change(2, 4, &MembershipChange::of(&[MemberStep::Remove(NodeId(2))])),
        |cluster| cluster.begin(2, 4, move_to(&[1, 3])),
        |cluster| cluster.ask(2, |_, _| Event::HandOver),
        |cluster| cluster.ask(2, |_, _| Event::Drain(true)),
    ];
    for request in requests {
        let (mut cluster, tokens) = stuck();
        request(&mut cluster);
        cluster.run_for(ms(200));
        assert!(cluster.raft(2, 4).last.0 > 20, "all are appended");
        cluster.unhold_to(2, &[1, 3]);
        cluster.all_succeed(2, tokens);
    }
}

#[test]
fn stuck_group_neither_delays_others_nor_gets_them_refused() {
    let mut setup = setup();
    setup.settings.shard.election_base = ms(60_000);
    let mut cluster = start(setup);
    cluster.must_change(4, &MembershipChange::of(&[MemberStep::Remove(NodeId(3))]));
    cluster.run_until(ms(1_000), |cluster| cluster.find_leader(4) == Some(2));
    cluster.hold(1, 2);
    burst(&mut cluster, 2, 4, 120);
    cluster.run_for(ms(600));
    assert!(matches!(
        cluster.write_at(2, 4, &[7; LARGE]).result,
        Err(Error::Busy { why: Busy::LogBacklog, .. })
    ));
    let (began, tokens) = (cluster.now, burst(&mut cluster, 2, 7, 20));
    cluster.all_succeed(2, tokens);
    assert!(cluster.now - began < 20 * MS);
}

#[test]
fn backlog_of_large_writes_is_short_only_while_small_ones_meet_it() {
    let setup = Setup { nodes: 1, disk_latency: 19 * MS..21 * MS, ..setup() };
    let cluster = Cluster::elected(setup);
    let mut load = Load::new(cluster, 100, &(2..=GROUPS).collect::<Vec<_>>());
    let backlog_after = |load: &mut Load, millis| {
        load.run(ms(millis));
        let usage = load.cluster.core(1).resource_usage();
        usage.iter().find(|usage| usage.what == "bytes that wait for the log").unwrap().held
    };
    let quiet = load.clients.remove(0);
    let alone = backlog_after(&mut load, 1_000);
    load.clients.push(quiet);
    let mixed = backlog_after(&mut load, 1_000);
    load.clients.pop();
    let again = backlog_after(&mut load, 3_000);
    assert!(2 * mixed < alone.min(again), "{alone}, {mixed}, {again}");
}

#[test]
#[ignore = "long"]
fn paced_large_writes_leave_most_of_the_time_to_small_ones() {
    let run = |percent| {
        let mut load = Load::everywhere(slow_disks(), 24);
        (1..=3).for_each(|node| load.cluster.core(node).set_large_write_percent(percent));
        load.run(ms(600));
        let proposed = |load: &mut Load| [1, 2, 3].map(|node| load.cluster.core(node).counters().proposals);
        let before = proposed(&mut load);
        let [small, large] = load.run(ms(3_000));
        assert!(small.failed + small.refused + large.failed == 0, "{small:?} {large:?}");
        let after = proposed(&mut load);
        assert!((0..3).all(|node| after[node] - before[node] >= large.written / 6), "{before:?} {after:?}");
        (small.quick, large.written, load)
    };
    let (unpaced_quick, unpaced_large, _) = run(100);
    let (quick, large, mut load) = run(30);
    assert!(unpaced_quick < ms(300) && quick > ms(1_500), "{unpaced_quick:?} {quick:?}");
    assert!(large > unpaced_large / 5, "{large} of {unpaced_large}");
    // Without small writes there are no pauses.
    load.clients.remove(0);
    load.run(ms(2_400));
    let [_, alone] = load.run(ms(600));
    assert!(5 * alone.written > unpaced_large * 9 / 10, "{alone:?}");
}

#[test]
fn five_leaders_pause_together() {
    let mut cluster = Cluster::new(Setup { nodes: 5, founders: 5, groups: 6, ..slow_disks() });
    cluster.run_until(ms(20_000), |cluster| {
        (1..=6).all(|group| cluster.find_leader(group) == Some(group as u32 % 5 + 1))
    });
    (1..=5).for_each(|node| cluster.core(node).set_large_write_percent(30));
    let mut load = Load::new(cluster, 30, &[2, 3, 4, 5, 6]);
    load.run(ms(600));
    let [small, large] = load.run(ms(3_000));
    assert!(small.quick > ms(1_200) && large.written > 50, "{small:?} {large:?}");
}

#[test]
fn small_write_that_had_to_wait_still_passes_large_ones() {
    let mut setup = Setup { nodes: 1, groups: 41, ..slow_disks() };
    setup.settings.log_backlog_bytes_max = 256 << 10;
    let mut cluster = Cluster::settled(setup);
    let large: Vec<_> = (12..=41).map(|group| cluster.propose(1, group, &[7; LARGE])).collect();
    cluster.run_for(ms(1));
    let delayed = cluster.core(1).health().proposals_delayed;
    // These use up the share of small writes.
    for group in 2..=5 {
        cluster.propose(1, group, &[7; 15_000]);
    }
    let small = [0; 3].map(|n| cluster.propose(1, QUIET, &[n; 100]));
    assert!(cluster.core(1).health().proposals_delayed >= delayed + 3);
    cluster.all_succeed(1, small.to_vec());
    let answered = large.iter().filter(|token| cluster.answer(1, **token).is_some()).count();
    assert!(answered <= 15, "{answered} large writes went first");
}

#[test]
fn slow_leader_stops_answering_early_before_proposals_have_to_wait() {
    let mut cluster = start(Setup { groups: 1, ..setup() });
    cluster.core(2).log_disk().set_latency(100 * MS..101 * MS);
    for _ in 0..40 {
        cluster.must_write(1, &[7; LARGE]);
    }
    assert_eq!(cluster.core(2).health().proposals_delayed, 0);
}

#[test]
#[ignore = "long"]
fn more_groups_wait_than_one_turn_visits_and_all_are_served() {
    let mut setup = Setup { groups: 900, ..setup() };
    setup.settings.shard.election_base = ms(60_000);
    let mut cluster = start(setup);
    [1, 3].into_iter().for_each(|node| cluster.hold(node, 2));
    let mut tokens = burst(&mut cluster, 2, 1, 10);
    cluster.run_for(ms(10));
    tokens.extend((1..300).map(|n| cluster.propose(2, 1 + 3 * n, &[7; 17_000])));
    cluster.run_for(ms(10));
    assert!(cluster.core(2).health().proposals_delayed >= 299);
    [1, 3].into_iter().for_each(|node| cluster.unhold(node, 2));
    cluster.all_succeed(2, tokens);
}
