//! How bulletins travel from feature level 6 on: in messages whose size does not depend on the number of groups.
//!
//! A node has one message, and its peers see only the latest. That has the bulletin without its lists of groups, and the groups that
//! have changed last. A peer that lacks earlier changes says so in its own message, and gets them piece by piece. An agent is given only
//! whole bulletins, so this looks to it like a slower network.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::bulletin::{Bulletin, GroupReport};
use crate::journal::{Journal, PIECE_GROUPS_MAX, Piece, Position};

const PREFIX: &[u8] = b"LDCATBU2";
/// The fewest changed groups that are repeated, so that a peer can miss messages without having to ask.
const REPEATED_MIN: usize = 32;

/// What a bulletin says about one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
struct Line {
    #[serde(skip_serializing_if = "Option::is_none")]
    report: Option<GroupReport>,
    /// Its entry in the overview's `dynamic_groups`.
    #[serde(skip_serializing_if = "Option::is_none")]
    slots: Option<Range<u16>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_under_replicated: bool,
}

type Lines = BTreeMap<u64, Line>;

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Message {
    /// The bulletin without its lines.
    pub(crate) head: Bulletin,
    end: Position,
    /// At most three, in ascending order.
    pieces: Vec<Piece<Line>>,
    /// By node whose bulletin the sender has only in part: how far it has come.
    wants: BTreeMap<u32, Position>,
}

impl Message {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Message> {
        serde_json::from_slice(bytes.strip_prefix(PREFIX)?).ok()
    }
}

/// What has come from one peer.
#[derive(Debug, Default)]
struct Received {
    lines: Lines,
    position: Position,
    /// The head that belongs to `lines`; `None` while pieces are missing.
    head: Option<Bulletin>,
    /// How far the peer has come with this node's bulletin, if it lacks pieces.
    wanted: Option<Position>,
}

#[derive(Debug)]
pub(crate) struct Exchange {
    node: u32,
    /// `None` until this node has a bulletin.
    head: Option<Bulletin>,
    lines: Lines,
    journal: Journal,
    /// The changes after this number are sent unasked.
    offered: u64,
    peers: BTreeMap<u32, Received>,
    is_due: bool,
}

impl Exchange {
    pub(crate) fn new(node: u32) -> Exchange {
        let (lines, journal, peers) = Default::default();
        Exchange { node, head: None, lines, journal, offered: 0, peers, is_due: false }
    }

    /// Replaces this node's bulletin. `epoch` must differ from that of any earlier call, also before a restart.
    pub(crate) fn set(&mut self, epoch: u64, bulletin: Bulletin) {
        let (head, lines) = take_apart(bulletin);
        let mut sent = self.journal.end().number;
        if self.head.is_none() || self.journal.is_bloated(lines.len()) {
            (self.journal, sent) = (Journal::new(epoch, lines.keys().copied()), 0);
        } else {
            let changed = lines.iter().filter(|(group, line)| self.lines.get(group) != Some(line));
            let removed = self.lines.iter().filter(|(group, _)| !lines.contains_key(group));
            changed.chain(removed).for_each(|(group, _)| self.journal.note(*group));
        }
        // At the present rate of changes, this covers the two messages before.
        let count = (3 * (self.journal.end().number - sent) as usize).clamp(REPEATED_MIN, PIECE_GROUPS_MAX);
        self.offered = sent.min(self.journal.before_latest(count));
        (self.head, self.lines, self.is_due) = (Some(head), lines, true);
    }

    /// Forgets the nodes that have left the cluster. Call it also when a node goes down or comes up.
    pub(crate) fn retain(&mut self, is_known: impl Fn(u32) -> bool) {
        self.is_due |= self.peers.values().any(|peer| peer.wanted.is_some() || peer.head.is_none());
        self.peers.retain(|node, _| is_known(*node));
    }

    /// Takes a peer's message. Returns its bulletin, if that is whole and new.
    pub(crate) fn receive(&mut self, node: u32, message: Message) -> Option<Bulletin> {
        let Message { head, end, pieces, wants } = message;
        let is_new = !self.peers.contains_key(&node);
        let others_wait = self.peers.iter().any(|(other, peer)| *other != node && peer.wanted.is_some());
        let peer = self.peers.entry(node).or_default();
        let wanted = wants.get(&self.node).copied();
        self.is_due |=
            std::mem::replace(&mut peer.wanted, wanted) != wanted && (wanted.is_some() || others_wait);

        let (before, was_whole) = (peer.position, is_new || peer.head.is_some());
        if before.epoch != end.epoch {
            (peer.position, peer.lines) = (before.within(end.epoch), Lines::new());
        }
        for Piece { after, last, groups } in pieces {
            if (after..last).contains(&peer.position.number) {
                peer.position.number = last;
                for (group, line) in groups {
                    match line {
                        Some(line) => peer.lines.insert(group, line),
                        None => peer.lines.remove(&group),
                    };
                }
            }
        }
        if peer.position != end {
            self.is_due |= was_whole || peer.position != before;
            peer.head = None;
            return None;
        }
        self.is_due |= !was_whole;
        let is_known = before == end && peer.head.as_ref() == Some(&head);
        peer.head = Some(head.clone());
        (!is_known).then(|| put_together(head, &peer.lines))
    }

    pub(crate) fn is_due(&self) -> bool {
        self.is_due && self.head.is_some()
    }

    /// The message to publish, if there is a new one.
    pub(crate) fn poll(&mut self, is_up: impl Fn(u32) -> bool) -> Option<Vec<u8>> {
        let head = self.head.as_ref().filter(|_| self.is_due)?.clone();
        self.is_due = false;
        let end = self.journal.end();
        let wanted = self.peers.iter().filter(|(node, _)| is_up(**node));
        let wanted = wanted.filter_map(|(_, peer)| Some(peer.wanted?.within(end.epoch).number));
        // Those in between get their turn even if the hindmost peer is stuck.
        let mut starts =
            Vec::from_iter([wanted.clone().min(), wanted.max(), Some(self.offered)].into_iter().flatten());
        starts.sort_unstable();
        starts.dedup();
        let long_bytes = |line: &Line| line.report.as_ref().map_or(0, |it| it.record.long_bytes());
        let pieces =
            starts.into_iter().map(|after| self.journal.piece(after, &self.lines, long_bytes)).collect();
        let partial = self.peers.iter().filter(|(_, peer)| peer.head.is_none());
        let wants = partial.map(|(node, peer)| (*node, peer.position)).collect();
        Some([PREFIX, &crate::to_json(&Message { head, end, pieces, wants })].concat())
    }
}

fn take_apart(mut bulletin: Bulletin) -> (Bulletin, Lines) {
    let reports = std::mem::take(&mut bulletin.leads).into_iter();
    let mut lines: Lines =
        reports.map(|(group, report)| (group, Line { report: Some(report), ..Line::default() })).collect();
    if let Some(overview) = &mut bulletin.overview {
        for (group, slots) in std::mem::take(&mut overview.dynamic_groups) {
            lines.entry(group).or_default().slots = Some(slots);
        }
        for group in std::mem::take(&mut overview.under_replicated) {
            lines.entry(group).or_default().is_under_replicated = true;
        }
    }
    (bulletin, lines)
}

fn put_together(mut head: Bulletin, lines: &Lines) -> Bulletin {
    head.leads = lines.iter().filter_map(|(group, line)| Some((*group, line.report.clone()?))).collect();
    if let Some(overview) = &mut head.overview {
        overview.dynamic_groups =
            lines.iter().filter_map(|(group, line)| Some((*group, line.slots.clone()?))).collect();
        overview.under_replicated =
            lines.iter().filter(|(_, line)| line.is_under_replicated).map(|(group, _)| *group).collect();
    }
    head
}

#[cfg(test)]
#[path = "exchange_tests.rs"]
mod tests;
