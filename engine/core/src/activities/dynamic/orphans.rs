//! Children that are offered before their parents, as happens to a node that has missed several splits.
//!
//! A child gets its state from its parent only on the same core. Once replicas move, that core is unknown until the parent is bound.
//! So the offer waits, but not for ever: the parent may have left this node, or have been merged.

use std::collections::BTreeSet;

use logdrive_shard::GroupId;

use crate::consensus::quiet_links::wake_link;
use crate::consensus::schedule::{after_elections, poll_dynamic_soon};
use crate::owners::dynamic::Orphan;
use crate::parts::Parts;
use crate::wire::groups::{GroupMessage, Share};

/// How many election timeouts an offer waits for the parent. It then has as many to be repeated.
const PATIENCE_ELECTIONS: u32 = 2;

/// Puts off the answer to an offer of an orphan. Returns whether it was one.
///
/// A copy binds it at once, because an ancestor keeps its keys only for descendants that it can see.
pub(super) fn defer_orphan(parts: &mut Parts, at: usize, group: GroupId, share: &Share) -> bool {
    let registry = &parts.dynamic.registry;
    let is_unknown = |id| registry.is_dynamic(id) && registry.get(id).is_none() && !registry.has_ended(id);
    let is_founder = share.is_member && share.origin.founders().contains(&parts.me);
    let parent = share.origin.parent.filter(|_| is_founder && registry.has_moves()).map(|it| it.group);
    let Some(parent) = parent.filter(|parent| is_unknown(*parent) && is_unknown(group)) else { return false };
    let waits_until = after_elections(&parts.config, parts.now, PATIENCE_ELECTIONS);
    let orphan =
        parts.dynamic.orphans.entry(group).or_insert(Orphan { parent, waits_until, links: BTreeSet::new() });
    let waits = parts.now < orphan.waits_until;
    if waits {
        orphan.links.insert(at);
        wake_link(parts, at);
        poll_dynamic_soon(&mut parts.dynamic, parts.now);
    }
    waits
}

/// Has the peers repeat the offers that have waited long enough.
pub(super) fn poll_orphans(parts: &mut Parts) {
    parts.dynamic.orphans.retain(|group, orphan| {
        let place = parts.dynamic.registry.get(orphan.parent).map(|known| known.core);
        if place.is_some() || orphan.waits_until <= parts.now {
            let redirect = GroupMessage::Redirect { core: place.unwrap_or(parts.core_id), is_member: true };
            for at in std::mem::take(&mut orphan.links) {
                parts.peers[at].send_group_message(*group, &redirect);
            }
        }
        place.is_none() && parts.now < after_elections(&parts.config, orphan.waits_until, PATIENCE_ELECTIONS)
    });
}
