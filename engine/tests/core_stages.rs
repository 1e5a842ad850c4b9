//! The stages of requests, in simulated time.

use logdrive::api::{DiskSettings, Error, ReadPolicy};
use logdrive::core::stages::{SLOWEST_KEPT, Sampling, Stage, Trace};
use logdrive::runtime::StageReading;
use logdrive_shard::Moment;
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms};

/// Node 1 leads, and traces.
fn traced(one_in: u32, setup: Setup) -> Cluster {
    let (mut cluster, mut sampling) = (Cluster::elected(setup), Sampling::default());
    cluster.run_for(ms(100));
    cluster.make_leader(1, 1);
    cluster.run_for(ms(100));
    sampling.one_in = one_in;
    cluster.core(1).trace_requests(sampling, || 0);
    cluster
}

fn traces(cluster: &mut Cluster) -> Vec<Trace> {
    let mut traces = Vec::new();
    cluster.core(1).take_traces(&mut |trace| traces.push(trace));
    traces
}

fn is_mostly(trace: &Trace, stage: Stage) -> bool {
    trace.nanos[stage as usize] > trace.total_nanos() / 4 * 3
}

#[test]
fn overlapping_requests_each_wait_one_round_trip_for_the_quorum() {
    let mut cluster = traced(1, Setup::unbalanced(1));
    cluster.set_delays_between(1, &[2, 3], ms(20));
    for _ in 0..20 {
        cluster.propose(1, 1, b"x");
        cluster.read(1, 1, ReadPolicy::Linearizable);
        cluster.run_for(ms(7));
    }
    cluster.run_for(ms(200));
    let traces = traces(&mut cluster);
    assert_eq!(traces.len(), 40);
    assert!(
        traces.iter().all(|it| it.total_nanos() >= 40 * MS && is_mostly(it, Stage::Quorum)),
        "{traces:?}"
    );
}

#[test]
fn slow_log_of_a_leader_on_disk_delays_writes_and_the_reads_behind_them() {
    let mut cluster = traced(1, Setup { on_disk: Some(DiskSettings::default()), ..Setup::unbalanced(1) });
    cluster.core(1).log_disk().set_latency(100 * MS..101 * MS);
    cluster.propose(1, 1, b"x");
    cluster.run_for(ms(20));
    cluster.read_at(1, 1, ReadPolicy::Linearizable);
    let traces = traces(&mut cluster);
    assert!(traces.len() == 2 && traces.iter().all(|it| is_mostly(it, Stage::Log)), "{traces:?}");
}

#[test]
fn overload_shows_as_admission() {
    let mut cluster = traced(1, Setup { disk_latency: 19 * MS..21 * MS, keeps: 1, ..Setup::unbalanced(1) });
    for _ in 0..100 {
        cluster.propose(1, 1, &[7; 60_000]);
        cluster.run_for(ms(1));
    }
    cluster.run_for(ms(2_000));
    let waits = Vec::from_iter(traces(&mut cluster).iter().map(|it| it.nanos[Stage::Admission as usize]));
    assert!(waits[0] == 0 && waits.iter().any(|wait| *wait > 20 * MS), "{waits:?}");
}

#[test]
fn few_requests_are_traced_but_a_rare_slow_one_is_kept_for_minutes() {
    let (mut cluster, mut kept, mut count) = (traced(64, Setup::unbalanced(1)), StageReading::default(), 0);
    let mut record = |cluster: &mut Cluster| {
        for trace in traces(cluster) {
            count += 1;
            kept.record(trace, trace.ended);
        }
    };
    for _ in 0..640 {
        cluster.must_write(1, b"x");
        cluster.read_at(1, 1, ReadPolicy::Linearizable);
        record(&mut cluster);
    }
    cluster.hold_between(1, &[2, 3]);
    cluster.read(1, 1, ReadPolicy::Linearizable);
    cluster.write_at(1, 1, b"lost");
    record(&mut cluster);

    let samples = kept.histograms.map(|stages| stages[0].count());
    assert!(count < 128 && samples[..2].iter().all(|it| (8..=12).contains(it)), "{count} {samples:?}");
    let after = |minutes: u64| Vec::from_iter(kept.slowest(Moment(cluster.now + minutes * 60_000 * MS)));
    assert_eq!([after(5).len(), after(6).len()], [SLOWEST_KEPT, 0]);
    let slowest = &after(0)[..2];
    assert!(matches!(
        [slowest[0].error, slowest[1].error],
        [Some(Error::Indeterminate), Some(Error::NotLeader { .. })]
    ));
    assert!(slowest.iter().all(|it| !it.is_sample && is_mostly(it, Stage::Quorum)), "{slowest:?}");
}
