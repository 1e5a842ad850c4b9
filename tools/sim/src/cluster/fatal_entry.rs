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

use super::state::Cluster;
use crate::check::{Violation, ensure};
use crate::clock::{MILLISECOND, Nanos};
use crate::counts::{Counts, Tally};
use crate::machine::bug::{Bug, Fatality};

/// Three deaths find the entry. Finding it starts over if the node gets it anew: after damage, or as a new replica.
const DEATHS_IN_A_ROW_MAX: u32 = 6;

/// A node that has lived this long did not die in a loop.
const LOOP_GAP: u64 = 30_000 * MILLISECOND;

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
    pub(crate) fn marker(&self, node: usize) -> CrashMarker {
        self.markers.get(&node).map(|(_, marker)| marker.clone()).unwrap_or_default()
    }

    pub(crate) fn has_struck(&self) -> bool {
        !self.deaths.is_empty()
    }

    /// Whether the node that ran last has met the entry. Only the first call says so.
    pub(crate) fn take_death(&self) -> bool {
        self.is_dying.swap(false, Relaxed)
    }

    /// Gives all nodes a program that dies at a command from `first_attempt` on. `fault` numbers the fault.
    pub(crate) fn begin_fatal_entry(&self, cluster: &mut Cluster, fault: usize, first_attempt: u64) {
        if cluster.nodes.iter().any(|node| node.program.borrow().is_there()) {
            return;
        }

        let fatality = Fatality::new(fault as u64 + 1, first_attempt, Arc::clone(&self.is_dying));
        let bug = Rc::new(Bug::new(0, true).ending_in(fatality));
        cluster.nodes.iter().for_each(|node| _ = node.program.replace(Rc::clone(&bug)));
    }

    /// Opens the marker of a node that starts.
    pub(crate) fn open_marker(&mut self, cluster: &Cluster, node: usize) {
        let zeros = || (0..CrashMarker::WORDS).map(|_| AtomicU64::new(0)).collect();
        let is_dying = Arc::clone(&self.is_dying);
        let memory = match self.markers.remove(&node) {
            Some((memory, _)) => memory,
            None => Arc::new(MarkerMemory { words: zeros(), void: zeros(), is_dying }),
        };
        let program = cluster.nodes[node].program.borrow().fatality.as_ref().map_or(0, |it| it.program);
        let marker = CrashMarker::open(Arc::<MarkerMemory>::clone(&memory), program);
        self.markers.insert(node, (memory, marker));
    }

    /// Whether the node, which has just run, has died at the entry. The caller ends it then.
    pub(crate) fn has_died(
        &mut self,
        now: Nanos,
        cluster: &Cluster,
        reached: &mut Counts,
        node: usize,
    ) -> Result<bool, Box<Violation>> {
        if !self.take_death() {
            return Ok(false);
        }
        reached.tally("deaths at a fatal entry");
        let (id, boot) = (cluster.nodes[node].id, cluster.nodes[node].boot);
        let (earlier, at, count) = self.deaths.remove(&node).unwrap_or_default();
        let count = if boot == earlier + 1 && now < at + LOOP_GAP { count + 1 } else { 1 };
        self.deaths.insert(node, (boot, now, count));
        ensure(count <= DEATHS_IN_A_ROW_MAX, "a node outlives an entry that kills it", || {
            format!("it has died {count} times in a row")
        })
        .map_err(|broken| broken.on_node(id))?;
        Ok(true)
    }
}
