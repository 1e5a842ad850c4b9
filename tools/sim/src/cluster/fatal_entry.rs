//! An entry that kills every process that applies it, again after each restart.
//!
//! A simulated process cannot vanish in the middle of a call. Its state machine fails instead, its crash marker takes no more
//! stores from that moment, and the node is killed before the turn sends anything.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use logdrive::core::CrashMarker;

use super::clock::MILLISECOND;
use super::faults::Stop;
use super::machine::Bug;
use super::observer::{CheckResult, Violation, ensure};
use super::world::World;

/// Three deaths find the entry. Finding it starts over if the node gets it anew: after damage, or as a new replica.
const DEATHS_IN_A_ROW_MAX: u32 = 6;
/// A node that has lived this long did not die in a loop.
const LOOP_GAP: u64 = 30_000 * MILLISECOND;

/// Makes a [`Bug`] end the process.
#[derive(Clone, Debug)]
pub(crate) struct Fatality {
    /// Tells the programs of a run apart. The one without a bug is 0.
    program: u64,
    /// Earlier commands are harmless. Some replica may have applied them already.
    first_attempt: u64,
    is_dying: Arc<AtomicBool>,
}

impl Fatality {
    pub(crate) fn spares(&self, attempt: Option<u64>) -> bool {
        attempt < Some(self.first_attempt)
    }

    pub(crate) fn strike(&self) {
        self.is_dying.store(true, Relaxed);
    }
}

/// The memory of a node's crash marker.
struct MarkerMemory {
    words: Vec<AtomicU64>,
    /// Takes the stores of a process that is already dead.
    void: Vec<AtomicU64>,
    is_dying: Arc<AtomicBool>,
}

impl AsRef<[AtomicU64]> for MarkerMemory {
    fn as_ref(&self) -> &[AtomicU64] {
        if self.is_dying.load(Relaxed) { &self.void } else { &self.words }
    }
}

#[derive(Default)]
pub(crate) struct FatalEntries {
    /// The node that is running has met the entry.
    is_dying: Arc<AtomicBool>,
    /// By node.
    markers: BTreeMap<usize, (Arc<MarkerMemory>, CrashMarker)>,
    /// By node: the boot that died last, when, and how many in a row have.
    deaths: BTreeMap<usize, (u64, u64, u32)>,
}

impl FatalEntries {
    /// The marker of a node that has started.
    pub(super) fn marker(&self, node: usize) -> CrashMarker {
        self.markers.get(&node).map(|(_, marker)| marker.clone()).unwrap_or_default()
    }

    pub(super) fn has_struck(&self) -> bool {
        !self.deaths.is_empty()
    }

    /// Whether the node that ran last has met the entry. Only the first call says so.
    pub(super) fn take_death(&self) -> bool {
        self.is_dying.swap(false, Relaxed)
    }
}

impl World {
    /// Gives all nodes a program that dies at a command. `fault` numbers the fault.
    pub(super) fn begin_fatal_entry(&mut self, fault: usize, after: u16) {
        if self.nodes.iter().any(|node| node.program.borrow().is_there()) {
            return;
        }
        let first_attempt = self.attempt_groups.len() as u64 + u64::from(after);
        let fatality =
            Fatality { program: fault as u64 + 1, first_attempt, is_dying: Arc::clone(&self.fatal.is_dying) };
        let bug = Rc::new(Bug::new(0, true).ending_in(fatality));
        self.nodes.iter().for_each(|node| _ = node.program.replace(Rc::clone(&bug)));
    }

    /// Makes the entry harmless, with a new program or behind the backs of the nodes.
    pub(super) fn end_fatal_entry(&mut self, restarts: bool) -> CheckResult {
        if restarts {
            return self.repair(0);
        }
        self.nodes.iter().for_each(|node| _ = node.program.take());
        Ok(())
    }

    /// Opens the marker of a node that starts.
    pub(super) fn open_marker(&mut self, node: usize) {
        let zeros = || (0..CrashMarker::WORDS).map(|_| AtomicU64::new(0)).collect();
        let is_dying = Arc::clone(&self.fatal.is_dying);
        let memory = match self.fatal.markers.remove(&node) {
            Some((memory, _)) => memory,
            None => Arc::new(MarkerMemory { words: zeros(), void: zeros(), is_dying }),
        };
        let program = self.nodes[node].program.borrow().fatality.as_ref().map_or(0, |it| it.program);
        let marker = CrashMarker::open(Arc::<MarkerMemory>::clone(&memory), program);
        self.fatal.markers.insert(node, (memory, marker));
    }

    /// Whether the node, which has just run, has died at the entry. The caller ends it then.
    pub(super) fn has_died(&mut self, node: usize) -> Result<bool, Box<Violation>> {
        if !self.fatal.take_death() {
            return Ok(false);
        }
        self.reach("deaths at a fatal entry");
        let (id, boot) = (self.nodes[node].id, self.nodes[node].boot);
        let (earlier, at, count) = self.fatal.deaths.remove(&node).unwrap_or_default();
        let count = if boot == earlier + 1 && self.now < at + LOOP_GAP { count + 1 } else { 1 };
        self.fatal.deaths.insert(node, (boot, self.now, count));
        ensure(count <= DEATHS_IN_A_ROW_MAX, "a node outlives an entry that kills it", || {
            format!("it has died {count} times in a row")
        })
        .map_err(|broken| broken.on_node(id))?;
        Ok(true)
    }

    /// Ends a running node if it has died in its turn, and returns whether it has. Its supervisor restarts it.
    pub(super) fn maybe_die(&mut self, node: usize) -> Result<bool, Box<Violation>> {
        if !self.has_died(node)? {
            return Ok(false);
        }
        self.stop_node(node, Stop::Kill)?;
        let pause = MILLISECOND + self.random.fault_effects.below(50 * MILLISECOND);
        self.start_later(node, pause);
        Ok(true)
    }
}
