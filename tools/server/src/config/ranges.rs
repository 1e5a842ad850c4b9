//! The schema and validation of `[ranges]`.

use std::time::Duration;

use logdrive_catalog::Policy;
use serde::Deserialize;
use toml::Spanned;

use super::check::Check;
use crate::base::product::Keyspace;
use crate::base::units::Bytes;

const DAY_S: u64 = 86_400;

/// `[ranges]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RangesTable {
    /// Only key ranges have the policy by default.
    automatic: Option<bool>,
    /// Only key ranges can have it.
    even_cores: Option<Spanned<bool>>,
    bytes_max: Option<Spanned<Bytes>>,
    load_max: Option<Spanned<u64>>,
    tolerance_percent: Option<Spanned<u64>>,
    interval_ms: Option<Spanned<u64>>,
    merge_after_s: Option<Spanned<u64>>,
}

impl Check<'_> {
    /// `None` unless the policy is switched on.
    pub(super) fn ranges(&mut self, table: &RangesTable) -> Option<Policy> {
        let RangesTable {
            automatic,
            even_cores,
            bytes_max,
            load_max,
            tolerance_percent,
            interval_ms,
            merge_after_s,
        } = table;
        let has_keys = self.program.product.keyspace == Keyspace::Ranges;
        let automatic = automatic.unwrap_or(has_keys);
        let is_unused = !automatic && !self.program.is_guessed;
        let mut policy = Policy::default();
        policy.evens_cores = has_keys && even_cores.as_ref().is_none_or(|given| *given.get_ref());
        if let Some(given) =
            even_cores.as_ref().filter(|_| !(has_keys && automatic || self.program.is_guessed))
        {
            self.warn(given.span(), "this key has an effect only on key ranges, with `ranges.automatic`");
        }
        self.size("ranges.bytes_max", bytes_max, 64 << 10, 1 << 40, &mut policy.range_bytes_max);
        self.number("ranges.load_max", load_max, 0, 1_000_000_000, &mut policy.range_load_max);
        if policy.range_load_max == 0 {
            policy.range_load_max = u64::MAX;
        }
        self.number("ranges.tolerance_percent", tolerance_percent, 2, 100, &mut policy.tolerance_percent);
        let mut interval = policy.interval.as_millis() as u64;
        let mut merge_after = policy.merge_after.as_secs();
        self.number("ranges.interval_ms", interval_ms, 100, 3_600_000, &mut interval);
        self.number("ranges.merge_after_s", merge_after_s, 0, 365 * DAY_S, &mut merge_after);
        policy.interval = Duration::from_millis(interval);
        policy.merge_after = Duration::from_secs(merge_after);
        let numbers = [load_max, tolerance_percent, interval_ms, merge_after_s].into_iter().flatten();
        for span in
            bytes_max.iter().map(Spanned::span).chain(numbers.map(Spanned::span)).filter(|_| is_unused)
        {
            self.warn(span, "this key has no effect unless `ranges.automatic` is true");
        }
        automatic.then_some(policy)
    }
}
