//! The schema and validation of `[placement]`.

use std::time::Duration;

use serde::Deserialize;
use toml::Spanned;

use super::check::Check;

const REPLACE_AFTER_S: std::ops::RangeInclusive<u64> = 1..=365 * 86_400;
/// A restart of the machine takes about this long.
const REPLACE_AFTER_ADVISED_S: u64 = 60;

/// `[placement]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PlacementTable {
    replace_after: Option<Spanned<String>>,
}

impl Check<'_> {
    /// How long a node may be down before its replicas are restored elsewhere, if the file says so.
    pub(super) fn placement(&mut self, table: &PlacementTable, has_policy: bool) -> Option<Duration> {
        let written = table.replace_after.as_ref()?;
        if ["never", "off"].iter().any(|word| written.get_ref().trim().eq_ignore_ascii_case(word)) {
            // Without a value, a policy would use its own default.
            return has_policy.then_some(Duration::MAX);
        }
        let seconds = logdrive_config::duration_in("s", written.get_ref()).ok();
        let Some(seconds) = seconds.filter(|seconds| REPLACE_AFTER_S.contains(seconds)) else {
            self.refuse(
                written.span(),
                "`placement.replace_after` must be whole seconds, from 1 s to 365 days",
            )
            .set_help("write a number and a unit, as in \"30min\", or \"never\"");
            return None;
        };
        if seconds < REPLACE_AFTER_ADVISED_S {
            self.warn(
                written.span(),
                "a node that only restarts may lose its replicas within so short a time",
            );
        }
        Some(Duration::from_secs(seconds))
    }
}
