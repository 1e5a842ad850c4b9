//! The checks: each is an [`Observer`] that says what must never be seen.
//!
//! | file | what it asserts |
//! |---|---|
//! | `commands` | every node applies the same commands in the same order, once; answers tell what happened; reads see what was acknowledged |
//! | `raft` | one leader per term; votes and acknowledgements are kept over restarts; what is committed is durable on a quorum |
//! | `bounds` | queues and budgets are within their bounds |
//! | `linear` | histories are linearizable, key by key |
//! | `terms` | terms and commit indexes never go back; nobody campaigns without a rehearsal |
//! | `ledger` | what is durable: reads every log from its medium, and hands it to the checks below |
//! | `member` | the durable part of a member: term and vote never go back, what is committed is never replaced |
//! | `agreed` | logs match; what is committed is the same everywhere |
//! | `own_bytes` | no group reads another group's bytes |
//! | `promises` | no vote, acknowledgement or answer leaves before it is durable; leaders are elected by durable votes |
//! | `changes` | configurations are those of their entries; one change at a time |
//! | `rehearsals` | whoever is refused for its term asks again at once |
//! | `doubts` | who is in doubt about its vote vouches for nothing, and asks everybody who is named |
//! | `replicas` | a replica lives once, and ends by a removal that is committed |
//! | `hand_overs` | leaders go to nodes that are level |
//! | `service` | a quorum in contact that can write has a leader that works |
//! | `snapshot_answers` | what is said late of a snapshot changes nothing |
//! | `unreadable` | no commit rests on who cannot read its log; whoever leads and cannot send what others wait for makes way |
//! | `crash` | what a loss of power leaves at the end is what was durable |

mod availability;
mod bounds;
mod commands;
mod config_changes;
mod crash;
mod durability;
mod durable_member;
mod group_isolation;
mod leader_transfers;
mod linearizability;
mod log_agreement;
mod lost_votes;
mod pre_votes;
mod promises;
mod raft;
mod replicas;
mod snapshot_answers;
mod space_refusals;
mod terms;
mod unreadable;

pub use availability::Availability;
pub use bounds::Bounds;
pub use commands::Commands;
pub use durability::Durability;
pub use group_isolation::GroupIsolation;
pub use leader_transfers::LeaderTransfers;
pub use linearizability::Linearizability;
pub use lost_votes::LostVotes;
pub use pre_votes::PreVotes;
pub use raft::Raft;
pub use replicas::ReplicaLifecycle;
pub use snapshot_answers::SnapshotAnswers;
pub use space_refusals::SpaceRefusals;
pub use terms::Terms;
pub use unreadable::Unreadable;

use logdrive::core::Slot;
use logdrive::wire::FrameView;
use logdrive_shard::{AppendOutcome, GroupId, LogIndex, Term};

use super::node::CoreAt;
use super::observer::Observer;
use super::plan::Plan;
use super::world::World;

/// All checks that fit a plan.
pub fn all(_plan: &Plan) -> Vec<Box<dyn Observer>> {
    vec![
        Box::<Linearizability>::default(),
        Box::<Commands>::default(),
        Box::<Terms>::default(),
        Box::<Durability>::default(),
        Box::<Raft>::default(),
        Box::<GroupIsolation>::default(),
        Box::<PreVotes>::default(),
        Box::<LostVotes>::default(),
        Box::<ReplicaLifecycle>::default(),
        Box::<SnapshotAnswers>::default(),
        Box::<Unreadable>::default(),
        Box::<Bounds>::default(),
        Box::<Availability>::default(),
        Box::<LeaderTransfers>::default(),
        Box::<SpaceRefusals>::default(),
    ]
}

/// What a frame acknowledges: the group and its slot on the node that sends the frame, the term in which, and the index up to which.
fn acknowledged(
    world: &World,
    (from, to): (CoreAt, CoreAt),
    frame: &FrameView<'_>,
) -> impl Iterator<Item = (GroupId, Slot, Term, LogIndex)> {
    frame.append_replies().filter_map(move |(address, reply)| {
        let AppendOutcome::Matched(index) = reply.outcome else { return None };
        let group = world.group_at(to, address.slot)?;
        let (_, slot) = world.home(world.node_of(from), group);
        Some((group, slot, reply.term, index))
    })
}

#[doc(hidden)]
#[deprecated(note = "renamed to `PreVotes`")]
pub type Rehearsals = PreVotes;

#[doc(hidden)]
#[deprecated(note = "renamed to `LostVotes`")]
pub type Doubts = LostVotes;

#[doc(hidden)]
#[deprecated(note = "renamed to `Durability`")]
pub type Ledger = Durability;

#[doc(hidden)]
#[deprecated(note = "renamed to `Linearizability`")]
pub use Linearizability as Linear;

#[doc(hidden)]
#[deprecated(note = "renamed to `GroupIsolation`")]
pub use GroupIsolation as OwnBytes;
