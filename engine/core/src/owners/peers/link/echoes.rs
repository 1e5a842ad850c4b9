//! The groups whose reads wait for the echo of a pulse.

use logdrive_shard::Moment;

use super::Link;
use crate::wire::VERSION_WITH_CREDIT;

/// The most echoes that groups await from one link. Further reads take a heartbeat round.
const AWAITED_MAX: usize = 1 << 16;

impl Link {
    /// The epoch of the peer's support, from its newest pulse on this connection. Each connection has other epochs, and none has 0.
    #[inline]
    pub(super) fn peer_support_epoch(&self) -> Option<u64> {
        let is_known = self.up && self.echoed_sent_at != Moment(0);
        is_known.then(|| u64::from(self.connection) << 32 | u64::from(self.peer_epoch))
    }

    /// The same, if the peer echoes on request and this link has room to wait for that.
    #[inline]
    pub(in crate::owners::peers) fn echo_epoch(&self) -> Option<u64> {
        let is_usable = self.version >= VERSION_WITH_CREDIT && self.awaited.len() < AWAITED_MAX;
        self.peer_support_epoch().filter(|_| is_usable)
    }

    #[inline]
    pub(in crate::owners::peers) fn has_echoed(&self, pulse: u64) -> bool {
        self.echoed >= pulse
    }

    /// Makes the next frame ask for an echo, on behalf of `slot`. Its pulse will have at least the number `pulse`.
    #[inline]
    pub(in crate::owners::peers) fn await_echo(&mut self, pulse: u64, slot: u32) {
        self.wants_echo = true;
        self.awaited.push_back((pulse, slot));
    }

    /// The next pulse and slot that need wait no longer: the echo has come, or contact is lost.
    #[inline]
    pub(crate) fn pop_awaited(&mut self) -> Option<(u64, u32)> {
        let &(pulse, _) = self.awaited.front()?;
        if self.has_echoed(pulse) || !self.contact { self.awaited.pop_front() } else { None }
    }
}
