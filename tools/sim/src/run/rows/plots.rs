//! Disasters that chance rarely brings about. Each begins in the state that the faults have left, with random nodes and keys.

use std::rc::Rc;
use std::time::Duration;

use logdrive::api::{Caller, GroupOperation, Request};
use logdrive_catalog::{Change, Command};
use logdrive_shard::{GroupId, NodeId, Random};

use super::client::{Checked, Client, wait};
use crate::check::CheckResult;
use crate::clock::{MILLISECOND, SECOND};
use crate::cluster::directory::CATALOG;
use crate::machine::bug::Bug;
use crate::machine::journal::lock;
use crate::machine::keys::{KEYS, ordered_name};
use crate::plan::fault::Stop;
use crate::random::chance;
use crate::run::event_loop::run_for;
use crate::run::heal::heal;
use crate::world::requests::write_key;
use crate::world::services::start_service;
use crate::world::state::World;
use crate::world::stop::stop_node;

const PATIENCE: Duration = Duration::from_secs(3);

pub(super) struct Plot<'a> {
    world: &'a mut World,
    random: &'a mut Random,
    client: Client,
    /// At least three, in random order. The first three have the range.
    nodes: Vec<usize>,
    range: GroupId,
    /// A key with a row, at which the range can split.
    key: u32,
    /// No step has failed. Otherwise the disaster is another, which is checked all the same.
    is_on_course: bool,
}

impl<'a> Plot<'a> {
    /// Plays the plot of the seed, if it has one and the cluster allows. Returns the survivors.
    pub(super) fn play(world: &'a mut World, random: &'a mut Random) -> Checked<Option<Vec<usize>>> {
        let (steps, mark): (fn(&mut Self) -> CheckResult, _) = match world.plan().seed % 8 {
            1 => (Plot::miss_split_and_move, "plots: a missed split and move"),
            3 => (Plot::leave_merges_pending, "plots: pending merges"),
            5 => (Plot::stop_range, "plots: a stopped range"),
            7 => (Plot::take_store_back, "plots: a store that went back"),
            _ => return Ok(None),
        };
        let mut nodes = Vec::from_iter(0..world.nodes());
        if nodes.len() < 3 || nodes.iter().any(|node| world.has_lost_data(*node) || world.disk_lied(*node)) {
            return Ok(None);
        }
        nodes.sort_by_cached_key(|_| random.next_u64());
        heal(world)?;
        run_for(world, SECOND)?;
        let client = Client::new(world)?;
        let mut plot = Plot { world, random, client, nodes, range: GroupId(1), key: 1, is_on_course: true };
        plot.stop_services();
        plot.prepare_range()?;
        steps(&mut plot)?;
        plot.start_services();
        plot.world.mark(mark, plot.is_on_course);
        Ok(Some(plot.nodes))
    }

    fn prepare_range(&mut self) -> CheckResult {
        run_for(self.world, SECOND / 2)?;
        let ranges = self.client.walk(self.world)?;
        let owner = |key| ranges.iter().find(|it| it.1.contains(&ordered_name(key))).map(|it| it.0);
        let inner = (1..KEYS as u32).filter(|key| owner(key - 1) == owner(*key));
        self.key = inner.min_by_key(|_| self.random.next_u64()).unwrap_or(self.key);
        self.range = owner(self.key).unwrap_or(self.range);
        let (name, write) = (ordered_name(self.key), self.world.services.shared.borrow_mut().new_write(None));
        let (command, deadline) = (write.command(self.key, None), self.client.deadline(PATIENCE));
        _ = wait(self.world, self.client.ranges.for_key(&name).propose_by(command, deadline))?;
        self.move_to(self.range, &[0, 1, 2])?;
        run_for(self.world, SECOND / 4)
    }

    /// A node is down while its range splits and the lower half leaves it. Then all other copies of the upper half are lost.
    fn miss_split_and_move(&mut self) -> CheckResult {
        self.stop(0)?;
        let (child, last) = (self.split()?, self.nodes.len() - 1);
        if last == 2 {
            self.move_to(child, &[1])?;
        }
        let voters = if chance(self.random, 2) { vec![last] } else { vec![1, last] };
        self.move_to(self.range, &voters)?;
        run_for(self.world, SECOND / 4)?;
        self.nodes.drain(1..last.min(3));
        Ok(())
    }

    /// The catalog's only voter survives, with orders to merge ranges that have lost their majority.
    fn leave_merges_pending(&mut self) -> CheckResult {
        let mut child = self.range;
        for (range, keys) in self.client.walk(self.world)? {
            for key in [13, 10, 7, 4, 2] {
                if keys.contains(&ordered_name(key - 1)) && keys.contains(&ordered_name(key)) {
                    (self.range, self.key) = (range, key);
                    child = self.split()?;
                }
            }
        }
        self.start_services();
        let end = self.world.now() + 2 * SECOND;
        while self.world.now() < end && self.client.list(self.world)?.iter().all(|it| it.0 != child) {
            run_for(self.world, 5 * MILLISECOND)?;
        }
        self.client = Client::new(self.world)?;
        self.stop_services();
        self.move_to(CATALOG, &[0])?;
        (1..self.nodes.len()).try_for_each(|place| self.stop(place))?;
        self.nodes.truncate(1);
        let client = &self.client;
        for [lower, upper] in client.list(self.world)?.as_chunks().0 {
            let token = self.random.next_u64();
            // The catalog refuses those that its policy has ordered already.
            _ = wait(self.world, async {
                let mut request = client.ranges.catalog_by(client.deadline(PATIENCE)).await?.request(token);
                request.changes.push(Change::Merge { group: lower.0.0, upper: upper.0.0 });
                client.ranges.submit_by(&Command::Request(request), client.deadline(PATIENCE)).await
            })?;
        }
        Ok(())
    }

    /// A command stops a range on all its replicas, and the operator gives it up.
    fn stop_range(&mut self) -> CheckResult {
        let range = if chance(self.random, 2) { self.split()? } else { self.range };
        let world = &mut *self.world;
        let bug = Rc::new(Bug::at_attempt(world.client_history().attempts.len() as u64));
        world.cluster.nodes.iter().for_each(|node| _ = node.program.replace(Rc::clone(&bug)));
        let leader = world.leader_of(range).unwrap_or_default();
        write_key(world, self.key, range, world.cluster.nodes[leader].id)?;
        run_for(world, SECOND / 4)?;
        self.is_on_course &=
            world.replica(leader, range).is_some_and(|(core, slot)| core.apply_failure(slot).is_some());
        world.cluster.disaster.given_up.push(range);
        Ok(())
    }

    /// The repair of a journal takes the store of a range's only replica back before a split or merge that its log has finished.
    fn take_store_back(&mut self) -> CheckResult {
        self.move_to(self.range, &[0])?;
        let right = chance(self.random, 2).then(|| self.split()).transpose()?;
        run_for(self.world, SECOND)?;
        let kept = lock(&self.world.cluster.nodes[self.nodes[0]].journal).calls.len();
        match right {
            Some(right) => {
                self.operate(self.range, GroupOperation::Merge { right })?;
                // Feeds would keep it from retiring.
                self.operate(right, GroupOperation::Remove)?;
            }
            None => _ = self.split()?,
        }
        run_for(self.world, 3 * SECOND / 2)?;
        self.world.mark("plots: a store from before a split", self.is_on_course && right.is_none());
        self.world.mark("plots: a store from before a merge", self.is_on_course && right.is_some());
        self.stop(0)?;
        lock(&self.world.cluster.nodes[self.nodes[0]].journal).calls.truncate(kept);
        Ok(())
    }

    fn split(&mut self) -> Checked<GroupId> {
        // The catalog may have promised the next few ids.
        (0..KEYS / 2).for_each(|_| _ = self.world.cluster.directory.add(None));
        let child = self.world.cluster.directory.add(Some(self.range));
        self.operate(self.range, GroupOperation::Split { child, argument: ordered_name(self.key).into() })?;
        Ok(child)
    }

    fn move_to(&mut self, group: GroupId, places: &[usize]) -> CheckResult {
        let voters = places.iter().map(|place| NodeId(self.nodes[*place] as u32 + 1)).collect();
        self.operate(group, GroupOperation::Move { voters })
    }

    fn operate(&mut self, group: GroupId, operation: GroupOperation) -> CheckResult {
        let group = self.client.any.for_group(group);
        self.is_on_course &= wait(self.world, group.call(Request::operate(operation), PATIENCE))?.is_ok();
        Ok(())
    }

    fn stop(&mut self, place: usize) -> CheckResult {
        self.world.cluster.nodes[self.nodes[place]].stays_down = true;
        stop_node(self.world, self.nodes[place], Stop::Kill)
    }

    /// The planner would undo the steps.
    fn stop_services(&mut self) {
        self.nodes.iter().for_each(|node| self.world.services.stop(*node));
    }

    fn start_services(&mut self) {
        for &node in &self.nodes {
            if self.world.is_up(node) && self.world.services.host(node).is_none() {
                start_service(self.world, node);
            }
        }
    }
}
