//! Traps: scripted sequences of ordinary faults that rarely coincide by chance. Each starts from a group's leader, and exposes a
//! mutant that random faults miss. The scripts are in `faults/traps`.

use logdrive_shard::Random;
use serde::{Deserialize, Serialize};

use crate::clock::Nanos;
use crate::random::within;

/// The scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Trap {
    /// An isolated leader with a slow disk accepts writes. It rejoins while they are in flight, so their
    /// replacements arrive before they complete.
    OldWrites,
    /// One follower is cut off from the leader. The other, whose promise backs the lease, restarts unnoticed.
    /// Then the first campaigns.
    SupporterRestarts,
    /// Like `SupporterRestarts`, but the supporter loses its connection and the leader does not notice.
    SupporterLeaves,
    /// The leader's disk stalls and its followers abandon it, while the rest of its node keeps running.
    LeaderStalls,
    /// The leader is paused. Its successor acknowledges a write; then the old leader gets a lease read.
    Sleeper,
    /// The leader's disk is full, and it repeatedly loses power with writes in flight. Only a full disk makes
    /// recovery continue an old segment, which is where batch chaining matters.
    FullDisk,
    /// A follower is down until it needs a snapshot. A reset, a crash or a leader change then interrupts the
    /// transfer.
    Transfer,
    /// Only the leader has an entry. It restarts, and then its disk loses the entry.
    OnlyCopy,
    /// One group's messages from the leader to a follower are lost while the nodes stay in contact. The
    /// follower abandons the leader, which is cut off from the other members and does not notice.
    Unheard,
    /// A follower restarts with unapplied entries, which its disk loses. The repairs are dropped while writes
    /// continue.
    Wounds,
    /// A follower votes, then restarts without that vote. A node that it must query is unreachable: either
    /// the leader, while another node campaigns, or a voter unknown to it.
    Doubt,
    /// The leader dies with writes in flight, and its next processes die during or just after startup.
    LateWrites,
    /// A follower cannot read entries that it must apply, and its peers have compacted them.
    Unread,
    /// A follower is down while another is replaced and discards its log. On restart it can reach only that
    /// node.
    Slept,
}

impl Trap {
    /// All traps.
    pub const ALL: [Trap; 14] = [
        Trap::OldWrites,
        Trap::SupporterRestarts,
        Trap::SupporterLeaves,
        Trap::LeaderStalls,
        Trap::Sleeper,
        Trap::FullDisk,
        Trap::Transfer,
        Trap::OnlyCopy,
        Trap::Doubt,
        Trap::LateWrites,
        Trap::Unread,
        Trap::Unheard,
        Trap::Wounds,
        Trap::Slept,
    ];

    /// Its name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Trap::OldWrites => "trap: writes of the leader of before",
            Trap::SupporterRestarts => "trap: supporter restarts",
            Trap::SupporterLeaves => "trap: supporter hears nothing",
            Trap::LeaderStalls => "trap: leader stalls",
            Trap::Sleeper => "trap: reads of a sleeper",
            Trap::FullDisk => "trap: crashes on a full disk",
            Trap::Transfer => "trap: transfer broken",
            Trap::OnlyCopy => "trap: entries only the leader had",
            Trap::Doubt => "trap: vote in doubt",
            Trap::LateWrites => "trap: writes of a process that is gone",
            Trap::Unread => "trap: entries that cannot be read",
            Trap::Unheard => "trap: leader not heard in one group",
            Trap::Wounds => "trap: repairs held back",
            Trap::Slept => "trap: slept through a removal",
        }
    }

    /// Draws the trap's duration.
    pub(crate) fn span(self, election_base: Nanos, random: &mut Random) -> Nanos {
        let halves = match self {
            Trap::OldWrites => 9..14,
            Trap::SupporterRestarts | Trap::SupporterLeaves => 8..12,
            Trap::LeaderStalls => 12..18,
            Trap::Sleeper => 9..13,
            Trap::FullDisk => 4..10,
            Trap::Transfer => 6..16,
            Trap::OnlyCopy => 14..20,
            Trap::Doubt => 12..17,
            Trap::LateWrites => 6..12,
            Trap::Unread => 5..12,
            Trap::Unheard => 9..13,
            Trap::Wounds => 6..12,
            // Removed members keep their data for eight timeouts.
            Trap::Slept => 48..60,
        };
        within(random, halves) * election_base / 2
    }
}
