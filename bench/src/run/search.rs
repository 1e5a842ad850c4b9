//! Finds the highest rate that meets a latency limit: bracket it, then bisect.

use crate::latency::LatencyLimit;
use crate::results::{Figure, Point, SearchSummary};
use crate::stats;

/// The search ends when the rates that held and failed are within this factor.
const PRECISION: f64 = 1.05;
/// A limit that fails at this rate is out of reach.
const RATE_MIN: f64 = 50.0;
const RATE_MAX: f64 = 1e8;

pub(super) struct RateSearch {
    next: Option<f64>,
    held: Option<f64>,
    failed: Option<f64>,
    /// Runs at the current rate that met and missed the limit.
    hits: u32,
    misses: u32,
    /// The highest rate that held; 0 if there is none.
    pub(super) best: f64,
    /// The lowest rate that failed did so in a void run, or none has failed.
    pub(super) is_lower_bound: bool,
}

impl RateSearch {
    pub(super) fn new(first: f64) -> RateSearch {
        let next = Some(rounded(first.max(RATE_MIN)));
        RateSearch { next, held: None, failed: None, hits: 0, misses: 0, best: 0.0, is_lower_bound: true }
    }

    /// The rate to try; `None` when the search is over.
    pub(super) fn rate(&self) -> Option<f64> {
        self.next
    }

    /// Records the outcome at [`RateSearch::rate`]. Latency includes the generator's lateness, so a void run that meets the
    /// limit counts, while one that misses it proves nothing.
    pub(super) fn record(&mut self, holds: bool, is_void: bool, is_overloaded: bool) {
        let Some(rate) = self.next else { return };
        // One hiccup must not cut off all higher rates, so after a miss the best of three decides, as it does for the median.
        *if holds { &mut self.hits } else { &mut self.misses } += 1;
        let is_decided = self.hits > self.misses || self.misses == 2 || is_overloaded;
        if !is_decided {
            return;
        }
        (self.hits, self.misses) = (0, 0);
        *if holds { &mut self.held } else { &mut self.failed } = Some(rate);
        if holds {
            self.best = rate;
        } else {
            self.is_lower_bound = is_void;
        }
        let next = match (self.held, self.failed) {
            (Some(held), Some(failed)) => (failed / held > PRECISION).then(|| (held * failed).sqrt()),
            (Some(held), None) => (held < RATE_MAX).then_some(held * 2.0),
            _ => (rate > RATE_MIN).then(|| RATE_MIN.max(rate / 4.0)),
        };
        self.next = next.map(rounded);
    }
}

/// The result of all repetitions: the highest measured rate, up to their median, whose row in the report meets the limit.
/// Repetitions that try the same rate share a row, so a rate can pass in one of them and still fail overall.
pub(super) fn confirmed_rate(search: &SearchSummary, limit: LatencyLimit, points: &[Point]) -> f64 {
    let median = stats::median(search.rates.clone());
    let confirmed = |point: &Point| {
        let rate = point.runs.first()?.offered_per_s?;
        let is_ours = point.label == format!("{} rate={rate}", search.label).trim_start();
        let holds = !point.is_overloaded() && point.median(Figure::Latency(limit.percentile)) <= limit.micros;
        (is_ours && holds && rate <= median).then_some(rate)
    };
    points.iter().filter_map(confirmed).fold(0.0, f64::max)
}

/// A whole number with three significant digits.
fn rounded(rate: f64) -> f64 {
    let unit = 10_f64.powi((rate.log10() as i32 - 2).max(0));
    (rate / unit).round() * unit
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::Percentile;
    use crate::results::Run;

    /// The first run is disturbed.
    fn search(first: f64, knee: f64, void_above: f64) -> (f64, bool) {
        let mut search = RateSearch::new(first);
        for step in 0..30 {
            let Some(rate) = search.rate() else { return (search.best, search.is_lower_bound) };
            search.record(rate <= knee && step > 0, rate > void_above, rate > 2.0 * knee);
        }
        panic!("the search does not end");
    }

    #[test]
    fn the_knee_is_found_from_above_and_below() {
        for (first, knee) in [(1e3, 37e3), (1e6, 37e3), (36e3, 37e3), (0.0, 61.0)] {
            let (found, is_lower_bound) = search(first, knee, f64::MAX);
            assert!(!is_lower_bound && found <= knee && found * PRECISION >= knee, "{found} for {knee}");
        }
        assert_eq!(search(1e5, 10.0, f64::MAX).0, 0.0);
    }

    #[test]
    fn void_runs_make_the_answer_a_lower_bound() {
        assert_eq!(search(1e3, 37e3, 10e3), (search(1e3, 37e3, f64::MAX).0, true));
    }

    #[test]
    fn one_good_run_does_not_outvote_a_bad_one() {
        for (third, best) in [(true, 1000.0), (false, 0.0)] {
            let mut search = RateSearch::new(1000.0);
            for holds in [false, true, third] {
                assert_eq!((search.rate(), search.best), (Some(1000.0), 0.0));
                search.record(holds, false, false);
            }
            assert_eq!(search.best, best);
        }
    }

    #[test]
    fn search_rejects_rate_whose_median_misses_limit() {
        let point = |rate: f64, p99s: &[f64]| {
            let mut runs =
                vec![Run { offered_per_s: Some(rate), completed: 1, ..Run::default() }; p99s.len()];
            runs.iter_mut().zip(p99s).for_each(|(run, p99)| run.latency.us.p99 = *p99);
            Point { label: format!("rate={rate}"), runs, ..Point::default() }
        };
        let points = [point(100.0, &[1.0]), point(200.0, &[4.0, 4.0, 9.0, 9.0]), point(400.0, &[4.0])];
        let search = SearchSummary { rates: vec![100.0, 200.0, 400.0], ..SearchSummary::default() };
        let rate =
            |micros| confirmed_rate(&search, LatencyLimit { percentile: Percentile::P99, micros }, &points);
        assert_eq!([0.5, 5.0, 7.0].map(rate), [0.0, 100.0, 200.0]);
    }
}
