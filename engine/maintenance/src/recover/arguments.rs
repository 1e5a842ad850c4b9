//! The argument that cuts a child's keys out of an older state.
//!
//! A program usually learns it by reading the child, which a frozen or quarantined survivor refuses. So the census comes first.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, LONG_ARGUMENT_BYTES_MAX};

use super::merges::Merges;
use super::spans::Spans;
use super::survey::{Census, GroupKey, Survivor, is_removed};
use super::types::{HinderedGroup, RecoverOptions};
use crate::wire::maintenance::common::Held;

pub(super) struct Arguments<'a> {
    options: &'a RecoverOptions,
    /// The groups that keep a state, with their first keys if those are known.
    living: BTreeMap<GroupId, Option<&'a [u8]>>,
}

impl<'a> Arguments<'a> {
    pub(super) fn new(
        census: &Census,
        spans: &Spans<'a>,
        merges: &Merges,
        options: &'a RecoverOptions,
    ) -> Arguments<'a> {
        // A feed may keep a merged group running when no state lists it as absorbed any more.
        let has_ended = |key: &GroupKey| merges.is_absorbed(key.0) || spans.covered.contains_key(key);
        let living = census.groups.iter().filter(|(key, survivors)| {
            survivors.iter().any(Survivor::has_state) && !is_removed(survivors) && !has_ended(key)
        });
        let starts = spans.starts();
        let living = living.map(|(key, _)| (key.0, starts.get(&key.0).copied())).collect();
        Arguments { options, living }
    }

    /// `crc` is the checksum of the argument of the child's own split.
    pub(super) fn find(&self, chosen: &Survivor, child: GroupId, crc: u32) -> Option<Vec<u8>> {
        let parent = GroupId(chosen.report.group);
        let from_start = |start: &[u8]| match &self.options.cut_at {
            Some(cut_at) => cut_at(parent, chosen.span().map_or(&[], |span| &span.start), start),
            None => (crc32c::crc32c(start) == crc).then(|| start.to_vec()),
        };
        let known = self.living.get(&child).and_then(|start| from_start((*start)?));
        known
            .or_else(|| (self.options.split_argument)(parent, child, crc))
            .filter(|argument| argument.len() <= LONG_ARGUMENT_BYTES_MAX)
    }

    /// Whether the spans prove that `chosen` needs no cut for a group.
    pub(super) fn is_apart(&self, chosen: &Survivor, other: GroupId) -> bool {
        let (Some(span), Some(&Some(start))) = (chosen.span(), self.living.get(&other)) else { return false };
        // A cut at the very end may still correct the link to the neighbour.
        let is_above = span.next == other.0 || span.end.as_deref().is_some_and(|end| end < start);
        *start <= *span.start || (is_above && matches!(chosen.details.held, Held::Keys(_)))
    }

    /// Why `chosen` must wait instead of serving keys that one of these groups may have too.
    pub(super) fn obstacle(
        &self,
        chosen: &Survivor,
        may_overlap: &[(GroupId, GroupId)],
    ) -> Option<HinderedGroup> {
        self.options.cut_at.as_ref()?;
        let &(group, other) = may_overlap.iter().find(|pair| self.living.contains_key(&pair.1))?;
        let why = format!(
            "it may have keys of group {other}, and no survivor says where that begins; repair group {other}, or give it up"
        );
        Some(HinderedGroup { group, node: chosen.node(), why, only_waits: true })
    }
}
