//! Evening out the load of one node's cores, and then their numbers of replicas. It ends for the reasons in `balance`.
//!
//! Each node plans for its own cores, so the catalog need not know them.

use std::collections::BTreeMap;

use super::balance::{SHIFTED_MAX, tolerated_for};
use super::draft::Figure;
use crate::policy::Policy;

/// The most steps in one round.
const STEPS_MAX: usize = 64;
/// How often the pause of a core that takes no replicas doubles.
const DOUBLINGS_MAX: u32 = 8;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Replica {
    pub(crate) group: u64,
    pub(crate) core: usize,
    /// The reads that it serves and the writes that it applies, per second.
    pub(crate) load: u64,
    /// It can move, and its load is known.
    pub(crate) is_free: bool,
}

/// Plans one node's moves between cores.
#[derive(Debug, Default)]
pub(crate) struct CorePlanner {
    /// The last round had a step for the load.
    is_at_work: bool,
    rounds: u64,
    /// By core: how many moves to it have failed in a row, and the last round in which it gets none.
    refusals: BTreeMap<usize, (u32, u64)>,
}

impl CorePlanner {
    /// Takes the end of a move. Each attempt pauses a replica, so a core that keeps failing gets ever fewer.
    pub(crate) fn on_moved(&mut self, to: usize, has_succeeded: bool) {
        let failures = self.refusals.remove(&to).map_or(0, |(failures, _)| failures);
        if !has_succeeded {
            self.refusals.insert(to, (failures + 1, self.rounds + (1 << failures.min(DOUBLINGS_MAX))));
        }
    }

    /// Whether a core may be given a replica in this round.
    pub(crate) fn is_open(&self, core: usize) -> bool {
        self.refusals.get(&core).is_none_or(|(_, last)| *last < self.rounds)
    }

    /// The next moves: each group with its new core.
    pub(crate) fn round(
        &mut self,
        policy: &Policy,
        cores: usize,
        replicas: Vec<Replica>,
    ) -> Vec<(u64, usize)> {
        self.rounds += 1;
        let is_open = (0..cores).map(|core| self.is_open(core)).collect();
        let mut draft =
            Cores { is_open, loads: vec![0.0; cores], replicas: vec![Vec::new(); cores], steps: Vec::new() };
        let (load, count) = (replicas.iter().map(|it| it.load as f64).sum::<f64>(), replicas.len());
        replicas.into_iter().for_each(|replica| draft.add(replica));
        // The differences between nodes come on top of those within one, so this begins earlier. Ending later too would chase noise.
        let mut strict = policy.clone();
        strict.tolerance_percent -= policy.tolerance_percent / 3;
        let tolerated = |is_at_work| {
            tolerated_for(
                if is_at_work { policy } else { &strict },
                Figure::Load,
                load / cores as f64,
                is_at_work,
            )
        };
        while draft.steps.len() < STEPS_MAX
            && draft.shift_load(tolerated(self.is_at_work || !draft.steps.is_empty())).is_some()
        {}
        self.is_at_work = !draft.steps.is_empty();
        let tolerated_count = (count / cores * usize::from(policy.tolerance_percent) / 100).max(1);
        while draft.steps.len() < STEPS_MAX && draft.shift_replica(tolerated_count, tolerated(true)).is_some()
        {
        }
        draft.steps
    }
}

/// The cores as the steps so far would leave them.
struct Cores {
    is_open: Vec<bool>,
    loads: Vec<f64>,
    replicas: Vec<Vec<Replica>>,
    steps: Vec<(u64, usize)>,
}

impl Cores {
    fn add(&mut self, replica: Replica) {
        self.loads[replica.core] += replica.load as f64;
        self.replicas[replica.core].push(replica);
    }

    fn take_step(&mut self, replica: Replica, to: usize) {
        self.loads[replica.core] -= replica.load as f64;
        self.replicas[replica.core].retain(|other| other.group != replica.group);
        self.add(Replica { core: to, is_free: false, ..replica });
        self.steps.push((replica.group, to));
    }

    fn ascending(&self, figure: impl Fn(usize) -> (f64, f64)) -> Vec<usize> {
        let mut order = Vec::from_iter(0..self.loads.len());
        order.sort_by(|a, b| figure(*a).partial_cmp(&figure(*b)).unwrap_or(a.cmp(b)));
        order
    }

    fn free_on(&self, core: usize) -> impl Iterator<Item = Replica> {
        self.replicas[core].iter().copied().filter(|replica| replica.is_free)
    }

    /// Gives the idlest core the replica that best halves a busier one's lead.
    fn shift_load(&mut self, tolerated: f64) -> Option<()> {
        let order = self.ascending(|core| (self.loads[core], self.replicas[core].len() as f64));
        let to = *order.iter().find(|core| self.is_open[**core])?;
        let gaps = order.iter().rev().map(|from| (*from, self.loads[*from] - self.loads[to]));
        let replica = gaps.take_while(|(_, gap)| *gap > tolerated).find_map(|(from, gap)| {
            let helpful = self.free_on(from).filter(|it| it.load > 0 && it.load as f64 <= SHIFTED_MAX * gap);
            helpful.min_by_key(|replica| replica.load.abs_diff((gap / 2.0) as u64))
        })?;
        self.take_step(replica, to);
        Some(())
    }

    /// Gives a core with few replicas the idlest of one with many, if that keeps the load even.
    fn shift_replica(&mut self, tolerated: usize, tolerated_load: f64) -> Option<()> {
        let order = self.ascending(|core| (self.replicas[core].len() as f64, self.loads[core]));
        let least = self.loads.iter().copied().fold(f64::MAX, f64::min);
        let most = self.loads.iter().copied().fold(0.0, f64::max);
        let (replica, to) = order.iter().rev().find_map(|&from| {
            let replica = self.free_on(from).min_by_key(|replica| replica.load)?;
            let keeps_load_even = |to: &&usize| {
                let (less, more) =
                    (self.loads[from] - replica.load as f64, self.loads[**to] + replica.load as f64);
                replica.load == 0 || more <= less || most.max(more) - least.min(less) <= tolerated_load
            };
            let has_fewer = |to: &&usize| self.replicas[**to].len() + tolerated < self.replicas[from].len();
            Some((
                replica,
                *order.iter().take_while(has_fewer).filter(|to| self.is_open[**to]).find(keeps_load_even)?,
            ))
        })?;
        self.take_step(replica, to);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use logdrive_shard::Random;

    use super::*;

    /// Plans with loads that are off by up to 3 %, until 50 rounds have no step. Returns the steps, and each core's load and replicas.
    fn settle(cores: usize, loads: &[u64]) -> (usize, Vec<(u64, usize)>) {
        let (policy, mut planner, mut random) = (Policy::default(), CorePlanner::default(), Random::new(1));
        let (mut placed, mut steps, mut calm) = (vec![0; loads.len()], 0, 0);
        while calm < 50 {
            let replicas = (0..).zip(loads).zip(&placed).map(|((group, load), core)| Replica {
                group,
                core: *core,
                load: load * (970 + random.below(61)) / 1_000,
                is_free: group > 0,
            });
            let round = planner.round(&policy, cores, replicas.collect());
            (steps, calm) = (steps + round.len(), if round.is_empty() { calm + 1 } else { 0 });
            assert!(steps <= 2 * loads.len(), "it goes back and forth");
            round.into_iter().for_each(|(group, to)| placed[group as usize] = to);
        }
        assert_eq!(placed[0], 0, "a fixed group has moved");
        let of = |core| loads.iter().zip(&placed).filter(move |(_, at)| **at == core).map(|(load, _)| *load);
        (steps, (0..cores).map(|core| (of(core).sum(), of(core).count())).collect())
    }

    #[test]
    fn idle_replicas_spread_with_one_move_each() {
        assert_eq!(settle(4, &[0; 16]), (12, vec![(0, 4); 4]));
    }

    #[test]
    fn uneven_loads_end_within_the_tolerance_and_stay() {
        for (cores, seed) in [2, 6, 64].into_iter().flat_map(|cores| (0..5).map(move |seed| (cores, seed))) {
            let mut random = Random::new(seed);
            let loads = Vec::from_iter((0..20 * cores).map(|_| 10_000 / (1 + random.below(10))));
            let totals = settle(cores, &loads).1.into_iter().map(|(load, _)| load);
            let (least, most) = (totals.clone().min().unwrap(), totals.max().unwrap());
            assert!(most * 100 <= least * 110, "{cores} cores, seed {seed}: {least} to {most}");
        }
    }

    #[test]
    fn core_that_takes_nothing_is_tried_ever_less_often() {
        let (policy, mut planner, mut attempts) = (Policy::default(), CorePlanner::default(), 0);
        for _ in 0..1_000 {
            let replicas = (0..8).map(|group| Replica { group, core: 0, load: 5_000, is_free: true });
            if let Some(&(_, to)) = planner.round(&policy, 2, replicas.collect()).first() {
                planner.on_moved(to, false);
                attempts += 1;
            }
        }
        assert!((8..15).contains(&attempts), "{attempts} attempts");
    }

    #[test]
    fn group_that_is_too_hot_to_share_a_core_stays_put() {
        let (steps, cores) = settle(2, &[2_000, 90_000, 2_000, 2_000]);
        assert_eq!((steps, cores), (2, vec![(92_000, 2), (4_000, 2)]));
    }
}
