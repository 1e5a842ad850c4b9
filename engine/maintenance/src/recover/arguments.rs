//! The argument that cuts a child's keys out of an older state.
//!
//! A program usually learns it by reading the child, which a frozen or quarantined survivor refuses. So the census comes first.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, LONG_ARGUMENT_BYTES_MAX};

use super::merges::Merges;
use super::spans::Spans;
use super::survey::{Census, GroupKey, Survivor, is_removed, parent_of};
use super::types::{RecoverError, RecoverOptions};
use crate::wire::maintenance::common::Held;

pub(super) struct Arguments<'a> {
    options: &'a RecoverOptions,
    /// The groups that keep a state, with their first keys if those are known.
    living: BTreeMap<GroupId, (&'a GroupKey, Option<&'a [u8]>)>,
}

impl<'a> Arguments<'a> {
    pub(super) fn new(
        census: &'a Census,
        spans: &Spans<'a>,
        merges: &Merges,
        options: &'a RecoverOptions,
    ) -> Arguments<'a> {
        let starts = spans.starts();
        let living = census.groups.iter().filter(|(key, survivors)| {
            survivors.iter().any(Survivor::has_state) && !is_removed(survivors) && !merges.is_absorbed(key.0)
        });
        let living = living.map(|(key, _)| (key.0, (key, starts.get(&key.0).copied()))).collect();
        Arguments { options, living }
    }

    /// `crc` is the checksum of the argument of the child's own split.
    pub(super) fn find(&self, chosen: &Survivor, child: GroupId, crc: u32) -> Option<Vec<u8>> {
        let parent = GroupId(chosen.report.group);
        let from_start = |start: &[u8]| match &self.options.cut_at {
            Some(cut_at) => cut_at(parent, chosen.span().map_or(&[], |span| &span.start), start),
            None => (crc32c::crc32c(start) == crc).then(|| start.to_vec()),
        };
        let known = self.living.get(&child).and_then(|child| from_start(child.1?));
        known
            .or_else(|| (self.options.split_argument)(parent, child, crc))
            .filter(|argument| argument.len() <= LONG_ARGUMENT_BYTES_MAX)
    }

    /// Whether the spans say what `chosen` must lose to a group whose parent left no trace.
    pub(super) fn is_shown(&self, chosen: &Survivor, orphan: GroupId, has_outlived_parent: bool) -> bool {
        let is_settled = matches!(chosen.details.held, Held::Keys(_));
        chosen.span().is_some_and(|span| match self.living.get(&orphan) {
            Some(&(_, Some(start))) => {
                has_outlived_parent || *start <= *span.start || (is_settled && !span.contains(start))
            }
            Some((_, None)) => false,
            None => has_outlived_parent,
        })
    }

    /// With a machine that names its keys, a recovery leaves no key in two groups.
    pub(super) fn refuse_overlaps(&self, pairs: &[(GroupId, GroupId)]) -> Result<(), RecoverError> {
        let unknown = pairs.iter().filter(|_| self.options.cut_at.is_some()).find_map(|&(parent, child)| {
            let crc = parent_of(self.living.get(&child)?.0)?.argument_crc;
            Some(RecoverError::UnknownSplit { parent, child, crc })
        });
        unknown.map_or(Ok(()), Err)
    }
}
