//! An operator who changes the cluster through the catalog. Several work at once, and each may be killed.

use logdrive::api::{Caller, ReadPolicy, Request};
use logdrive::levels;
use logdrive_catalog::{Catalog, Change, Command, Goal, Host, Refusal, Reply, Rule, place, plan};
use logdrive_shard::{GroupId, Random};

use super::shared::Handles;
use crate::machine::keys::{KEYS, ordered_name};
use crate::random::chance;
use crate::workload::programs::builtin::{patience, pause};
use crate::workload::programs::client::SimClient;
use crate::workload::programs::task::ClientResult;
use crate::workload::slots::first_slot;

/// With this many groups, the operator adds none.
const GROUPS_MAX: usize = 8;

pub(super) async fn operate(
    handles: Option<Handles>,
    client: SimClient,
    has_small_groups: bool,
    has_rows: bool,
) -> ClientResult {
    let (Some(Handles { host, service, .. }), mut random) = (handles, client.random()) else { return Ok(()) };
    for _ in 0..4 {
        pause(&client, &mut random, 300).await;
        let Some(group) = service.directory().catalog.map(|group| host.client(GroupId(group))) else {
            continue;
        };
        let read = Request::read(ReadPolicy::Linearizable, Vec::new());
        let Ok(answer) = group.call(read, patience(&mut random)).await else { continue };
        let catalog = Catalog::decode(&answer.reply)?;
        let can_merge = host.level() >= levels::KEY_RANGES;
        let Some(command) = draw(&catalog, &mut random, has_small_groups, can_merge) else { continue };
        // The checks of rows know one group for each key, and a new group would have all keys again.
        let is_creation = |change: &Change| matches!(change, Change::Create { .. });
        if has_rows
            && matches!(&command, Command::Request(request) if request.changes.iter().any(is_creation))
        {
            continue;
        }
        // A repetition must be recognised, and start nothing.
        let mut started = None;
        for _ in 0..=random.below(2) {
            let Ok(answer) = group.call(Request::write(command.encode()), patience(&mut random)).await else {
                continue;
            };
            let operations = match serde_json::from_slice::<Reply>(&answer.reply)? {
                Ok(operations) => operations,
                // A forced recovery has taken the catalog back.
                Err(Refusal::Outdated { expected, actual }) if actual < expected => continue,
                Err(refusal) if started.is_some() => {
                    return Err(
                        format!("{command:?} was accepted, and its repetition refused: {refusal}").into()
                    );
                }
                Err(_) => continue,
            };
            let ids: Vec<u64> = operations.iter().map(|operation| operation.id).collect();
            let first = started.get_or_insert_with(|| ids.clone());
            if !ids.iter().all(|id| first.contains(id)) {
                return Err(format!("{command:?} started operations {first:?}, and then {ids:?}").into());
            }
        }
    }
    Ok(())
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> Option<T> {
    choices.get(random.below(choices.len().max(1) as u64) as usize).copied()
}

/// A command for the catalog as it was read. It may be outdated or invalid.
fn draw(catalog: &Catalog, random: &mut Random, has_small_groups: bool, can_merge: bool) -> Option<Command> {
    let (groups, mut nodes) =
        (Vec::from_iter(&catalog.groups), Vec::from_iter(catalog.nodes.keys().copied()));
    let ((&group, record), node) = (pick(random, &groups)?, pick(random, &nodes)?);
    let count = pick(random, if has_small_groups { &[1, 2, 3] } else { &[3, 3, 4] })?;
    let (mut request, has_room) = (catalog.request(random.next_u64()), groups.len() < GROUPS_MAX);
    let has_regions = catalog.nodes.values().any(|node| node.region.is_some());
    match random.below(24) {
        _ if has_regions && chance(random, 2) => {
            request.rules.push(draw_rule(catalog, random, has_small_groups)?)
        }
        0..8 if has_room => {
            let key = 1 + random.below(KEYS as u64 - 1) as u32;
            let (at, name) = (first_slot(key), ordered_name(key));
            request.changes.extend(catalog.data_groups().find_map(|(group, record)| match &record.keys {
                Some(keys) => keys.contains(&name).then(|| Change::SplitAt { group, key: name[..].into() }),
                None => record.slots.contains(&at).then_some(Change::Split { group, at }),
            }));
        }
        0..13 if can_merge => {
            let mut uppers = catalog.data_groups().filter(|(_, upper)| match (&record.keys, &upper.keys) {
                (Some(own), Some(other)) => own.end.as_ref() == Some(&other.start),
                _ => !upper.slots.is_empty() && record.slots.end == upper.slots.start,
            });
            request.changes.push(Change::Merge { group, upper: uppers.next()?.0 });
        }
        0..17 if nodes.len() >= count => {
            while nodes.len() > count {
                nodes.remove(random.below(nodes.len() as u64) as usize);
            }
            request.changes.push(Change::Move { group, voters: nodes });
        }
        17 if has_room => {
            request.changes.push(Change::Create { voters: place(catalog, &Goal::default()).ok()? })
        }
        17 | 18 => request.changes.push(Change::Remove { group }),
        19 => return Some(Command::Stop),
        20 => {
            request.draining.insert(node, chance(random, 2));
            request.weights.insert(node, pick(random, &[25, 100, 400])?);
        }
        21 => (request.replicas, request.moves_max) = (Some(count as u8), pick(random, &[1, 4])),
        _ => {
            let mut goal = Goal::default();
            goal.down.extend(chance(random, 3).then_some(node));
            let moves = plan(catalog, &goal).ok()?.moves.into_iter();
            request
                .changes
                .extend(moves.map(|planned| Change::Move { group: planned.group, voters: planned.to }));
        }
    }
    Some(Command::Request(request))
}

/// A rule between two keys, for one or both regions. Some cannot be met, and some clear their span.
fn draw_rule(catalog: &Catalog, random: &mut Random, has_small_groups: bool) -> Option<Rule> {
    let quarters = [random.below(4), random.below(4)].map(|quarter| quarter as u32);
    let (first, end) = (
        quarters[0].min(quarters[1]) * KEYS as u32 / 4,
        (quarters[0].max(quarters[1]) + 1) * KEYS as u32 / 4,
    );
    let voters: &[&str] = pick(random, &[&[][..], &["r0"], &["r1"], &["r1"], &["r0", "r1"], &["r0", "r1"]])?;
    let mut rule = match catalog.groups.get(&1)?.keys {
        Some(_) => {
            let (start, end) =
                ((first > 0).then(|| ordered_name(first)), (end < KEYS as u32).then(|| ordered_name(end)));
            Rule::for_keys(
                start.as_ref().map_or(&[], |key| &key[..]),
                end.as_ref().map(|key| &key[..]),
                voters,
            )
        }
        None => Rule::for_slots(first_slot(first)..first_slot(end), voters),
    };
    rule.replicas = pick(random, if voters.len() > 1 || !has_small_groups { &[3] } else { &[2, 2, 3] })?;
    rule.leader = pick(random, voters).filter(|_| chance(random, 2)).map(str::to_owned);
    let others = ["r0", "r1"]
        .into_iter()
        .filter(|region| !voters.is_empty() && (!voters.contains(region) || chance(random, 4)));
    rule.copies = others.map(str::to_owned).collect();
    Some(rule)
}
