//! Setting aside the states that may have the last copy of some keys, before a recovery cuts, replaces or ends them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::{GroupId, Intent, LogIndex, NodeId};

use super::spans::Spans;
use super::survey::{Census, GroupKey, Survivor, ask_all, is_removed};
use super::types::{RecoverError, RecoverOptions, SetAside};
use crate::ask::Place;
use crate::mutant;
use crate::transport::Transport;
use crate::wire::maintenance::common::Held;
use crate::wire::maintenance::recovery::{self, Aside};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A state that does not get on may wait for the large file of another group, or for its own sync. It has this many times the patience.
pub(super) const WRITING_PATIENCES: u32 = 20;
pub(super) const OLDER_BUILD: &str = "its node runs an older build";

/// The survivors of a group that may hold keys which it lacks once it continues from `chosen`.
pub(super) fn at_risk<'a>(
    chosen: &'a Survivor,
    survivors: &'a [Survivor],
    is_cut: bool,
) -> impl Iterator<Item = &'a Survivor> {
    let is_changing = matches!(chosen.details.held, Held::Changing(_));
    let shrinks = is_cut || (is_changing && chosen.membership.intent().and_then(Intent::split).is_some());
    survivors.iter().filter(move |other| match (chosen.span(), other.span()) {
        _ if other.is_hollow() => false,
        _ if chosen.is_hollow() => true,
        _ if other.place == chosen.place => shrinks,
        (Some(kept), Some(own)) => {
            own.start < kept.start
                || kept.end.as_ref().is_some_and(|end| own.end.as_ref().is_none_or(|own| own > end))
        }
        _ => {
            other.details.may_split && other.report.committed_membership != chosen.report.committed_membership
        }
    })
}

/// The survivors that will go without being fenced, and have the newest copy of some keys.
pub(super) fn left_behind<'a>(
    census: &'a Census,
    healthy: &BTreeSet<GroupKey>,
    dissolved: &BTreeSet<&GroupKey>,
    spans: &Spans<'_>,
) -> Vec<&'a Survivor> {
    let mut found = Vec::new();
    for (key, survivors) in census.groups.iter().filter(|_| !mutant::RECOVERY_DISMISSES_UNPROVEN.on()) {
        let is_over = healthy.contains(key) || is_removed(survivors);
        let newest = survivors.iter().max_by_key(|it| it.details.applied);
        let is_at_risk = |it: &&Survivor| {
            let is_leaving = it.details.is_kept || dissolved.contains(key);
            let is_outdated = newest.is_some_and(|newest| {
                newest.span() != it.span() && newest.report.committed_membership > it.details.applied
            });
            it.details.applied > 0 && (is_leaving || is_outdated) && spans.lacks_owners(key, it, is_leaving)
        };
        found.extend(survivors.iter().filter(|it| is_over || !it.number().is_some()).filter(is_at_risk));
    }
    found
}

pub(super) fn list<'a>(
    census: &Census,
    states: impl Iterator<Item = &'a Survivor>,
) -> Vec<(Place, SetAside)> {
    let mut needed = BTreeMap::<NodeId, u64>::new();
    let describe = |survivor: &Survivor| {
        let (node, bytes) = (survivor.node(), survivor.details.file_bytes);
        let needed = needed.entry(node).or_default();
        *needed = needed.saturating_add(bytes);
        let obstacle = match census.free_bytes.get(&survivor.place) {
            None => Some(OLDER_BUILD.to_owned()),
            Some(free) if *needed > *free => Some(format!("its node has room for only {free} bytes")),
            Some(_) => survivor.report.problem.clone(),
        };
        (
            survivor.place,
            SetAside { group: GroupId(survivor.report.group), node, bytes, obstacle, file: None },
        )
    };
    let mut all: Vec<_> = states
        .filter(|it| {
            it.has_state() || (it.details.is_kept && it.given_up.is_none() && it.details.applied > 0)
        })
        .map(describe)
        .collect();
    all.sort_by_key(|(_, state)| (state.group, state.node));
    all.dedup_by_key(|(_, state)| (state.group, state.node));
    all
}

/// Writes the files that are not in `done` yet, and adds them to it. Each state comes with the index up to which it applies its log first.
pub(super) fn write<'a>(
    transport: &mut dyn Transport,
    options: &RecoverOptions,
    states: impl Iterator<Item = (Place, &'a SetAside, LogIndex)>,
    done: &mut Vec<SetAside>,
) -> Result<(), RecoverError> {
    let is_done =
        |state: &SetAside| done.iter().any(|done| (done.group, done.node) == (state.group, state.node));
    let mut open = BTreeMap::<Place, Vec<(&SetAside, LogIndex)>>::new();
    for (place, state, limit) in states.filter(|(_, state, _)| !is_done(state)) {
        match state.obstacle.as_deref() {
            Some(_) if options.deletes_unsaved => {}
            Some(OLDER_BUILD) => return Err(failure(state, OLDER_BUILD.to_owned())),
            _ => open.entry(place).or_default().push((state, limit)),
        }
    }
    if !open.is_empty() {
        (options.on_step)(&format!("setting {} states aside", open.values().map(Vec::len).sum::<usize>()));
    }
    let (mut moved_at, mut progress) = (transport.now(), BTreeMap::new());
    while !open.is_empty() {
        let question = |states: &[(&SetAside, LogIndex)]| recovery::SetAside {
            groups: states.iter().map(|(state, limit)| (state.group.0, limit.0)).collect(),
        };
        let questions: Vec<_> = open.iter().map(|(place, states)| (*place, question(states))).collect();
        let (mut waiting, mut writing) = (None, None);
        for (states, answers) in open.values_mut().zip(ask_all(transport, &questions)?) {
            for ((state, limit), answer) in std::mem::take(states).into_iter().zip(answers) {
                match answer {
                    Aside::Done(file) => {
                        done.push(SetAside { obstacle: None, file: Some(file), ..state.clone() })
                    }
                    Aside::Empty => {}
                    Aside::Writing(reached) => {
                        states.push((state, limit));
                        writing =
                            Some((state, Some("its file does not grow; check the node's disk".to_owned())));
                        if progress.insert((state.group, state.node), reached) == Some(reached) {
                            continue;
                        }
                    }
                    Aside::Waiting(why) => {
                        states.push((state, limit));
                        waiting = waiting.filter(|_| why.is_none()).or(Some((state, why)));
                        continue;
                    }
                }
                moved_at = transport.now();
            }
        }
        open.retain(|_, states| !states.is_empty());
        let patience = options.patience.saturating_mul(if writing.is_some() { WRITING_PATIENCES } else { 1 });
        if let Some((state, why)) =
            writing.or(waiting).filter(|_| transport.now().since(moved_at) >= patience)
        {
            let error =
                failure(state, why.unwrap_or_else(|| "it does not begin to write; see its log".to_owned()));
            (options.on_step)(&error.to_string());
            return if options.deletes_unsaved { Ok(()) } else { Err(error) };
        }
        transport.sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn failure(&SetAside { group, node, .. }: &SetAside, why: String) -> RecoverError {
    RecoverError::CannotSetAside { group, node, why }
}
