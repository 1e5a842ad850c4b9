//! Checks what a recovery has left: the owners of the keys, and what happens when the lost nodes return.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use logdrive::api::{Error, ReadPolicy};
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership, SLOTS};
use logdrive::maintenance::{RecoveryPlan, SetAside};
use logdrive::mesh::Kind;
use logdrive_shard::{GroupId, LogIndex};

use super::event_loop::run_for;
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::{MILLISECOND, SECOND};
use crate::cluster::directory::{CATALOG, GroupRecord};
use crate::cluster::stores::replica_counter;
use crate::machine::effects::Cut;
use crate::machine::keys::{KEYS, ordered_name};
use crate::machine::rows::{keys_below_end, scan_query};
use crate::workload::slots::first_slot;
use crate::world::start::start_node;
use crate::world::state::World;

/// How long a group may take to elect a leader once all nodes run.
const ELECTION_SECONDS_MAX: u64 = 5;
/// How long a lost node that returns may take to reach a survivor.
const RETURN_SECONDS_MAX: u32 = 10;
/// How many of its groups are then asked to serve.
const ASKED_GROUPS_MAX: usize = 8;
/// What they are asked, with room for an attempt number. It must reach no machine.
const ANY_REQUEST: [u8; 9] = [16; 9];

pub(super) const LOCAL_READ: Kind =
    Kind::Read(ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO });

/// What the survivors had at the first plan.
#[derive(Default)]
pub(super) struct Survived {
    pub(super) groups: Vec<GroupId>,
    /// The boot of each node that had a usable replica, by group and node.
    holders: BTreeMap<(GroupId, usize), u64>,
    /// The keys of each intact replica whose group commits nothing, by group and node.
    keys: BTreeMap<(GroupId, usize), u16>,
    /// How far those replicas had applied their logs.
    applied: BTreeMap<(GroupId, usize), LogIndex>,
    /// The keys of each group that the operator had asked to drop by then.
    dropped: BTreeMap<GroupId, u16>,
    /// The states that a plan has promised to set aside, and that were written by the end of the attempt which carried it out.
    named: BTreeSet<(GroupId, usize)>,
}

impl Survived {
    pub(super) fn take(world: &mut World, plan: &RecoveryPlan) -> Survived {
        let groups: Vec<_> =
            world.cluster.directory.ids().filter(|group| has_usable_replica(world, *group)).collect();
        let places = groups.iter().flat_map(|group| (0..world.nodes()).map(|node| (*group, node)));
        let holders = places
            .filter(|(group, node)| is_usable(world, *node, *group))
            .map(|place| (place, world.cluster.nodes[place.1].boot))
            .collect();
        let (mut keys, mut applied) = (BTreeMap::new(), BTreeMap::new());
        let is_stuck = |group: &&GroupId| **group != CATALOG && !plan.healthy.contains(group);
        for (&group, node) in groups
            .iter()
            .filter(is_stuck)
            .flat_map(|group| plan.survivors.iter().map(move |node| (group, node.0 as usize - 1)))
        {
            let replica = world.replica(node, group);
            let index = replica.map_or(LogIndex(0), |(core, slot)| core.group_status(slot).applied);
            if index > LogIndex(0) && world.setup.shape.is_dynamic && !world.disk_lied(node) {
                applied.insert((group, node), index);
                keys.extend(keys_of(world, node, group).ok().flatten().map(|keys| ((group, node), keys)));
            }
        }
        let records = world.cluster.directory.ids().map(|group| (group, &world.cluster.directory[group]));
        let dropped = records.filter(|(_, it)| is_dropped(it)).map(|(group, it)| (group, mask([it.owned()])));
        Survived { groups, holders, keys, applied, dropped: dropped.collect(), named: BTreeSet::new() }
    }

    /// Forgets the groups whose states were intact only in memory: each holder has a damaged disk, and has restarted since the first plan.
    pub(super) fn drop_rotted(&mut self, world: &World) {
        self.groups.retain(|&group| {
            let mut holders = self.holders.range((group, 0)..=(group, usize::MAX));
            has_usable_replica(world, group)
                || holders.any(|(&(_, node), &then)| {
                    !world.disk_lied(node) || world.cluster.nodes[node].boot == then
                })
        });
    }

    /// Takes the files that an attempt has written. If it has ended, its result must list each of them.
    pub(super) fn note_files(
        &mut self,
        world: &World,
        written: &BTreeSet<(GroupId, usize)>,
        plan: &RecoveryPlan,
        done: Option<&RecoveryPlan>,
    ) -> CheckResult {
        let copy = |state: &SetAside| (state.group, state.node.0 as usize - 1);
        self.named.extend(plan.set_aside.iter().map(copy).filter(|copy| written.contains(copy)));
        let Some(done) = done else { return Ok(()) };
        // The recovery leaves a group alone that has begun to commit since the plan. Its member has then written the file by itself.
        let has_own_file = |&(group, node): &(GroupId, usize)| {
            let applied = self.applied.get(&(group, node)).map_or(0, |index| index.0);
            let field = |name: &str, at| u64::from_str_radix(name.split('-').nth(at)?, 16).ok();
            let has_state = |name: &str| field(name, 0) == Some(group.0) && field(name, 2) >= Some(applied);
            let cores = world.cluster.cores.iter().filter(|core| core.node == node);
            let mut files = cores.flat_map(|core| core.snapshots.list());
            done.healthy.contains(&group)
                && !plan.healthy.contains(&group)
                && files.any(|(name, _)| name.ends_with(".evidence") && has_state(&name))
        };
        self.named.extend(plan.set_aside.iter().map(copy).filter(has_own_file));
        let listed = done.set_aside.iter().filter(|state| state.file.is_some()).map(copy).collect();
        ensure(*written == listed, "a recovery lists the files that it wrote", || {
            format!("{listed:?} of {written:?}")
        })
    }

    /// The keys of a family that the operator may have removed, or merged into another family, which drops them.
    fn dropped_keys(&self, world: &World, root: GroupId) -> u16 {
        let records = world.cluster.directory.ids().map(|group| (group, &world.cluster.directory[group]));
        // A recovery may have given a group earlier keys back.
        let keys = |(group, it): (GroupId, &GroupRecord)| {
            self.dropped.get(&group).copied().unwrap_or_else(|| mask(it.ever_owned()))
        };
        records.filter(|(_, it)| it.root == root && is_dropped(it)).map(keys).fold(0, |all, keys| all | keys)
    }

    /// `served` has the keys of each family that have an owner.
    fn check_kept(&self, world: &mut World, served: &BTreeMap<GroupId, u16>) -> CheckResult {
        let (directory, mut kept) = (&world.cluster.directory, served.clone());
        for (copy, keys) in self.keys.iter().filter(|(copy, _)| self.named.contains(copy)) {
            *kept.entry(directory[copy.0].root).or_default() |= keys;
        }
        for (&(group, node), keys) in &self.keys {
            let root = directory[group].root;
            let lost = keys & !kept.get(&root).copied().unwrap_or(0) & !self.dropped_keys(world, root);
            let is_excused = world.disk_lied(node) || world.has_lost_data(node);
            ensure(lost == 0 || is_excused, "a survivor's keys are served, or set aside as planned", || {
                format!("{lost:#018b}")
            })
            .map_err(|broken| broken.in_group(group).on_node(world.cluster.nodes[node].id))?;
        }
        let has_last_copies = kept.iter().any(|(root, keys)| served.get(root) != Some(keys));
        world.mark("last copies set aside by a recovery", has_last_copies);
        Ok(())
    }
}

fn is_dropped(record: &GroupRecord) -> bool {
    record.is_removal_requested || record.is_guest
}

fn mask(ranges: impl IntoIterator<Item = Range<u32>>) -> u16 {
    ranges.into_iter().flatten().filter(|key| *key < KEYS as u32).fold(0, |mask, key| mask | 1 << key)
}

/// Whether a running node has any state of a group.
pub(super) fn is_held(world: &World, group: GroupId) -> bool {
    let mut replicas = (0..world.nodes()).filter_map(|node| world.replica(node, group));
    replicas.any(|(core, slot)| core.group_status(slot).raft.last > LogIndex(0))
}

/// The same without the replicas of which damage may have left nothing: one that has stopped, or cannot read its first entries.
fn has_usable_replica(world: &World, group: GroupId) -> bool {
    (0..world.nodes()).any(|node| is_usable(world, node, group))
}

fn is_usable(world: &World, node: usize, group: GroupId) -> bool {
    world.replica(node, group).is_some_and(|(core, slot)| {
        let status = core.group_status(slot);
        let is_unreadable = status.applied == LogIndex(0) && status.unreadable.is_some();
        status.raft.last > LogIndex(0)
            && !(world.disk_lied(node) && (is_unreadable || core.apply_failure(slot).is_some()))
    })
}

/// Starts the lost nodes whose disks are intact. They must stop serving, and neither side may take the other's data.
pub(super) fn return_lost_nodes(world: &mut World) -> CheckResult {
    let returning = Vec::from_iter(world.cluster.disaster.intact.clone());
    // The directory also follows the merges and removals that the lost nodes finish.
    let living = world.cluster.directory.live().to_vec();
    let before = survivors_states(world, &living);
    world.cluster.disaster.have_returned = true;
    for &node in &returning {
        world.cluster.nodes[node].stays_down = false;
        start_node(world, node)?;
    }
    let is_unaware =
        |world: &World, node: usize| world.is_up(node) && !world.cluster.disaster.standing(node).is_left_out;
    for _ in 0..2 * RETURN_SECONDS_MAX {
        run_for(world, SECOND / 2)?;
        if !returning.iter().any(|node| is_unaware(world, *node)) {
            break;
        }
    }
    for node in returning.into_iter().filter(|node| world.is_up(*node)).collect::<Vec<_>>() {
        let id = world.cluster.nodes[node].id;
        ensure(!is_unaware(world, node), "a lost node learns of the recovery", String::new)
            .map_err(|broken| broken.on_node(id))?;
        world.mark("lost nodes that learn of the recovery", true);
        check_refusals(world, node).map_err(|broken| broken.on_node(id))?;
        for (&group, refounding) in &world.cluster.disaster.refoundings {
            let last = world.replica(node, group).map(|(core, slot)| core.group_status(slot).raft.last);
            ensure(last < Some(refounding.restart), "no node takes data from another history", || {
                format!("{last:?}")
            })
            .map_err(|broken| broken.in_group(group).on_node(id))?;
        }
    }
    let after = survivors_states(world, &living);
    before.iter().try_for_each(|(copy @ &(group, node), state)| {
        ensure(after.get(copy) == Some(state), "lost nodes change nothing on a survivor", || {
            format!("{state:x?}, and now {:x?}", after.get(copy))
        })
        .map_err(|broken| broken.in_group(group).on_node(world.cluster.nodes[node].id))
    })
}

/// The number and the digest of the commands in each member of these groups.
fn survivors_states(world: &World, groups: &[GroupId]) -> BTreeMap<(GroupId, usize), (u64, u64)> {
    let survivors = || (0..world.nodes()).filter(|node| !world.has_lost_data(*node));
    let state = |(group, node)| {
        let (core, slot) = world.replica(node, group)?;
        let members = core.membership(slot).0;
        let stays = members.contains(world.cluster.nodes[node].id) && members.intent().is_none();
        let counter = replica_counter(&world.cluster, world.home(node, group).0, slot);
        stays.then_some(((group, node), (counter.count, counter.digest)))
    };
    let copies = groups.iter().flat_map(|group| survivors().map(|node| (*group, node)));
    copies.filter_map(state).collect()
}

/// A node that was left out takes no write, even where it leads. It serves current reads only of a system group.
fn check_refusals(world: &mut World, node: usize) -> CheckResult {
    let groups = world.cluster.directory.ids().filter(|group| world.replica(node, *group).is_some());
    for group in groups.take(ASKED_GROUPS_MAX).collect::<Vec<_>>() {
        let read = (group != CATALOG).then_some(Kind::Read(ReadPolicy::Linearizable));
        for kind in [Kind::Propose].into_iter().chain(read) {
            let answer = ask(world, node, group, kind, &ANY_REQUEST)?;
            let is_refused =
                answer.as_ref().is_none_or(|it| it.as_ref().is_err_and(|it| *it != Error::Indeterminate));
            ensure(is_refused, "a node that was left out serves nothing", || format!("{answer:?}"))
                .map_err(|broken| broken.in_group(group))?;
        }
    }
    Ok(())
}

/// Clients leave a contested group alone, so nothing else has waited for its election. Without a leader, its keys count as lost.
fn await_contested_leaders(world: &mut World, survived: &Survived) -> CheckResult {
    let end = world.timeline.now() + ELECTION_SECONDS_MAX * SECOND;
    for &(group, _) in survived.keys.keys() {
        let is_electing = |world: &World| is_held(world, group) && world.leader_of(group).is_none();
        while world.cluster.directory[group].is_contested && is_electing(world) && world.timeline.now() < end
        {
            run_for(world, 10 * MILLISECOND)?;
        }
    }
    Ok(())
}

/// Checks that no key has two owners, and that each has one unless its group was lost or removed, or any was given up. Returns whether a key of
/// a configured group's family has none.
pub(super) fn check_owners(
    world: &mut World,
    has_losses: bool,
    survived: &Survived,
) -> Result<bool, Box<Violation>> {
    await_contested_leaders(world, survived)?;
    let held = &survived.groups;
    let mut owners = BTreeMap::<GroupId, u16>::new();
    let mut excused = BTreeMap::<GroupId, u16>::new();
    let ids = world.cluster.directory.ids().filter(|group| world.setup.shape.is_dynamic && *group != CATALOG);
    // Asking takes time, in which a leader may hand its group over. It can still name the keys.
    for (group, leader) in ids.map(|group| (group, world.leader_of(group))).collect::<Vec<_>>() {
        let record = &world.cluster.directory[group];
        let root = record.root;
        let has_merged = record.successor.is_some() && held.contains(&group);
        // A recovery cannot tell such a group from one that was removed, even if a child of it has survived.
        let is_unknown = record.cut.is_none() && world.cluster.is_dynamic(group) && !held.contains(&group);
        let has_survived = |cut: &Cut| is_held(world, cut.child);
        world.mark(
            "lost groups with a surviving child",
            is_unknown && !record.is_removal_requested && record.children.iter().any(has_survived),
        );
        if is_unknown || (record.cut.is_some() && !is_held(world, group) && !has_merged) {
            *excused.entry(root).or_default() |= mask(record.ever_owned());
        }
        let replicas = (0..world.nodes()).filter_map(|node| world.replica(node, group));
        let leaders = replicas.filter(|(core, slot)| core.is_leader(*slot)).count();
        ensure(leaders <= 1, "one group lives under an id", String::new)
            .map_err(|broken| broken.in_group(group))?;
        let Some(leader) = leader.or(world.leader_of(group)) else { continue };
        let Some(keys) = keys_of(world, leader, group)? else { continue };
        let mut first_keys = world.cluster.directory[group].keys.clone().filter(|key| *key < KEYS as u32);
        world.mark(
            "recovered groups without their first keys",
            keys != 0 && first_keys.all(|key| keys >> key & 1 == 0),
        );
        let taken = owners.entry(root).or_default();
        ensure(*taken & keys == 0, "no key has two owners", || format!("{keys:#018b} and {taken:#018b}"))
            .map_err(|broken| broken.in_group(group))?;
        *taken |= keys;
    }
    survived.check_kept(world, &owners)?;
    let has_gaps = owners.iter().any(|(root, keys)| *keys != u16::MAX && !world.cluster.is_dynamic(*root));
    owners.into_iter().filter(|_| !has_losses).try_for_each(|(root, keys)| {
        let excused = excused.get(&root).copied().unwrap_or(0) | survived.dropped_keys(world, root);
        ensure(keys | excused == u16::MAX, "every key has an owner", || format!("{keys:#018b}"))
            .map_err(|broken| broken.in_group(root))
    })?;
    Ok(has_gaps)
}

/// Asks a node's replica.
pub(super) fn keys_of(world: &mut World, node: usize, group: GroupId) -> Result<Option<u16>, Box<Violation>> {
    let has_slots = world.setup.shape.has_slots;
    // A query follows an attempt number, and its reply the counter.
    let mut read = |query: &[u8]| ask(world, node, group, LOCAL_READ, &[&[u8::MAX; 8], query].concat());
    if has_slots {
        let Some(Ok(reply)) = read(OWNERSHIP_QUERY)? else { return Ok(None) };
        // A group that was never split has all slots.
        let slots = Ownership::decode(&reply[8..]).map_or(0..SLOTS, Ownership::slots);
        return Ok(Some(
            (0..KEYS as u32).filter(|key| slots.contains(&first_slot(*key))).map(|key| 1 << key).sum(),
        ));
    }
    for first in 0..KEYS as u32 {
        match read(&scan_query(&ordered_name(first)))? {
            Some(Ok(reply)) => {
                return Ok(keys_below_end(&reply[8..]).ok().map(|keys| keys >> first << first));
            }
            Some(Err(Error::Moved { .. })) => {}
            _ => break,
        }
    }
    Ok(None)
}

/// `None` if the replica's core is down.
pub(super) fn ask(
    world: &mut World,
    node: usize,
    group: GroupId,
    kind: Kind,
    bytes: &[u8],
) -> Result<Option<Result<Vec<u8>, Error>>, Box<Violation>> {
    let ((at, slot), token) = (world.cluster.request_target(node, group), world.maintenance.next_token());
    let Some(port) = world.cluster.cores[at.0].live.as_ref().map(|live| live.port) else { return Ok(None) };
    world.cluster.input(world.timeline.now(), at, kind.event(port, token, slot, bytes));
    for _ in 0..SECOND / MILLISECOND {
        run_for(world, MILLISECOND)?;
        if let Some(reply) = world.maintenance.take(token) {
            return Ok(Some(reply));
        }
    }
    Err(Violation::new("a request that needs no peer is answered", String::new()).in_group(group))
}
