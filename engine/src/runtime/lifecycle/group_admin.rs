//! Creating, removing, moving, splitting and merging groups. The cores do the work; this only passes the requests on.

use logdrive_shard::{GroupId, NodeId};

use super::engine::Engine;
use crate::api::{Error, GroupOperation, StateRoom};
use crate::core::CoreMoveError;
use crate::ids::CoreId;
use crate::runtime::shared::events::GroupEvents;
use crate::runtime::shared::requests::{move_to_core, operate};

/// Operations on whole groups; see `docs/build/groups.md`. They need feature level 4.
///
/// Each future sends its request when first polled. After [`Error::Indeterminate`], or if the future is dropped, the operation may
/// still finish by itself. Repeating the call is safe, and waits for it again. Settle a split before you move its parent: other
/// nodes do not know the child.
impl Engine {
    /// Creates an empty group with these voters, and waits until it has had a leader. Call it on any node.
    ///
    /// The id must be above [`NodeSettings::groups`](crate::runtime::NodeSettings::groups), and no other group may ever have had it. Only this
    /// node and the reachable voters check that, so allocate ids in one place.
    ///
    /// # Errors
    ///
    /// - `GroupExists`, `GroupRemoved`, `BadGroupId`: the id cannot be used.
    /// - `NoSuchNode`, `NodeRefusesGroups`, `BadChange`: the voters cannot be used.
    /// - `GroupContested`: another caller used the id at the same time.
    /// - `Unsupported`: the state machine has no dynamic groups.
    /// - `Indeterminate`: a majority of the voters did not respond in time.
    pub fn create_group(
        &self,
        group: GroupId,
        voters: &[NodeId],
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        operate(self.node.clone(), group, GroupOperation::Create { voters: voters.to_vec() })
    }

    /// Removes a dynamic group and its data for good. Call it on the group's leader. Members that are down discard their data when
    /// they return. A replica whose other members have all been removed from the cluster needs no leader: call it on that node.
    ///
    /// # Errors
    ///
    /// - `NotLeader`, `NoSuchGroup`: ask another node.
    /// - `BadGroupId`, `Unsupported`: it is not a dynamic group.
    /// - `Busy`: the group is being split.
    pub fn remove_group(&self, group: GroupId) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        operate(self.node.clone(), group, GroupOperation::Remove)
    }

    /// Makes `voters` the voters of any group. Call it on the group's leader. The new nodes catch up as learners, one change
    /// replaces the voters, and the old ones discard their data. The group keeps serving throughout.
    ///
    /// A later move replaces one that is still catching up, so a move to the current voters cancels it.
    ///
    /// # Errors
    ///
    /// - `NotLeader`, `NoSuchGroup`: ask another node.
    /// - `NoSuchNode`, `NodeUnreachable`, `NodeRefusesGroups`, `BadChange`: the voters cannot be used.
    /// - `Busy`: the group is being split or removed.
    /// - `NoRoomForGroup`: a new voter has no [room](Engine::set_state_room) for the group, or ran out of it during the move.
    /// - `MoveSuperseded`: another request changed the members.
    pub fn move_group(
        &self,
        group: GroupId,
        voters: &[NodeId],
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        operate(self.node.clone(), group, GroupOperation::Move { voters: voters.to_vec() })
    }

    /// Moves this node's replica of a dynamic group to another of its cores, for good. It needs feature level 7.
    ///
    /// The replica hands off leadership and pauses while it is copied, so the group keeps serving unless this is its only voter.
    /// A node moves one replica at a time. After a crash, the replica is on one of the two cores.
    ///
    /// # Errors
    ///
    /// The replica then goes on where it was. [`CoreMoveError::Blocked`] names what it waited for in vain, such as a split, a
    /// backup, or another voter without which the group has no majority.
    pub fn move_to_core(
        &self,
        group: GroupId,
        core: CoreId,
    ) -> impl Future<Output = Result<(), CoreMoveError>> + Send + use<> {
        move_to_core(self.node.clone(), group, core)
    }

    /// The core that has this node's replica of a group.
    pub fn core_of(&self, group: GroupId) -> Option<CoreId> {
        self.node.location(group).map(|location| location.core)
    }

    /// Splits the new group `child` off any group, and waits until the child has had a leader. Call it on the group's leader. The
    /// child gets the same voters, a copy of the sessions, and what [`StateMachine::split`](crate::api::StateMachine::split) cuts
    /// off for `argument`. Its id follows the rules of [`Engine::create_group`].
    ///
    /// # Errors
    ///
    /// - `NotLeader`, `NoSuchGroup`: ask another node.
    /// - `GroupExists`, `GroupRemoved`, `BadGroupId`: the child's id cannot be used.
    /// - `Unsupported`, `BadSplit`, `PayloadTooLarge`: the state machine cannot split, or not with this argument.
    /// - `SplitCancelled`: the voters could not carry out the split.
    /// - `NoRoomForGroup`: a voter has no [room](Engine::set_state_room) for a second copy of the group.
    /// - `Busy`: the group is being moved or removed, or another split is in progress.
    pub fn split_group(
        &self,
        group: GroupId,
        child: GroupId,
        argument: &[u8],
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        operate(self.node.clone(), group, GroupOperation::Split { child, argument: argument.to_vec() })
    }

    /// Has `left` absorb the dynamic group `right`, with its sessions. Call it on the leader of `left`. It needs feature level 6.
    ///
    /// The groups must have the same voters, and `right` at most [`MERGE_BYTES_MAX`](crate::api::MERGE_BYTES_MAX) of state, unless
    /// it has ordered rows. `left` keeps serving. `right` answers `Busy` while its state is copied, and `Moved` from then on.
    ///
    /// # Errors
    ///
    /// - `NotLeader`, `NoSuchGroup`: ask another node.
    /// - `MergeRefused`: see its [reason](crate::api::MergeRefusal).
    /// - `BadGroupId`, `GroupRemoved`: `right` is configured, or was removed or merged into another group.
    /// - `Unsupported`: the state machine cannot merge.
    /// - `NoRoomForGroup`: a voter has no [room](Engine::set_state_room) for two more copies of `right`.
    /// - `Busy`: one of the groups takes part in another operation.
    pub fn merge_groups(
        &self,
        left: GroupId,
        right: GroupId,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        operate(self.node.clone(), left, GroupOperation::Merge { right })
    }

    /// The group that has absorbed this one, if this node had a replica, has learnt of the merge, and still keeps its tombstone.
    pub fn merged_into(&self, group: GroupId) -> Option<GroupId> {
        self.node.registry.merged_into(group)
    }

    /// Tells the engine how much more state this node can hold, in the units of
    /// [`StateMachine::state_bytes`](crate::api::StateMachine::state_bytes). Snapshots that do not fit are then refused. From cluster
    /// level 6 on, so are splits, moves, new members and the entries of a member that catches up. Groups that have shrunk take
    /// snapshots early enough for a restart to fit. By default there is no limit.
    ///
    /// The cores call `gauge` often, so it must be quick.
    pub fn set_state_room(&self, gauge: impl Fn() -> StateRoom + Send + 'static) {
        self.node.registry.set_state_room(gauge);
    }

    /// The created and split-off groups that have a replica on this node, ascending.
    pub fn dynamic_groups(&self) -> Vec<GroupId> {
        self.node.registry.hosted()
    }

    /// Subscribes to this node's events from now on. To miss nothing, subscribe first and then read the current state.
    pub fn events(&self) -> GroupEvents {
        self.node.subscribers.subscribe()
    }
}
