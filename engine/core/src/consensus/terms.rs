//! New terms for splits and merges, so that a term fences keys and not only a group.
//!
//! **Wherever a key goes, its terms only rise.**
//!
//! - A leader that appends `Split` or `Absorb` takes no more writes that are bound to its term. It gives no leases during any intent of a
//!   split or merge, and ends the intent only in a later term, which it gets by a renewal. A successor has a later term anyway.
//! - A replica of a child durably enters the term of the `Split` before it gets its state. So it campaigns only for later ones.
//! - The left group of a merge reaches the term of the right one's `Freeze` before it takes the parcel. So every term after that of its
//!   `Absorb` is above all in which the right group has served, whoever leads then.
//!
//! No entry or message is new, so this needs no feature level.

use logdrive_shard::{LogIndex, Term};

use super::declare::admit_intent;
use super::schedule::poll_again;
use super::step::end_step;
use crate::base::slot::SlotFlags;
use crate::owners::machine::split::SEED_TERM;
use crate::parts::Parts;
use crate::rafts::Rafts;

/// Has a leader begin a later term, which is `at_least`, if it can now. Call it with each poll until it has.
pub(crate) fn maybe_renew_term(parts: &mut Parts, rafts: &mut Rafts, slot: u32, at_least: Term) {
    if admit_intent(&parts.groups, &parts.log, slot).is_ok() && !parts.eligibility.is_handing_over() {
        rafts.step(parts, slot, |group, env| group.renew_term(env, at_least));
        end_step(parts, rafts, slot);
    }
}

/// Raises an empty child to the term of its parent's entry at `cut`. Its slot is binding until that is durable.
pub(crate) fn inherit_term(
    parts: &mut Parts,
    rafts: &mut Rafts,
    child: u32,
    parent: Option<u32>,
    cut: LogIndex,
) {
    // A parent keeps that entry until the child has had a leader. A term that the child has from a peer is high enough, too.
    let Some(term) = parent.and_then(|parent| rafts[parent as usize].term_at(cut)) else { return };
    if term > SEED_TERM && rafts[child as usize].term() <= SEED_TERM {
        rafts.step(parts, child, |group, env| group.raise_term(env, term));
        end_step(parts, rafts, child);
        let is_written = !parts.groups[child].flags.has(SlotFlags::UNWRITTEN);
        parts.dynamic.binding.insert(child, is_written.then(|| parts.log.wal().last_ticket()));
        poll_again(&mut parts.dynamic, parts.now);
    }
}
