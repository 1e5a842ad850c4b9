//! Finds the highest rate that meets a latency limit: bracket it, then bisect.

/// The search ends when the rates that held and failed are within this factor.
const PRECISION: f64 = 1.05;
/// A limit that fails at this rate is out of reach.
const RATE_MIN: f64 = 50.0;
const RATE_MAX: f64 = 1e8;

pub(super) struct RateSearch {
    next: Option<f64>,
    held: Option<f64>,
    failed: Option<f64>,
    is_second_try: bool,
    /// The highest rate that held; 0 if there is none.
    pub(super) best: f64,
    /// The lowest rate that failed did so in a void run, or none has failed.
    pub(super) is_lower_bound: bool,
}

impl RateSearch {
    pub(super) fn new(first: f64) -> RateSearch {
        let next = Some(rounded(first.max(RATE_MIN)));
        RateSearch { next, held: None, failed: None, is_second_try: false, best: 0.0, is_lower_bound: true }
    }

    /// The rate to try; `None` when the search is over.
    pub(super) fn rate(&self) -> Option<f64> {
        self.next
    }

    /// Records the outcome at [`RateSearch::rate`]. Latency includes the generator's lateness, so a void run that meets the
    /// limit counts, while one that misses it proves nothing.
    pub(super) fn record(&mut self, holds: bool, is_void: bool, is_overloaded: bool) {
        let Some(rate) = self.next else { return };
        // One hiccup must not cut off all higher rates.
        self.is_second_try = !holds && !is_overloaded && !self.is_second_try;
        if self.is_second_try {
            return;
        }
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

/// A whole number with three significant digits.
fn rounded(rate: f64) -> f64 {
    let unit = 10_f64.powi((rate.log10() as i32 - 2).max(0));
    (rate / unit).round() * unit
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
