//! A leader's lease in the hands of a program.

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use logdrive_shard::{LogIndex, Term};

use crate::api::{Busy, Error};
use crate::core::PledgedLease;
use crate::ids::Slot;
use crate::runtime::executor::reply::ReplySender;
use crate::runtime::executor::{clock, sleep};
use crate::runtime::shared::node::Node;
use crate::runtime::task::core_task::CoreTask;

/// A promise that no other node leads a group for a while, and that the group is not split, merged or removed. See
/// [`Group::lease`](crate::runtime::Group::lease).
///
/// It assumes that clocks run at nearly the same rate (`clock_drift_permille`). Its clock runs on while the process is paused or the
/// machine suspended, which that of an `Instant` does not.
#[derive(Clone)]
pub struct Lease {
    pub(super) node: Arc<Node>,
    pub(super) pledged: PledgedLease,
}

impl Lease {
    /// The term in which this node leads. Leases with the same term cover the same keys of their group.
    pub fn term(&self) -> Term {
        self.pledged.term
    }

    /// What this node had applied when it gave the lease. That includes all entries of earlier terms.
    pub fn index(&self) -> LogIndex {
        self.pledged.index
    }

    /// The time that is left. It only reads the clock, and is zero once the engine has stopped.
    pub fn remaining(&self) -> Duration {
        if self.node.has_stopped() { Duration::ZERO } else { self.pledged.end.since(clock::now()) }
    }

    /// Whether time is left. Ask after the request that relies on it has arrived.
    pub fn is_valid(&self) -> bool {
        !self.remaining().is_zero()
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease").field("term", &self.term()).field("remaining", &self.remaining()).finish()
    }
}

/// Takes a lease on the group's core, and waits up to an election timeout for the leader to get one.
pub(crate) async fn take(task: Rc<CoreTask>, slot: Slot, reply: ReplySender<Result<PledgedLease, Error>>) {
    let give_up = clock::now().after(task.base.node.settings.core.shard.election_base);
    loop {
        let taken = task.with_group(slot, |core, slot| core.take_lease(clock::now(), slot)).flatten();
        task.base.turn.notify();
        match taken {
            Err(Error::Busy { why: Busy::Lease, retry_after }) if clock::now() < give_up => {
                sleep(retry_after).await
            }
            taken => return reply.send(taken),
        }
    }
}
