//! What the programs of a run with a catalog share with its services and checks.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use logdrive::api::CallOutcome;
use logdrive_catalog::{CatalogService, RangeClient};

use super::host::SimHost;
use crate::counts::Counts;
use crate::machine::rows::{Executed, Fence, Write};
use crate::workload::programs::client::SimClient;
use crate::workload::programs::state::Keyed;

/// The writes of other clients have the numbers of their operations, which are lower.
const FIRST_WRITE: u64 = 1 << 32;

/// What the programs of a node hold. They keep it when the node stops.
#[derive(Clone)]
pub(crate) struct Handles {
    pub(crate) host: Rc<SimHost>,
    pub(crate) service: CatalogService,
    /// `None` with hash slots.
    pub(crate) ranges: Option<RangeClient>,
}

/// What the programs share with the world.
#[derive(Default)]
pub(crate) struct Shared {
    /// By node, from 0, while its service runs.
    pub(crate) nodes: BTreeMap<usize, Handles>,
    /// What the clients were told of their writes.
    pub(crate) outcomes: BTreeMap<Keyed, CallOutcome>,
    pub(super) calls: u32,
    writes: u64,
    /// The commands with a request id that were acknowledged, each with its key.
    pub(crate) acknowledged: BTreeSet<(u32, Vec<u8>)>,
    /// Empty unless the machine is the one over rows.
    pub(crate) executed: Arc<Mutex<Executed>>,
    /// The paths that only programs see.
    pub(crate) reached: Counts,
}

impl Shared {
    pub(crate) fn new_write(&mut self, fence: Option<Fence>) -> Write {
        self.writes += 1;
        Write { number: FIRST_WRITE + self.writes, fence }
    }
}

pub(super) type SharedRef = Rc<RefCell<Shared>>;

pub(super) fn handles_of(shared: &SharedRef, client: &SimClient) -> Option<Handles> {
    shared.borrow().nodes.get(&client.node).cloned()
}
