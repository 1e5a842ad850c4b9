//! What a core reports to monitoring, on a simulated clock and network.

use logdrive::core::{CoreMetrics, ElectionCause, Event};
use logdrive::maintenance::{RecoverOptions, plan_recovery, recover};
use logdrive_shard::{Moment, NodeId};
use logdrive_testkit::simulated::groups::{dynamic, move_to};
use logdrive_testkit::simulated::{Cluster, MS, Setup, ms};

fn metrics(cluster: &mut Cluster, node: u32) -> CoreMetrics {
    let now = Moment(cluster.now);
    cluster.core(node).metrics(now)
}

fn started(cluster: &mut Cluster, cause: ElectionCause) -> u64 {
    cluster.running().into_iter().map(|node| metrics(cluster, node).elections.started(cause)).sum()
}

#[test]
fn rtt_is_exact_with_echo_delay_and_within_a_heartbeat_without() {
    for (has_echo_delays, tolerance) in [(true, ms(1)), (false, ms(30))] {
        let mut cluster = Cluster::new(Setup { nodes: 2, groups: 1, ..Setup::default() });
        if has_echo_delays {
            let link = cluster.link(2, 1);
            cluster.core(2).send_echo_delays(link);
        }
        // The second delay is too long to stay in contact, but is still measured.
        for one_way in [7, 100, 1] {
            cluster.set_delays_between(1, &[2], ms(one_way));
            cluster.run_for(ms(2_000));
            let link = metrics(&mut cluster, 1).links[0];
            let trip = link.round_trip.unwrap();
            assert!(trip.median.abs_diff(ms(2 * one_way)) <= tolerance, "{one_way}: {trip:?}");
            assert_eq!(link.in_contact, one_way < 100);
        }
        assert!(metrics(&mut cluster, 1).links[0].contact_losses > 0);
    }
}

#[test]
fn elections_are_counted_by_cause_and_refusals_by_candidate() {
    let mut setup = Setup { groups: 1, ..Setup::default() };
    setup.settings.balance_leaders = false;
    let mut cluster = Cluster::elected(setup);
    cluster.run_for(ms(500));
    assert_eq!(started(&mut cluster, ElectionCause::Startup), 1);

    let [leader, other, _] = cluster.roles(1);
    cluster.ask(other, |_, _| Event::Campaign { slot: Cluster::slot(1) });
    cluster.run_for(ms(500));
    let refused = metrics(&mut cluster, leader).refused_votes;
    assert!(
        refused.iter().any(|it| (it.candidate, it.reason) == (NodeId(other), "has_leader")),
        "{refused:?}"
    );

    assert!(cluster.transfer_at(leader, 1, other).result.is_ok());
    cluster.run_for(ms(500));
    assert_eq!(started(&mut cluster, ElectionCause::Transfer), 1);
    assert_eq!(started(&mut cluster, ElectionCause::LeaderLost), 0);

    cluster.kill(other);
    cluster.run_for(ms(2_000));
    assert_eq!(started(&mut cluster, ElectionCause::LeaderLost), 1);
    let leader = cluster.leader(1);
    assert_eq!(metrics(&mut cluster, leader).elections.failovers, 1);
}

#[test]
fn slow_disk_shows_in_durable_write_metrics() {
    let mut cluster =
        Cluster::elected(Setup { groups: 1, disk_latency: 20 * MS..21 * MS, ..Setup::default() });
    cluster.write(1, b"slow");
    let p99 = metrics(&mut cluster, 1).durable_writes.quantile_nanos(0.99).unwrap();
    assert!((16 * MS..66 * MS).contains(&p99), "{p99}");
}

#[test]
fn a_clock_that_is_ahead_shows_as_an_offset() {
    let mut cluster = Cluster::new(Setup { nodes: 2, groups: 1, ..Setup::default() });
    let now = Moment(cluster.now);
    cluster.core(1).set_clock(now, 1_000_000);
    cluster.core(2).set_clock(now, 1_005_000);
    cluster.set_delays_between(1, &[2], ms(20));
    cluster.run_for(ms(2_000));
    for (node, expected) in [(1, 5_000), (2, -5_000)] {
        let offset = metrics(&mut cluster, node).links[0].clock_offset_ms.unwrap();
        assert!(offset.abs_diff(expected) <= 2, "{offset}");
    }
}

#[test]
fn survey_runs_in_slices_and_matches_status() {
    let mut cluster = Cluster::elected(Setup { groups: 600, ..Setup::default() });
    let core = cluster.core(1);
    let mut survey = core.begin_survey();
    assert!(core.continue_survey(&mut survey) && survey.groups.len() < 300);
    while core.continue_survey(&mut survey) {}
    assert_eq!(survey.status, core.status());
    assert_eq!(survey.health, core.health());
    assert_eq!(survey.voter_sets[&[1, 2, 3].map(NodeId)[..]], 600);
}

#[test]
fn lag_leaves_out_the_indexes_that_a_recovery_skips() {
    let mut cluster = Cluster::with_group(Setup { level: 7, ..dynamic(5) });
    cluster.kill_each([2, 3]);
    cluster.run_for(ms(3_000));
    let options = RecoverOptions::new(&[NodeId(2), NodeId(3)]);
    let plan = plan_recovery(&mut cluster.transport(), &options).unwrap();
    recover(&mut cluster.transport(), &options, &plan).unwrap();
    cluster.insist_on(10, move_to(&[1, 4, 5]));
    // The next leader never hears how far this log reaches.
    let gone = cluster.leading(10).unwrap();
    cluster.kill(gone);
    cluster.run_for(ms(3_000));
    let leader = cluster.leading(10).unwrap();
    let core = cluster.core(leader);
    let mut survey = core.begin_survey();
    while core.continue_survey(&mut survey) {}
    assert!((1..100).contains(&survey.peer_lags[&NodeId(gone)]), "{:?}", survey.peer_lags);
}
