//! A node that is much slower than its peers gives them its leaders, and leaders come to rest.

use logdrive::api::TimingPreset;
use logdrive::core::SlowResource::{self, Cpu, Disk, Network};
use logdrive_shard::Random;
use logdrive_testkit::simulated::{Cluster, MS, Setup, Simulated, ms};
use logdrive_testkit_base::sweep::sweep;

/// A cluster with a light load, in which any node can have one slow resource.
struct Run {
    cluster: Cluster,
    slow: Vec<Option<SlowResource>>,
    random: Random,
}

impl Run {
    fn new(nodes: u32, seed: u64) -> Run {
        let mut setup =
            Setup { nodes, seed, groups: nodes.into(), measures_round_trips: true, ..Setup::default() };
        TimingPreset::Default.apply_to(&mut setup.settings.shard);
        let mut run =
            Run { cluster: Cluster::new(setup), slow: vec![None; nodes as usize], random: Random::new(seed) };
        run.cluster.run_for(ms(2_000));
        run
    }

    fn set(&mut self, node: u32, slow: Option<SlowResource>) {
        self.slow[node as usize - 1] = slow;
        let latency = if slow == Some(Disk) { 40 * MS..60 * MS } else { 100_000..300_000 };
        self.cluster.core(node).log_disk().set_latency(latency);
    }

    /// Each 200 ms, a starved node stands still for most of the time, and a lossy one's links wait for a retransmission half the time.
    fn run_for(&mut self, seconds: u64) {
        let nodes = self.cluster.running();
        for step in 0..seconds * 5 {
            for (from, to) in nodes.iter().flat_map(|&from| nodes.iter().map(move |&to| (from, to))) {
                let is_lossy = [from, to].iter().any(|&end| self.slow[end as usize - 1] == Some(Network));
                let delay = if is_lossy && self.random.below(2) == 0 { ms(50) } else { ms(1) / 5 };
                self.cluster.set_delay(from, to, delay);
            }
            let group = step % self.cluster.setup.groups + 1;
            if let Some(leader) = self.cluster.find_leader(group) {
                self.cluster.propose(leader, group, b"load");
            }
            self.cluster.run_for(ms(20));
            let starved: Vec<u32> =
                nodes.iter().copied().filter(|&node| self.slow[node as usize - 1] == Some(Cpu)).collect();
            self.cluster.pause(&starved, |cluster| cluster.run_for(ms(180)));
        }
    }

    fn leaders(&mut self) -> Vec<u32> {
        self.cluster.running().into_iter().map(|node| self.cluster.core(node).status().leaders).collect()
    }

    fn verdict(&mut self, node: u32) -> Option<SlowResource> {
        self.cluster.core(node).health().slow.map(|slow| slow.resource)
    }

    fn elections(&mut self) -> u64 {
        self.cluster.running().into_iter().map(|node| self.cluster.core(node).health().elections_won).sum()
    }
}

#[test]
fn slow_node_sheds_its_leaders_once_and_gets_them_back() {
    for resource in [Disk, Cpu, Network] {
        let mut run = Run::new(3, 1);
        let before = run.elections();
        run.set(3, Some(resource));
        run.run_for(10);
        assert_eq!([1, 2, 3].map(|node| run.verdict(node)), [None, None, Some(resource)]);
        run.run_for(40);
        assert_eq!((run.leaders()[2], run.elections() - before), (0, 1), "{resource:?}");
        run.set(3, None);
        run.run_for(15);
        assert_eq!((run.leaders(), run.elections() - before), (vec![1, 1, 1], 2), "{resource:?}");
    }
}

#[test]
fn nothing_moves_when_most_nodes_are_slow() {
    for (resource, slow_nodes) in [(Disk, 3), (Disk, 2), (Cpu, 3), (Network, 3)] {
        let mut run = Run::new(3, 2);
        let before = run.elections();
        (1..=slow_nodes).for_each(|node| run.set(node, Some(resource)));
        run.run_for(30);
        assert_eq!(run.elections(), before, "{resource:?} on {slow_nodes} nodes");
    }
}

#[test]
fn short_slowness_moves_nothing() {
    let mut run = Run::new(3, 3);
    let before = run.elections();
    for _ in 0..5 {
        run.set(3, Some(Disk));
        run.run_for(2);
        run.set(3, None);
        run.run_for(8);
    }
    assert_eq!(run.elections(), before);
}

/// The worst case for flapping: the leaders' load is what makes the node slow.
#[test]
#[ignore = "long"]
fn node_that_is_slow_only_while_it_leads_waits_ever_longer() {
    let mut run = Run::new(3, 4);
    let mut returns = Vec::new();
    for second in 0..400 {
        let leads = run.leaders()[2] > 0;
        if leads && run.slow[2].is_none() {
            returns.push(second);
        }
        run.set(3, leads.then_some(Disk));
        run.run_for(1);
    }
    let pauses: Vec<u64> = returns.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(pauses.len() == 5 && pauses.is_sorted() && pauses[4] >= 160, "{pauses:?}");
}

/// Whichever nodes are slow, in whatever way: once that stays the same, so do the leaders. Every group has one at all times.
#[test]
fn leaders_come_to_rest_under_any_pattern_of_slowness() {
    for seed in 0..sweep(20) {
        let mut run = Run::new([3, 5][seed as usize % 2], seed);
        let nodes = run.cluster.setup.nodes;
        for _ in 0..4 {
            let node = run.random.below(nodes.into()) as u32 + 1;
            let slow = [None, Some(Disk), Some(Cpu), Some(Network)][run.random.below(4) as usize];
            run.set(node, slow);
            for _ in 0..run.random.below(12) {
                run.run_for(1);
                // A transfer to a starved node may be under way.
                let has_leaders = |cluster: &mut Cluster| {
                    (1..=nodes).all(|group| cluster.find_leader(group.into()).is_some())
                };
                run.cluster.run_until(ms(400), has_leaders);
            }
        }
        run.run_for(45);
        let before = run.elections();
        run.run_for(30);
        assert_eq!(run.elections(), before, "seed {seed}: {:?}", run.slow);
        run.cluster.settle();
    }
}
