//! What the machine over rows has executed for each key, in whichever ranges: each write once, and no fenced write after a newer one.

use std::collections::BTreeSet;

use crate::check::{CheckResult, ensure};
use crate::cluster::node::CoreAt;
use crate::machine::commands::Applied;
use crate::machine::journal::lock;
use crate::machine::keys::KEYS;
use crate::machine::rows::{Fence, Write};
use crate::world::state::{Observer, World};

#[derive(Default)]
pub(crate) struct ByKey([KeyState; KEYS]);

#[derive(Default)]
struct KeyState {
    /// The writes that were checked.
    numbers: BTreeSet<u64>,
    /// That of the last fenced one.
    fence: Option<Fence>,
}

impl KeyState {
    fn check(&mut self, key: usize, write: Write) -> CheckResult {
        ensure(self.numbers.insert(write.number), "a repeated write runs once", || {
            format!("key {key}: {write:?}")
        })?;
        let Some(fence) = write.fence else { return Ok(()) };
        let last = self.fence.replace(fence);
        let is_current = last.is_none_or(|last| last == fence || last.term < fence.term);
        ensure(is_current, "no fenced write follows a newer one", || {
            format!("key {key}: {write:?} after {last:?}")
        })
    }
}

impl Observer for ByKey {
    fn name(&self) -> &'static str {
        "by key"
    }

    fn applied(&mut self, world: &World, at: CoreAt, applied: &Applied) -> CheckResult {
        let shared = world.services.shared.borrow();
        let executed = lock(&shared.executed);
        let checked =
            self.0.iter_mut().zip(&executed.writes).enumerate().try_for_each(|(key, (state, writes))| {
                writes[executed.inherited[key] + state.numbers.len()..]
                    .iter()
                    .try_for_each(|write| state.check(key, *write))
            });
        let difference = &executed.difference;
        checked
            .and_then(|()| {
                ensure(difference.is_none(), "replicas run the same writes for a key", || {
                    difference.clone().unwrap_or_default()
                })
            })
            .map_err(|broken| broken.in_group(applied.group).on_node(world.node_id(at)))
    }
}
