//! The argument that cuts a child's keys out of an older state.
//!
//! A program usually learns it by reading the child, which a frozen or quarantined survivor refuses. So the census comes first.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, Intent, LONG_ARGUMENT_BYTES_MAX};

use super::merges::Merges;
use super::spans::Spans;
use super::survey::{Census, GroupKey, Survivor, is_removed};
use super::types::{HinderedGroup, RecoverOptions};
use crate::wire::maintenance::common::Held;

pub(super) struct Arguments<'a> {
    options: &'a RecoverOptions,
    /// The groups that keep a state.
    living: BTreeMap<GroupId, Living<'a>>,
}

#[derive(Clone, Copy)]
struct Living<'a> {
    /// Its first key, by any copy, or else by its lower neighbour.
    start: Option<&'a [u8]>,
    /// Its best copy cannot name its keys.
    is_unread: bool,
}

impl<'a> Arguments<'a> {
    pub(super) fn new(
        census: &'a Census,
        spans: &Spans<'a>,
        merges: &Merges,
        options: &'a RecoverOptions,
    ) -> Arguments<'a> {
        // A feed may keep a merged group running when no state lists it as absorbed any more.
        let has_ended = |key: &GroupKey| merges.is_absorbed(key.0) || spans.covered.contains_key(key);
        let living = census.groups.iter().filter(|(key, survivors)| {
            survivors.iter().any(Survivor::has_state) && !is_removed(survivors) && !has_ended(key)
        });
        let (neighbours, read) = (spans.upper_neighbours(), spans.groups());
        let living = living.map(|(key, survivors)| {
            let own = survivors.iter().find_map(Survivor::span).map(|span| &span.start[..]);
            let is_unread = !read.contains(key);
            (key.0, Living { start: own.or(neighbours.get(&key.0).copied()), is_unread })
        });
        Arguments { options, living: living.collect() }
    }

    /// Whether a group lives, and may be missing from the spans.
    pub(super) fn is_unread(&self, group: GroupId) -> bool {
        self.living.get(&group).is_some_and(|it| it.is_unread)
    }

    fn start_of(&self, group: GroupId) -> Option<&'a [u8]> {
        self.living.get(&group)?.start
    }

    /// `crc` is the checksum of the argument of the child's own split.
    pub(super) fn find(&self, chosen: &Survivor, child: GroupId, crc: u32) -> Option<Vec<u8>> {
        let parent = GroupId(chosen.report.group);
        let from_start = |start: &[u8]| match &self.options.cut_at {
            Some(cut_at) => cut_at(parent, chosen.span().map_or(&[], |span| &span.start), start),
            None => (crc32c::crc32c(start) == crc).then(|| start.to_vec()),
        };
        self.start_of(child)
            .and_then(from_start)
            .or_else(|| (self.options.split_argument)(parent, child, crc))
            .filter(|argument| argument.len() <= LONG_ARGUMENT_BYTES_MAX)
    }

    /// Whether the spans prove that `chosen` needs no cut for a group.
    pub(super) fn is_apart(&self, chosen: &Survivor, other: GroupId) -> bool {
        let (Some(span), Some(start)) = (chosen.span(), self.start_of(other)) else { return false };
        // A cut at the very end may still correct the link to the neighbour.
        let is_above = span.next == other.0 || span.end.as_deref().is_some_and(|end| end < start);
        // A split in its log can only narrow the span, and a needless cut would call that split off.
        let only_splits = matches!(chosen.membership.intent(), Some(Intent::Split { .. }))
            && chosen.details.applied >= chosen.report.committed_membership;
        *start <= *span.start || (is_above && (only_splits || matches!(chosen.details.held, Held::Keys(_))))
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
            "it may have keys of group {other}, and no survivor says where that begins; fix that group first"
        );
        Some(HinderedGroup { group, node: chosen.node(), why, only_waits: true })
    }
}
