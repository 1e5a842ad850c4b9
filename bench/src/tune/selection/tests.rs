use logdrive_shard::Random;

use super::super::candidates;
use super::super::knobs::Knob::{self, Batch, Cores, EveryEntries, Linger, Writes};
use super::*;
use crate::cli::TuningGoal;

const ENTRY_BYTES: f64 = 170.0;
/// The default budget of 15 minutes, in rounds, and what a pair of clusters takes of it to start.
const BUDGET: usize = 400;
const START_ROUNDS: usize = 4;
const CANDIDATES: usize = 16;

/// A model of a node's machine. The rate is set by the disk or the CPUs, whichever runs out first.
#[derive(Clone, Copy, Debug)]
struct Machine {
    cpus: i64,
    write_seconds: f64,
    writes_per_s_max: f64,
    /// The CPU time of a snapshot, in entries.
    snapshot_cost: f64,
}

const FAST: Machine = Machine { cpus: 1, write_seconds: 2e-4, writes_per_s_max: 1e5, snapshot_cost: 200.0 };
const WIDE: Machine = Machine { cpus: 32, ..FAST };
const THROTTLED: Machine = Machine { cpus: 8, writes_per_s_max: 100.0, ..FAST };
const DISTANT: Machine = Machine { write_seconds: 0.1, ..FAST };

impl Machine {
    fn rate(self, settings: &Settings, is_snapshotting: bool) -> f64 {
        let value = |knob: Knob| settings[knob] as f64;
        let (cores, entries_per_write) = (value(Cores), value(Batch) / ENTRY_BYTES);
        let writes_per_s = (cores * value(Writes) / self.write_seconds).min(self.writes_per_s_max);
        // Each write costs CPU time. More writes in flight make smaller batches, and the linger makes larger ones.
        let batch = (400.0 / value(Writes) + value(Linger) / ENTRY_BYTES).min(entries_per_write);
        let snapshots = if is_snapshotting { self.snapshot_cost / value(EveryEntries) } else { 0.0 };
        let cpu = cores.powf(0.8) * 400_000.0 / (1.0 + 20.0 / batch + snapshots);
        cpu.min(writes_per_s * entries_per_write)
    }

    fn best_of_sweep(self) -> f64 {
        let lists: [(Knob, &[i64]); 5] = [
            (Writes, &[1, 2, 4, 8, 16]),
            (Batch, &[4 << 10, 64 << 10, 256 << 10, 1 << 20, 4 << 20]),
            (Linger, &[0, 64 << 10]),
            (EveryEntries, &[100, 1_000, 10_000, 100_000]),
            (Cores, &[1, (self.cpus / 2).max(1), self.cpus]),
        ];
        let rows = lists.into_iter().fold(vec![Settings::default()], |rows, (knob, values)| {
            rows.iter().flat_map(|row| values.iter().map(move |&value| row.with(&[(knob, value)]))).collect()
        });
        rows.iter().map(|row| self.rate(row, true)).fold(0.0, f64::max)
    }
}

/// Each round is off by up to 10 %, on top of a drift of 20 %. A new cluster takes its first snapshot after a round for every 2,000 of
/// `every_entries`.
struct Model {
    machine: Machine,
    figure: Figure,
    noise: Random,
    sides: [Settings; 2],
    ages: [i64; 2],
    rounds: usize,
    budget: usize,
}

impl Testbed for Model {
    fn begin(&mut self, sides: [Settings; 2]) -> Result<bool> {
        (self.sides, self.ages) = (sides, [0; 2]);
        self.rounds += START_ROUNDS;
        Ok(sides[1][Cores] <= 64)
    }

    fn measure(&mut self, side: usize) -> Result<Round> {
        self.rounds += 1;
        self.ages[side] += 1;
        let has_snapshots = self.ages[side] * 2_000 > self.sides[side][EveryEntries];
        let noise =
            (900 + self.noise.below(201)) as f64 / 1e3 * (1.0 + 0.2 * (self.rounds as f64 / 30.0).sin());
        let rate = self.machine.rate(&self.sides[side], has_snapshots) * noise;
        let value = if self.figure == Figure::Throughput { rate } else { 1e9 / rate };
        Ok(Round { value, has_snapshots, ..Round::default() })
    }

    fn discard(&mut self, _: usize) {}

    fn end(&mut self, _: bool) -> Result<()> {
        Ok(())
    }

    fn used_after(&self, pairs: usize) -> f64 {
        (self.rounds + 2 * pairs) as f64 / self.budget as f64
    }
}

fn tune(machine: Machine, figure: Figure, start: Settings, budget: usize, seed: u64) -> Selection {
    let noise = Random::new(seed << 20);
    let mut model = Model { machine, figure, noise, sides: [start; 2], ages: [0; 2], rounds: 0, budget };
    let goal = if figure == Figure::Throughput { TuningGoal::Throughput } else { TuningGoal::Latency };
    let (room, mut selection) =
        (Room { cpus: machine.cpus, cores: (1, machine.cpus) }, Selection::new(figure, start, seed));
    selection.run(&mut model, &candidates::list(goal, room), room, CANDIDATES).unwrap();
    assert!(model.rounds <= budget && selection.screened.len() <= CANDIDATES, "{} rounds", model.rounds);
    selection
}

fn choice(selection: &Selection) -> Settings {
    selection.recommended().map_or(selection.start, |trial| trial.sides[1])
}

fn from_defaults(changes: &[(Knob, i64)]) -> Settings {
    Settings::default().with(changes)
}

#[test]
fn bad_settings_return_to_within_ten_percent_of_the_best_row() {
    let starts = [
        from_defaults(&[(Writes, 1), (Batch, 4096), (EveryEntries, 20)]),
        from_defaults(&[(Writes, 64), (EveryEntries, 100)]),
        from_defaults(&[(Batch, 4096), (Linger, 4096)]),
    ];
    for machine in [FAST, WIDE, THROTTLED, DISTANT] {
        let best = machine.best_of_sweep();
        for start in starts {
            assert!(machine.rate(&start, true) < 0.6 * best);
            let share = |seed| {
                machine.rate(&choice(&tune(machine, Figure::Throughput, start, BUDGET, seed)), true) / best
            };
            let shares: Vec<f64> = (0..100).map(share).collect();
            let misses = shares.iter().filter(|share| **share < 0.9).count();
            println!("{machine:?} from {}: {misses} misses, {:.3?}", start.name(), stats::range(&shares));
            assert!(misses <= 2, "{machine:?} from {}: {shares:.2?}", start.name());
        }
    }
}

#[test]
fn noise_and_small_gains_change_nothing() {
    let start = from_defaults(&[(Writes, 1)]);
    assert!(FAST.rate(&start, true) > 0.95 * FAST.best_of_sweep());
    assert!((0..200).all(|seed| tune(FAST, Figure::Throughput, start, BUDGET, seed).recommended().is_none()));
}

#[test]
fn setting_is_not_judged_before_its_first_snapshot() {
    // Until its first snapshot, which is too far off, `every_entries = 100000` runs at twice the rate.
    let machine = Machine { snapshot_cost: 10_000.0, ..FAST };
    let selection = tune(machine, Figure::Throughput, from_defaults(&[(EveryEntries, 1_000)]), 300, 1);
    let rare = selection.screened.iter().find(|trial| trial.sides[1][EveryEntries] == 100_000).unwrap();
    assert_eq!((rare.flaw, rare.pairs, rare.is_kept), (Some(Disqualification::NoSnapshots), 0, false));
    // So do the defaults, for five rounds, which would be most of a screening.
    let first = &selection.screened[0];
    let steady = machine.rate(&Settings::default(), true);
    assert!(first.sides[1] == Settings::default() && first.medians[1] < 1.35 * steady, "{first:?}");
    assert_eq!(choice(&selection)[EveryEntries], 10_000);
}

#[test]
fn gain_is_positive_for_a_higher_rate_and_for_a_lower_latency() {
    let start = from_defaults(&[(Writes, 1), (Batch, 4096)]);
    for figure in [Figure::Throughput, Figure::P99] {
        let selection = tune(FAST, figure, start, BUDGET, 1);
        assert!(selection.recommended().unwrap().gain(figure) > 0.5);
        for trial in selection.screened.iter().filter(|trial| trial.pairs > 0) {
            let is_better = (trial.medians[1] > trial.medians[0]) == (figure == Figure::Throughput);
            assert!((trial.gain(figure) > 0.0) == is_better && (is_better || !trial.is_kept), "{trial:?}");
        }
    }
}

#[test]
fn candidate_that_does_not_start_is_passed_over() {
    let selection = tune(Machine { cpus: 128, ..FAST }, Figure::Throughput, Settings::default(), BUDGET, 1);
    let failed = selection.screened.iter().filter(|trial| trial.flaw == Some(Disqualification::DoesNotStart));
    assert_eq!((failed.count(), choice(&selection)[Cores]), (1, 64));
}

#[test]
fn no_recommendation_without_time_to_confirm() {
    let selection = tune(FAST, Figure::Throughput, from_defaults(&[(Batch, 4096)]), 30, 1);
    assert!(selection.screened[0].is_kept && selection.is_out_of_time && selection.recommended().is_none());
}
