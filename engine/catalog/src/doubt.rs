//! Rules across the *lives* of the catalog. A rebuild, a recovery and a restore each begin one.
//!
//! A new life may lack the latest rules, so it begins *in doubt*, and its ranges are *held* in the regions where they are. It inherits
//! the newest rules that any node knows. The doubt ends if every node has given its [`Testimony`] and all ranges agree with
//! those rules, or when an operator decides.

use serde::{Deserialize, Serialize};

use crate::CATALOG_GROUPS;
use crate::record::GroupRecord;
use crate::rule::{Rule, Rules};

/// The catalog's group, and its term without the bits that elections change.
pub(crate) type Life = (u64, u64);
/// A catalog's group and revision. Later rules have a higher pair.
pub(crate) type Source = (u64, u64);

/// A recovery or a restore raises a group's term by at least this much.
pub(crate) const TERM_JUMP: u64 = 1 << 20;

/// How far the catalog trusts its rules. It is the default below feature level 8, and in the first life.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Custody {
    pub(crate) life: Option<Life>,
    /// A backup has the rules of its cut, so the next life adds no doubt.
    pub(crate) is_restored: bool,
    pub(crate) doubt: Option<Doubt>,
}

impl Custody {
    pub(crate) fn is_default(&self) -> bool {
        *self == Custody::default()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Doubt {
    /// The spans for which no operator has set or cleared a rule since. Only their keys count.
    pub(crate) open: Rules,
    /// Where their rules come from; `None` while they are unknown.
    pub(crate) source: Option<Source>,
}

/// The rules that a node knows from an earlier life.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Heritage {
    pub(crate) source: Source,
    pub(crate) rules: Vec<Rule>,
}

/// A node's word that it has looked for rules, and that its bulletin has any that the catalog lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Testimony {
    pub(crate) life: Life,
    /// The wrapping sum of the [marks](mark) of the settled ranges that it leads.
    pub(crate) marks: u64,
}

/// A hash of where a range is; 0 for other groups. If the index has the same sum as all leaders together, none of it is outdated.
pub(crate) fn mark(group: u64, record: &GroupRecord) -> u64 {
    if group >= CATALOG_GROUPS.start || record.range().is_none() {
        return 0;
    }
    let nodes = record.voters.iter().chain(&[0]).chain(&record.copies).map(|node| u64::from(*node));
    [group].into_iter().chain(nodes).chain([0]).fold(0, |hash: u64, word| {
        let product = (hash ^ word).wrapping_mul(0xd6e8_feb8_6659_fd93);
        product ^ (product >> 32)
    })
}

/// What the catalog's leader has found out.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CustodyStep {
    /// A life begins. One that `is_blank` has nothing of the one before.
    Begin {
        life: Life,
        is_blank: bool,
    },
    Inherit(Heritage),
    /// All ranges agree with the rules.
    Trust,
}

/// Why the catalog keeps ranges in their regions. [`Request::confirms_rules`](crate::Request::confirms_rules) ends that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DoubtOverview {
    /// It is still asking the nodes and ranges, which takes a few seconds and may end the doubt.
    pub is_checking: bool,
    /// Whether the feature level lets an operator confirm the rules.
    pub can_confirm: bool,
    /// The first few reasons. They name no keys.
    pub reasons: Vec<String>,
    pub(crate) life: Option<Life>,
    pub(crate) source: Option<Source>,
}

/// What a slice of the groups has shown against the rules.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Disputes {
    pub(crate) reasons: Vec<String>,
    /// The wrapping sum of its [marks](mark).
    pub(crate) marks: u64,
    /// The first group of the next slice.
    pub(crate) next: Option<u64>,
}
