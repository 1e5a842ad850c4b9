//! Changing the settings of a running node.

use std::sync::{Arc, Weak};

use super::engine::Engine;
use crate::core::Tuning;
use crate::runtime::executor::clock;
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::Node;
use crate::runtime::task::core_task::CoreTask;

/// Changes a node's settings from any thread. It may outlive the engine.
#[derive(Clone, Debug)]
pub struct Tuner(Weak<Node>);

impl Engine {
    #[doc(hidden)]
    pub fn tuner(&self) -> Tuner {
        Tuner(Arc::downgrade(&self.node))
    }
}

impl Tuner {
    /// Each core takes the settings before its next turn. The caller has checked them.
    pub fn set(&self, tuning: Tuning) {
        let Some(node) = self.0.upgrade() else { return };
        *node.tuning() = tuning;
        for inbox in &node.inboxes {
            // This fails only if the core has stopped.
            let _ = inbox.put(InboxItem::Retune);
        }
    }
}

pub(super) fn retune(task: &CoreTask) {
    let tuning = task.base.node.tuning().clone();
    task.with_core(|core| core.retune(clock::now(), &tuning));
    task.base.turn.notify();
}
