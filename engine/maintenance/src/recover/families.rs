//! The splits that a parent's survivor has missed.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{GroupId, Intent, LogIndex};

use super::arguments::Arguments;
use super::merges::Merges;
use super::survey::{Census, GroupKey, Survivor, is_removed, parent_of, root_of};
use super::types::RecoverError;
use crate::mutant;
use crate::wire::groups::Parent;

/// The index of a split, its child and its argument.
type Cut = (LogIndex, GroupId, Vec<u8>);

/// Whether a parent's log has the split that was reserved at `reserved`.
pub(super) fn has_cut(parent: &Survivor, reserved: LogIndex) -> bool {
    parent.report.committed_membership > reserved.0
        || matches!(parent.membership.intent(), Some(Intent::Split { reserved_at, .. }) if *reserved_at >= reserved)
}

/// Which groups were split off which.
pub(super) struct Families<'a> {
    census: &'a Census,
    merges: &'a Merges,
    /// The groups that have ended in a merge which is lost.
    lost_merges: BTreeSet<GroupId>,
    /// By parent, oldest first.
    children: BTreeMap<GroupId, Vec<(Parent, &'a GroupKey)>>,
    /// The living groups whose parent has left no trace on any survivor.
    orphans: Vec<(Parent, &'a GroupKey)>,
    /// Those of them whose parent ended long ago.
    outlived: BTreeSet<&'a GroupKey>,
}

impl<'a> Families<'a> {
    pub(super) fn new(census: &'a Census, merges: &'a Merges) -> Families<'a> {
        let mut children = BTreeMap::<_, Vec<_>>::new();
        for (parent, key) in census.groups.keys().filter_map(|key| Some((parent_of(key)?, key))) {
            children.entry(parent.group).or_default().push((parent, key));
        }
        children.values_mut().for_each(|children| children.sort_by_key(|child| child.0.index));
        let lost = census.groups.iter().filter(|(key, survivors)| merges.is_lost(census, key.0, survivors));
        let lost_merges = lost.map(|(key, _)| key.0).collect();
        let families = Families {
            census,
            merges,
            lost_merges,
            children,
            orphans: Vec::new(),
            outlived: BTreeSet::new(),
        };
        let untraced =
            families.children.iter().filter(|(parent, _)| census.replicas_of(**parent).next().is_none());
        let orphans = untraced.flat_map(|(_, children)| children).flat_map(|child| families.heirs(*child));
        let forgotten = census.forgotten.iter().flat_map(|parent| families.children_of(*parent));
        let outlived = forgotten.flat_map(|child| families.heirs(*child)).map(|heir| heir.1).collect();
        Families { orphans: orphans.collect(), outlived, ..families }
    }

    fn children_of(&self, group: GroupId) -> &[(Parent, &'a GroupKey)] {
        self.children.get(&group).map_or(&[], Vec::as_slice)
    }

    /// The child itself if its data lives on or was removed on purpose, or else its nearest descendants of which that is true. For the
    /// rest, a parent's older copy is better than none.
    fn heirs(&self, child: (Parent, &'a GroupKey)) -> Vec<(Parent, &'a GroupKey)> {
        let (mut open, mut seen, mut heirs) = (vec![child], BTreeSet::new(), Vec::new());
        while let Some(next @ (_, key)) = open.pop() {
            let survivors = &self.census.groups[key];
            let is_settled = survivors.iter().any(Survivor::has_state) || is_removed(survivors);
            match is_settled && !self.lost_merges.contains(&key.0) {
                true => heirs.push(next),
                false => open.extend(self.children_of(key.0).iter().filter(|child| seen.insert(child.1))),
            }
        }
        heirs
    }

    /// The cuts in `chosen` for these heirs, and the groups whose argument is unknown, each with its checksum. Nobody may know any more
    /// where one began that has ended. The cuts for its children then do, with one for the living group that has its data. No cut can
    /// take out of an older state what was removed, or what a group without a parent has absorbed. Such an heir must be in `given_up`.
    fn cuts_past_ends(
        &self,
        (own, chosen): (&GroupKey, &Survivor),
        mut open: Vec<(Parent, &'a GroupKey)>,
        given_up: &[GroupId],
        may_overlap: &mut Vec<(GroupId, GroupId)>,
        ask: impl Fn(GroupId, u32) -> Option<Vec<u8>>,
    ) -> (Vec<Cut>, BTreeMap<GroupId, u32>) {
        let lives = |group: GroupId| {
            !self.lost_merges.contains(&group) && self.census.replicas_of(group).any(Survivor::has_state)
        };
        let (mut seen, mut cuts, mut unknown) = (BTreeSet::new(), Vec::new(), BTreeMap::new());
        while let Some((split, key @ &(heir, _))) = open.pop() {
            if !seen.insert(key) {
                continue;
            }
            if let Some(argument) = ask(heir, split.argument_crc) {
                cuts.push((split.index, heir, argument));
                continue;
            }
            let may_keep = !chosen.has_state() || given_up.contains(&heir);
            let needs_no_cut = match self.merges.last_absorber(self.census, heir) {
                Some(last) if last != own.0 && lives(last) => {
                    let absorber = self.census.with_id(last).find_map(|it| Some((parent_of(it.0)?, it.0)));
                    open.extend(absorber);
                    // A root has the family's lowest keys, so its span shows what it has absorbed.
                    let is_shown = last == root_of(own) && (chosen.span().is_some() || !chosen.has_state());
                    let is_settled = absorber.is_some() || is_shown;
                    may_overlap.extend((!is_settled && may_keep).then_some((own.0, last)));
                    is_settled || may_keep
                }
                Some(_) => true,
                None => may_keep && is_removed(&self.census.groups[key]),
            };
            match needs_no_cut {
                true => open.extend(self.children_of(heir).iter().flat_map(|child| self.heirs(*child))),
                false => _ = unknown.insert(heir, split.argument_crc),
            }
        }
        (cuts, unknown)
    }

    /// The cuts that a survivor lacks, oldest first.
    pub(super) fn missed_splits(
        &self,
        key: &GroupKey,
        chosen: &Survivor,
        arguments: &Arguments<'_>,
        given_up: &[GroupId],
        may_overlap: &mut Vec<(GroupId, GroupId)>,
    ) -> Result<Vec<(GroupId, Vec<u8>)>, RecoverError> {
        let (group, own, mut cuts) = (key.0, (key, chosen), Vec::new());
        let ask = |child, crc| arguments.find(chosen, child, crc);
        for &(parent, key) in self.children_of(group) {
            if has_cut(chosen, parent.index) || mutant::RECOVERS_UNCUT.on() {
                continue;
            }
            let heir_cut = |(split, heir): (Parent, &GroupKey)| {
                (heir != key).then(|| Some((split.index, heir.0, ask(heir.0, split.argument_crc)?)))?
            };
            if let Some(narrower) =
                self.heirs((parent, key)).into_iter().map(heir_cut).collect::<Option<Vec<_>>>()
            {
                cuts.extend(narrower);
                continue;
            }
            let (child, crc) = (key.0, parent.argument_crc);
            let declared =
                self.census.replicas_of(group).filter_map(|known| known.membership.intent()?.split());
            let mut declared = declared.filter(|split| split.0 == child && crc32c::crc32c(split.1) == crc);
            if let Some(argument) = declared.next().map(|split| split.1.to_vec()).or_else(|| ask(child, crc))
            {
                cuts.push((parent.index, child, argument));
                continue;
            }
            let heirs = self.heirs((parent, key));
            let (found, unknown) = self.cuts_past_ends(own, heirs, given_up, may_overlap, ask);
            if let Some((child, crc)) = unknown.into_iter().next() {
                return Err(RecoverError::UnknownSplit { parent: group, child, crc });
            }
            cuts.extend(found);
        }
        let root = root_of(key);
        // A child's log continues its parent's indexes, so a survivor that is past the orphan's split is past all earlier ones.
        let may_predate = |orphan: &&(Parent, &GroupKey)| {
            orphan.0.root == root && chosen.commit().index < orphan.0.index && orphan.1 != key
        };
        // Most groups of an old cluster have outlived their parents. If both name their keys, those show what the survivor has missed.
        let is_shown = |orphan: &&(Parent, &GroupKey)| {
            (chosen.span().is_some() && self.outlived.contains(orphan.1) && !arguments.is_unread(orphan.1.0))
                || arguments.is_apart(chosen, orphan.1.0)
        };
        let orphans = self.orphans.iter().filter(|it| may_predate(it) && !is_shown(it)).copied().collect();
        let (found, unknown) = self.cuts_past_ends(own, orphans, given_up, may_overlap, ask);
        cuts.extend(found);
        let unknown = unknown.into_keys().filter(|orphan| !arguments.is_apart(chosen, *orphan));
        may_overlap.extend(unknown.map(|orphan| (group, orphan)));
        cuts.sort_unstable();
        cuts.dedup();
        Ok(cuts.into_iter().map(|(_, child, argument)| (child, argument)).collect())
    }
}
