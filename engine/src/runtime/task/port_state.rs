//! The consumers of answers on one core.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use logdrive_shard::LogIndex;

use crate::api::{Completions, Error};
use crate::core::stages::Trace;
use crate::ids::PortId;
use crate::mesh::PortKey;
use crate::runtime::executor::notify::Notify;

/// A consumer that runs on this core's executor.
pub(crate) struct PortState {
    pub(crate) key: PortKey,
    /// The core holds answers.
    pub(crate) ready: Cell<bool>,
    /// Answers from other cores, and refusals of requests that never reached a core.
    pub(crate) elsewhere: RefCell<Completions>,
    /// The next look for answers should free the unused memory of all buffers, including the consumer's.
    pub(crate) frees_buffers: Cell<bool>,
    /// Those of the answers that wait.
    pub(crate) traces: RefCell<Vec<Trace>>,
    pub(crate) wake: Notify,
}

impl PortState {
    pub(crate) fn new(key: PortKey) -> Rc<PortState> {
        Rc::new(PortState {
            key,
            ready: Cell::new(false),
            elsewhere: RefCell::default(),
            frees_buffers: Cell::new(false),
            traces: RefCell::default(),
            wake: Notify::default(),
        })
    }

    pub(crate) fn id(&self) -> PortId {
        self.key.port()
    }

    /// Delivers an answer that does not come from this core.
    pub(crate) fn answer(&self, token: u64, result: Result<LogIndex, Error>, reply: &[u8]) {
        self.elsewhere.borrow_mut().push(token, result, reply);
        self.wake.notify();
    }
}
