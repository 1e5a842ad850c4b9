//! What is wrong with feeds: they lag, delay moves, or leave no room for another.

use std::collections::BTreeMap;

use logdrive_shard::CONSUMERS_MAX;

use super::report::{Feed, Report};
use crate::base::output::{count, listed};
use crate::base::units::Bytes;

/// A feed lags once it has used this share of a bound. `LogdriveFeedLag` has the same.
const LAGGING_RATIO: f64 = 0.5;

/// A kind of finding.
pub struct Trouble {
    pub code: &'static str,
    pub summary: &'static str,
    /// What shows it in a feed, if anything does.
    pub evidence: fn(&Feed) -> Option<String>,
}

pub const TROUBLES: [Trouble; 3] = [
    Trouble {
        code: "feed_delays_move",
        summary: "A move waits for a feed",
        evidence: |feed| {
            (!feed.delays_moves.is_empty())
                .then(|| format!("delays the move of group {}", listed(&feed.delays_moves)))
        },
    },
    Trouble {
        code: "feed_lagging",
        summary: "A feed is far behind",
        evidence: |feed| match feed.hold_ratio {
            1.0.. => Some("is beyond what a leader keeps, and may be lost".to_owned()),
            LAGGING_RATIO.. => Some(format!("has used {:.0}% of its bound", 100.0 * feed.hold_ratio)),
            _ => None,
        },
    },
    Trouble {
        code: "feeds_full",
        summary: "A group has no room for another feed",
        evidence: |feed| {
            Some(format!("has one of the {CONSUMERS_MAX} places in group {}", feed.crowded_group?))
        },
    },
];

impl Trouble {
    /// The evidence, beginning with the feed that lags most, and the words of the command that releases that one.
    pub(super) fn find(&self, feeds: &BTreeMap<&str, Feed>) -> Option<(Vec<String>, String)> {
        let mut found = Vec::from_iter(
            feeds.iter().filter_map(|(name, feed)| Some((name, feed, (self.evidence)(feed)?))),
        );
        found.sort_by_key(|(_, feed, _)| std::cmp::Reverse(feed.lag_bytes));
        let lines = found.iter().map(|(name, feed, what)| {
            format!(
                "feed {name:?} {what}; it holds {} in {}",
                Bytes(feed.held_bytes),
                count(feed.groups, "group")
            )
        });
        Some((lines.collect(), format!("feed release {}", for_shell(found.first()?.0))))
    }
}

/// The feeds of all nodes, by name.
pub fn total<'a>(reports: impl Iterator<Item = &'a Report>) -> BTreeMap<&'a str, Feed> {
    let mut feeds = BTreeMap::<_, Feed>::new();
    for (name, feed) in reports.flat_map(|report| report.feeds.iter().flatten()) {
        feeds.entry(name.as_str()).or_default().add(feed);
    }
    feeds
}

/// Clients choose the names, and operators paste them.
fn for_shell(name: &str) -> String {
    match name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/".contains(c)) {
        true => name.to_owned(),
        false => format!("'{}'", name.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn name_stays_one_word_in_a_shell() {
        assert_eq!(["pod-1", "it's $HOME"].map(super::for_shell), ["pod-1", r"'it'\''s $HOME'"]);
    }
}
