//! Restoring a backup so that each range is written only to nodes of its regions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use logdrive::api::BadSnapshot;
use logdrive::kv::slots::initial_slots;
use logdrive::maintenance::archive::{ArchiveError, Completeness, GroupBackup, Reader};
use logdrive::runtime::RestoreOptions;
use logdrive::wire::EntryKind;
use logdrive_shard::{GroupId, NodeId, SessionEntry, SessionOp};

use crate::CATALOG_GROUPS;
use crate::command::Command;
use crate::keys::Key;
use crate::rule::Rule;
use crate::state::Catalog;

/// Why a backup cannot be restored by its rules.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreRulesError {
    /// The backup cannot be read.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// Its catalog is not one that [`WithCatalog`](crate::WithCatalog) has saved.
    #[error("the backup's catalog cannot be read: {0}")]
    BadCatalog(#[from] BadSnapshot),
    /// It is partial, and the nodes are in several regions.
    #[error(
        "the backup lacks the catalog, so the regions of its keys are unknown: restore it on the nodes of one region"
    )]
    NoCatalog,
    /// A range would have to leave its regions.
    #[error("group {group} may only be in {}, but no node is there: give the new nodes their regions", .regions.join(", "))]
    NoHome {
        /// The first such range.
        group: GroupId,
        /// The regions that may have it.
        regions: Vec<String>,
    },
}

/// Prepares `options` for a [restore](logdrive::runtime::restore) that keeps the rules, and returns whether the backup has any to keep.
/// `regions` has the region of each new node, and must be the same on all of them. Give an empty name for one that is unknown.
///
/// A range gets its voters in the home that its rule names. If no node is there, or the rule is in doubt, it goes to regions that had it.
pub fn restore_rules(
    backups: &Path,
    regions: &BTreeMap<u32, String>,
    options: &mut RestoreOptions,
) -> Result<bool, RestoreRulesError> {
    restore_wrapped_rules(backups, regions, options, (0, 0))
}

/// The same for a machine that puts a number of bytes before the catalog's state, and before each entry, as the simulator's does.
pub fn restore_wrapped_rules(
    backups: &Path,
    regions: &BTreeMap<u32, String>,
    options: &mut RestoreOptions,
    wrapping: (usize, usize),
) -> Result<bool, RestoreRulesError> {
    let reader = Reader::open(backups, options.backup)?;
    options.system_entry = Some(Command::Restored.encode());
    let Some(own) = reader.groups().last().filter(|it| CATALOG_GROUPS.contains(&it.key.group.0)) else {
        let may_cross = reader.info().completeness == Completeness::Partial
            && BTreeSet::from_iter(regions.values()).len() > 1;
        return if may_cross { Err(RestoreRulesError::NoCatalog) } else { Ok(false) };
    };
    let catalog = read_catalog(&reader, own, wrapping)?;
    if catalog.rules().is_empty() && !catalog.has_doubt() {
        return Ok(false);
    }
    for group in reader.groups().iter().map(|it| it.key.group) {
        if let Some(start) = first_key(&reader, &catalog, group) {
            options.voters.extend(voters_of(&catalog, group, &start, regions)?.map(|voters| (group, voters)));
        }
    }
    options.system_entry = Some(Command::RestoredWithRules.encode());
    Ok(true)
}

fn read_catalog(
    reader: &Reader,
    GroupBackup { key, pieces }: &GroupBackup,
    (state_at, entry_at): (usize, usize),
) -> Result<Catalog, RestoreRulesError> {
    let mut catalog = Catalog::default();
    for piece in pieces {
        if piece.after.is_none() {
            catalog = Catalog::decode(
                reader.snapshot(key, piece)?.into_state()?.get(state_at..).unwrap_or_default(),
            )?;
            continue;
        }
        let mut entries = reader.entries(key, piece)?;
        while let Some(entry) = entries.next_entry()? {
            let command = match (entry.kind, SessionEntry::decode(entry.payload).map(|it| it.op)) {
                (EntryKind::Payload, _) => entry.payload,
                (EntryKind::Session, Ok(SessionOp::Command { command, .. })) => command,
                _ => continue,
            };
            catalog.apply(command.get(entry_at..).unwrap_or_default());
        }
    }
    Ok(catalog)
}

/// The index may lack a group that has just been split off.
fn first_key(reader: &Reader, catalog: &Catalog, group: GroupId) -> Option<Key> {
    let configured = reader.info().configured_groups;
    match catalog.groups.get(&group.0) {
        Some(record) => record.range().map(|keys| keys.start.clone()),
        None if !catalog.has_keys && group.0 <= configured => {
            Some(Key::of_slot(initial_slots(group, configured).start))
        }
        None => reader.span(group).map(|span| span.start[..].into()),
    }
}

/// `None` for a range that may be anywhere.
fn voters_of(
    catalog: &Catalog,
    group: GroupId,
    start: &Key,
    regions: &BTreeMap<u32, String>,
) -> Result<Option<Vec<NodeId>>, RestoreRulesError> {
    let listed = catalog.index().last_within(std::ops::Bound::Included(start));
    let record = listed.and_then(|(_, group)| catalog.groups.get(&group));
    let own = catalog.rules().iter().find(|rule| rule.keys.contains(start));
    let was = record.map(|record| catalog.present_rule(record));
    let is_unsplit = record.and_then(|it| catalog.rules.as_ref()?.bound_inside(&*it.range()?)).is_some();
    let stays = is_unsplit || record.is_some_and(|record| catalog.is_held(record));
    let Some(rule) = was.as_ref().filter(|was| stays && !was.voters.is_empty()).or(own) else {
        return Ok(None);
    };
    let rules = [rule].into_iter().chain(&was);
    let mut homes = rules.clone().map(|it| &it.voters).chain(rules.clone().map(|it| &it.copies));
    let Some(home) = homes.find(|home| regions.values().any(|region| home.contains(region))) else {
        let regions = BTreeSet::from_iter(rules.flat_map(Rule::regions).cloned()).into_iter().collect();
        return Err(RestoreRulesError::NoHome { group, regions });
    };
    // The regions take turns, and so do the nodes of each from group to group.
    let mut ranked = Vec::new();
    for region in home {
        let nodes = Vec::from_iter(regions.keys().filter(|node| regions[node] == *region));
        let rank = |at: usize| ((at + group.0 as usize) % nodes.len(), Some(region) != rule.leader.as_ref());
        ranked.extend(nodes.iter().enumerate().map(|(at, node)| (rank(at), NodeId(**node))));
    }
    ranked.sort_unstable();
    Ok(Some(ranked.into_iter().take(rule.replicas.into()).map(|(_, node)| node).collect()))
}
