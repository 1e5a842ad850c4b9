//! The leader's part: asking for digests, judging them, and recording the members that differ.

use std::time::Duration;

use logdrive_api::DigestHash;
use logdrive_shard::{Difference, LogIndex, MemberDigest, Moment, NodeId};

use super::handler::CompareHandler;
use crate::activities::proposals::append::{admit_for_reads, append_if};
use crate::api::{Busy, Error, StateMachine};
use crate::base::digest::{Comparison, version_with};
use crate::base::errors::busy;
use crate::consensus::hosting::resolve;
use crate::consensus::refusals::{check_leader, not_leader};
use crate::ids::Slot;
use crate::levels;
use crate::owners::comparisons::{ComparisonReply, Round};
use crate::parts::Parts;
use crate::wire::EntryKind;
use crate::wire::groups::CompareMessage;

/// How often a request is repeated.
pub(super) const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// Each side gives up after this long without a sign of progress from the other.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
/// The most rounds on a core, and the most requests that wait for one or for a refill.
const ROUNDS_MAX: usize = 16;
pub(super) const REPLIES_MAX: usize = 16;
/// On average, the automatic rounds of a core cover at most this much state.
const BYTES_PER_S: u64 = 4 << 20;
/// A core that has just started has other work. With a shorter interval, it waits only for that.
const FIRST_VISIT_AFTER: Duration = Duration::from_secs(60);
const VISIT_PAUSE_MIN: Duration = Duration::from_millis(10);

impl CompareHandler<'_> {
    /// Begins a round, or joins the one in progress.
    pub(crate) fn request_comparison(&mut self, slot: Slot, trusted: NodeId, reply: ComparisonReply) {
        let slot = match self.admit_comparison(slot, trusted) {
            Ok(slot) => slot,
            Err(error) => return reply(Err(error)),
        };
        if trusted == self.parts.me && self.parts.is_quarantined(slot) {
            self.parts.comparisons.self_trusted.insert(slot, self.rafts[slot as usize].term());
        }
        let mut replies = vec![reply];
        match self.parts.comparisons.rounds.get_mut(&slot) {
            Some(round) if !round.replies.is_empty() && round.trusted == trusted => {
                // A caller that has given up and asks again leaves its first request behind.
                if round.replies.len() >= REPLIES_MAX {
                    round.replies.remove(0)(Err(busy(Busy::GroupReads)));
                }
                round.replies.append(&mut replies);
            }
            Some(round) if !round.replies.is_empty() => replies.remove(0)(Err(busy(Busy::ChangePending))),
            // It replaces an automatic round, in which members may abstain.
            _ => self.begin_round(slot, trusted, replies),
        }
    }

    fn admit_comparison(&self, slot: Slot, trusted: NodeId) -> Result<u32, Error> {
        let slot = resolve(&self.parts.groups, slot).filter(|slot| (slot.0 as usize) < self.rafts.len());
        let slot = slot.ok_or(Error::NoSuchGroup)?;
        if self.parts.level < levels::COMPARISONS {
            return Err(Error::NeedsLevel { level: levels::COMPARISONS });
        }
        check_leader(self.parts, self.rafts, slot)?;
        if trusted.is_some() && !self.rafts[slot.0 as usize].membership().contains(trusted) {
            return Err(Error::NotMember { node: trusted });
        }
        let rounds = &self.parts.comparisons.rounds;
        match rounds.len() < ROUNDS_MAX || rounds.contains_key(&slot.0) {
            true => Ok(slot.0),
            false => Err(busy(Busy::CoreRequests)),
        }
    }

    /// Looks at the next slot, and compares its group if it is led here. One automatic round runs at a time.
    pub(super) fn visit_when_due(&mut self) {
        let (now, comparisons) = (self.parts.now, &mut self.parts.comparisons);
        if now < comparisons.next_visit {
            return;
        }
        let slots = self.rafts.len().max(1) as u32;
        comparisons.next_visit = now.after((comparisons.interval / slots).max(VISIT_PAUSE_MIN));
        if !comparisons.rounds.is_empty() || self.parts.level < levels::COMPARISONS {
            return;
        }
        let slot = comparisons.cursor % slots;
        comparisons.cursor = slot + 1;
        if self
            .rafts
            .get(slot as usize)
            .is_some_and(|raft| raft.serves() && raft.membership().members().count() > 1)
        {
            let pause = Duration::from_millis(self.machine.state_bytes(slot) / (BYTES_PER_S / 1_000));
            comparisons.next_visit = comparisons.next_visit.max(now.after(pause));
            self.begin_round(slot, NodeId::NONE, Vec::new());
        }
    }

    fn begin_round(&mut self, slot: u32, trusted: NodeId, replies: Vec<ComparisonReply>) {
        let (now, raft, comparisons) =
            (self.parts.now, &self.rafts[slot as usize], &mut self.parts.comparisons);
        comparisons.last_id = comparisons.last_id.wrapping_add(1);
        let round = Round {
            id: comparisons.last_id,
            group: self.parts.groups.id(slot),
            term: raft.term(),
            index: raft.last_index(),
            trusted,
            hash: DigestHash::at_level(self.parts.level),
            awaited: raft.membership().members().map(|node| (node, now)).collect(),
            next_ask: now,
            digests: Vec::new(),
            recorded: None,
            replies,
        };
        comparisons.rounds.insert(slot, round);
        comparisons.poll_by(now);
        self.ask_when_due(slot);
    }

    fn ask_when_due(&mut self, slot: u32) {
        let now = self.parts.now;
        let Some(round) = self.parts.comparisons.rounds.get_mut(&slot).filter(|round| round.next_ask <= now)
        else {
            return;
        };
        round.next_ask = now.after(ASK_INTERVAL);
        let (id, index, is_requested) = (round.id, round.index, !round.replies.is_empty());
        for (node, heard) in round.awaited.clone() {
            let ask = CompareMessage::Ask { round: id, index, is_requested };
            if now.since(heard) >= PATIENCE || (node != self.parts.me && !self.send(slot, node, ask)) {
                on_answer(self.parts, slot, node, CompareMessage::Abstain { round: id });
            } else if node == self.parts.me {
                self.on_ask(slot, node, (id, index), is_requested);
            }
        }
    }

    pub(super) fn poll_rounds(&mut self) {
        for slot in Vec::from_iter(self.parts.comparisons.rounds.keys().copied()) {
            self.ask_when_due(slot);
            let Some(mut round) = self.parts.comparisons.rounds.remove(&slot) else { continue };
            let Some(result) = self.poll_round(slot, &mut round).transpose() else {
                self.parts.comparisons.rounds.insert(slot, round);
                continue;
            };
            match result.as_ref().is_ok_and(|comparison| comparison.missing.is_empty()) {
                true => self.parts.comparisons.complete += 1,
                false => self.parts.comparisons.incomplete += 1,
            }
            round.replies.into_iter().for_each(|reply| reply(result.clone()));
        }
    }

    /// Returns the result once it is known, and applied if it had to be recorded.
    fn poll_round(&mut self, slot: u32, round: &mut Round) -> Result<Option<Comparison>, Error> {
        let (raft, applied) = (&self.rafts[slot as usize], self.parts.groups[slot].applied);
        if self.parts.groups.id(slot) != round.group {
            return Err(Error::NoSuchGroup);
        }
        let leads = raft.is_leader() && raft.term() == round.term;
        match round.recorded {
            // A leader that has quarantined itself may be gone by now.
            Some((index, _)) if applied >= index && (leads || raft.term_at(index) == Some(round.term)) => {
                return Ok(Some(self.result_of(slot, round)));
            }
            _ if !leads => return Err(not_leader(self.parts, self.rafts, slot)),
            Some((_, at)) if self.parts.now.since(at) >= PATIENCE => return Err(Error::Indeterminate),
            Some(_) => return Ok(None),
            None if !round.awaited.is_empty() => return Ok(None),
            // Entries up to the index may have recorded other members.
            None if applied < round.index => {
                return Err(Error::CommitLagging { have: applied, want: round.index });
            }
            None => {}
        }
        if round.trusted.is_some() && round.digests.iter().all(|digest| digest.node != round.trusted) {
            return Err(Error::NodeUnreachable { node: round.trusted });
        }
        let known = self.sessions.difference(slot).cloned().unwrap_or_default();
        round.digests.retain(|digest| raft.membership().contains(digest.node));
        let members = known.after(raft.membership(), &round.digests, round.trusted);
        if members == known.members {
            return Ok(Some(self.result_of(slot, round)));
        }
        let digests =
            Vec::from_iter(round.digests.iter().map(|of| format!("node {}: {:016x}", of.node, of.digest)));
        tracing::info!(group = %round.group, index = %round.index, digests = digests.join(", "), "recording the result of a comparison");
        let entry = Difference::new(round.index, members).encode_entry();
        round.recorded = Some((self.append(slot, (EntryKind::Session, &entry))?, self.parts.now));
        Ok(None)
    }

    /// Appends an entry that adds no data, also on a quarantined leader or to a log that is nearly full.
    pub(super) fn append(&mut self, slot: u32, entry: (EntryKind, &[u8])) -> Result<LogIndex, Error> {
        append_if(self.parts, self.rafts, self.machine, Slot(slot), entry, admit_for_reads)
            .map(|appended| appended.0)
    }

    fn result_of(&self, slot: u32, round: &Round) -> Comparison {
        let mut digests = Vec::from_iter(round.digests.iter().map(|of| (of.node, of.digest)));
        digests.sort_unstable();
        let members = self.rafts[slot as usize].membership().members();
        let known = self.sessions.difference(slot).map_or(&[][..], |difference| &difference.members);
        Comparison {
            index: round.index,
            missing: members.filter(|node| digests.iter().all(|of| of.0 != *node)).collect(),
            digests,
            differing: known.iter().map(|member| member.0).collect(),
            quarantined: known.iter().filter(|member| member.1).map(|member| member.0).collect(),
        }
    }
}

/// Has the core compare each group that it leads once in `interval`, or never if that is zero.
pub(crate) fn set_interval(parts: &mut Parts, interval: Duration) {
    parts.comparisons.interval = interval;
    parts.comparisons.next_visit =
        if interval.is_zero() { Moment::NEVER } else { parts.now.after(interval.min(FIRST_VISIT_AFTER)) };
}

/// Takes a member's answer, which may be this node's.
pub(super) fn on_answer(parts: &mut Parts, slot: u32, node: NodeId, answer: CompareMessage) {
    let Some(round) = parts.comparisons.rounds.get_mut(&slot) else { return };
    let Some(at) = round.awaited.iter().position(|awaited| awaited.0 == node) else { return };
    match answer {
        CompareMessage::Working { round: id } if id == round.id => return round.awaited[at].1 = parts.now,
        CompareMessage::Abstain { round: id } if id == round.id => {}
        CompareMessage::Digest { round: id, version, digest } if id == round.id => {
            // Members hear of a new feature level one by one. Until then they count as missing.
            let version = version_with(round.hash, version);
            round.digests.extend(version.map(|version| MemberDigest::new(node, version, digest)));
        }
        _ => return,
    }
    round.awaited.swap_remove(at);
    parts.comparisons.poll_by(parts.now);
}
