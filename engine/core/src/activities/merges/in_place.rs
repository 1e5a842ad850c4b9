//! Merging without the data: each member takes it over from its node's own replica of the right group.
//!
//! The parcel then only names the frozen state, so the log no longer suffices to apply the merge. Five rules make up for that.
//!
//! 1. **Every member confirms** that its store durably holds that state. Otherwise the leader sends the whole state instead.
//! 2. **The right replica stays** until the left one on its node is durable beyond `Absorb`. It neither retires, nor takes a snapshot
//!    of the merged group, which may have no data. So a member that has confirmed can apply the merge whenever it gets there.
//!    If a recovery has taken the left replica past that index instead, the right one stays until a recovery has decided about it.
//! 3. **No new member replays the merge.** A member confirms only once its log lacks the first entry, so a new one needs a snapshot.
//!    That is never older than the merge (`oldest_export`).
//! 4. **No backup replays it.** Its entries end before `Absorb`, and it goes on from a later snapshot (`backup/entries.rs`).
//! 5. **The right group ends without snapshots.** A replica that has handed its data over has none to send. So each keeps the
//!    entries from the freeze on until its end is durable (`snapshots/compaction.rs`), and one whose log begins later
//!    does not confirm.
//!
//! A member that loses the right replica's data even so counts as damaged, and gets its leader's snapshot.

use logdrive_shard::{Group, GroupId, Intent, LogIndex};

use super::handler::MergeHandler;
use super::watches::{OTHER_HISTORY_LEAD_MIN, watch};
use crate::activities::snapshots::queue::sync_store_by;
use crate::api::{MERGE_BYTES_MAX, MergeRefusal};
use crate::consensus::pulses::hears;
use crate::consensus::schedule::{after_elections, poll_again, poll_dynamic_soon};
use crate::owners::apply::Backend;
use crate::owners::dynamic::MergeStep;
use crate::owners::machine::merge::Parcel;
use crate::parts::Parts;
use crate::wire::groups::GroupMessage;

/// For how many election timeouts the leader waits for members that it hears. The right group is frozen meanwhile.
const CONFIRM_ELECTIONS: u32 = 2;

impl MergeHandler<'_> {
    /// Discards the first entry, which is a leader's no-op, unless a consumer holds it.
    pub(super) fn cut_first_entry(&mut self, slot: u32) {
        if self.needs_no_replay(slot) || self.parts.groups[slot].applied == LogIndex(0) {
            return;
        }
        if self.snapshots.groups[slot as usize].index == LogIndex(0) {
            return sync_store_by(self.snapshots, slot, self.parts.now);
        }
        self.snapshot_handler().cut_log(slot, LogIndex(1), 0);
    }

    /// Whether this replica would give a new member a snapshot, instead of its whole log.
    fn needs_no_replay(&self, slot: u32) -> bool {
        self.rafts[slot as usize].first_index() > LogIndex(1)
    }

    /// Tells the leader that this node has the state in `parcel`. Each poll repeats that, so the next leader hears it too.
    pub(super) fn confirm(&mut self, slot: u32, prepared_at: LogIndex, parcel: &[u8]) {
        let Some(checksum) = Parcel::checksum_in_place(parcel).filter(|_| self.needs_no_replay(slot)) else {
            return;
        };
        let (peers, leader) = (&mut self.parts.peers, self.rafts[slot as usize].leader());
        if let Some(at) = peers.link_to(slot, leader).filter(|at| peers[*at].has_room()) {
            peers[at].send_group_message(
                self.parts.groups.id(slot),
                &GroupMessage::Frozen { prepared_at, checksum },
            );
        }
    }

    /// Whether every member could apply `parcel`. If some may never confirm, the leader asks for the whole state, or calls the merge off.
    pub(super) fn suits_all_members(
        &mut self,
        slot: u32,
        step: &mut MergeStep,
        parcel: &[u8],
        state_bytes: u64,
    ) -> Result<bool, MergeRefusal> {
        let Some(checksum) = Parcel::checksum_in_place(parcel) else { return Ok(true) };
        let (me, now, known) = (self.parts.me, self.parts.now, &mut step.confirmations);
        known.checksums.extend(self.needs_no_replay(slot).then_some((me, checksum)));
        let members = self.rafts[slot as usize].membership().members();
        let missing = Vec::from_iter(members.filter(|node| known.checksums.get(node) != Some(&checksum)));
        if known.since.is_none() {
            step.since = now;
        }
        let due = after_elections(&self.parts.config, *known.since.get_or_insert(now), CONFIRM_ELECTIONS);
        let are_heard = missing.iter().all(|node| *node == me || hears(&self.parts.peers, now, *node));
        if missing.is_empty() || (are_heard && now < due) {
            return Ok(missing.is_empty());
        }
        let (group, nodes) = (self.parts.groups.id(slot), Vec::from_iter(missing.iter().map(|node| node.0)));
        if state_bytes > MERGE_BYTES_MAX {
            tracing::warn!(%group, ?nodes, "a merge of this size needs all members; repeat it once these nodes have caught up");
            return Err(MergeRefusal::Stalled);
        }
        tracing::info!(%group, ?nodes, "some nodes have not confirmed a merge, so its data goes through the log");
        (known.is_given_up, step.since) = (true, now);
        poll_again(&mut self.parts.dynamic, now);
        Ok(false)
    }
}

/// Takes the confirmation of the member on link `at`.
pub(crate) fn on_frozen(
    parts: &mut Parts,
    rafts: &[Group],
    (at, slot): (usize, u32),
    prepared_at: LogIndex,
    checksum: u32,
) {
    let node = parts.peers[at].node();
    let step = parts.dynamic.merges.steps.get_mut(&slot).filter(|step| step.declared_at == prepared_at);
    if let Some(step) = step.filter(|_| rafts[slot as usize].membership().contains(node))
        && step.confirmations.checksums.insert(node, checksum) != Some(checksum)
    {
        poll_dynamic_soon(&mut parts.dynamic, parts.now);
    }
}

/// The group to which this node may have confirmed that it has a replica's data.
fn heir(parts: &Parts, raft: &Group, backend: &Backend) -> Option<GroupId> {
    let (&Intent::Freeze { left, .. } | &Intent::Merged { left, .. }) = raft.membership().intent()? else {
        return None;
    };
    (backend.hands_data_over() && parts.dynamic.registry.may_host(left)).then_some(left)
}

/// Keeps up the watch that [`is_awaited`] needs. Call it with each poll.
pub(crate) fn watch_heir(parts: &mut Parts, raft: &Group, backend: &Backend, slot: u32) {
    heir(parts, raft, backend).and_then(|left| watch(parts, slot, left));
}

/// Whether a replica must keep its data, although a configuration with the intent `end` says that it was merged.
pub(crate) fn is_awaited(
    parts: &mut Parts,
    raft: &Group,
    backend: &Backend,
    slot: u32,
    end: Option<&Intent>,
) -> bool {
    let Some(&Intent::Merged { left, absorbed_at, .. }) = end else { return false };
    // A replica without a log begins with a snapshot.
    heir(parts, raft, backend) == Some(left)
        && watch(parts, slot, left).is_none_or(|seen| seen.last > LogIndex(0) && seen.saved < absorbed_at)
}

/// Whether the left replica is empty or leaps past the merge, and nothing shows that it has the data. Unlike what a recovery has
/// asked of this node, that is still known after a restart.
pub(crate) fn is_bypassed(
    parts: &mut Parts,
    raft: &Group,
    backend: &Backend,
    slot: u32,
    end: Option<&Intent>,
) -> bool {
    let Some(&Intent::Merged { left, absorbed_at, .. }) = end else { return false };
    let right = parts.groups.id(slot);
    heir(parts, raft, backend) == Some(left)
        && watch(parts, slot, left).is_some_and(|seen| {
            let is_refounding = matches!(seen.members.intent(), Some(Intent::Refound { .. }));
            let is_emptied = seen.is_replica && seen.last == LogIndex(0);
            (is_refounding || is_emptied || seen.last > absorbed_at.plus(OTHER_HISTORY_LEAD_MIN))
                && !seen.absorbed.contains(&right)
        })
}
