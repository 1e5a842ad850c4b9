//! A latency histogram with fixed buckets, cheap enough to update for every write.

/// The upper bound of the first bucket. Each further bound is twice the one before.
const FIRST_BOUND_NANOS: u64 = 16_000;

/// Counts of latencies from 16 microseconds to 17 seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    /// Samples in each bucket; not cumulative.
    pub buckets: [u64; Histogram::BUCKETS],
    /// The sum of all samples. It wraps.
    pub sum_nanos: u64,
}

impl Histogram {
    /// The number of buckets. The last one has no upper bound.
    pub const BUCKETS: usize = 22;

    /// The bucket that counts a latency.
    #[inline]
    pub fn bucket_of(nanos: u64) -> usize {
        let steps = nanos.saturating_sub(1) / FIRST_BOUND_NANOS;
        ((u64::BITS - steps.leading_zeros()) as usize).min(Histogram::BUCKETS - 1)
    }

    /// The inclusive upper bound of a bucket; `None` for the last one.
    pub fn bound_nanos(bucket: usize) -> Option<u64> {
        (bucket < Histogram::BUCKETS - 1).then(|| FIRST_BOUND_NANOS << bucket)
    }

    /// Counts a sample.
    #[inline]
    pub fn record(&mut self, nanos: u64) {
        self.buckets[Histogram::bucket_of(nanos)] += 1;
        self.sum_nanos = self.sum_nanos.wrapping_add(nanos);
    }

    /// The number of samples.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Adds the samples of another histogram.
    pub fn merge(&mut self, other: &Histogram) {
        self.buckets.iter_mut().zip(other.buckets).for_each(|(ours, theirs)| *ours += theirs);
        self.sum_nanos = self.sum_nanos.wrapping_add(other.sum_nanos);
    }

    /// The samples recorded since an earlier copy was taken.
    pub fn since(&self, earlier: &Histogram) -> Histogram {
        Histogram {
            buckets: std::array::from_fn(|at| self.buckets[at].saturating_sub(earlier.buckets[at])),
            sum_nanos: self.sum_nanos.wrapping_sub(earlier.sum_nanos),
        }
    }

    /// A quantile from 0 to 1, interpolated within its bucket; `None` without samples.
    pub fn quantile_nanos(&self, quantile: f64) -> Option<u64> {
        let mut rank = quantile * self.count() as f64;
        let mut lower = 0;
        for (bucket, &count) in self.buckets.iter().enumerate() {
            let upper = Histogram::bound_nanos(bucket).unwrap_or(lower);
            if count > 0 && rank <= count as f64 {
                return Some(lower + ((upper - lower) as f64 * rank / count as f64) as u64);
            }
            rank -= count as f64;
            lower = upper;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive() {
        for bucket in 0..Histogram::BUCKETS - 1 {
            let bound = Histogram::bound_nanos(bucket).unwrap();
            assert_eq!([bound, bound + 1].map(Histogram::bucket_of), [bucket, bucket + 1]);
        }
        assert_eq!([0, u64::MAX].map(Histogram::bucket_of), [0, Histogram::BUCKETS - 1]);
    }

    #[test]
    fn a_quantile_of_recent_samples_ignores_earlier_ones() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile_nanos(0.99), None);
        (0..1_000).for_each(|_| histogram.record(100_000));
        let earlier = histogram;
        (0..5).for_each(|_| histogram.record(50_000_000));
        assert!((64_000..=128_000).contains(&histogram.quantile_nanos(0.99).unwrap()));
        assert_eq!(histogram.since(&earlier).quantile_nanos(0.5), Some(49_152_000));
    }
}
