//! Divides the limit on locked memory among a node's cores. Left to themselves, the first ones would take all of it for their buffers,
//! and the last ones could not even create their rings.

use logdrive_wal::RingOptions;
use rustix::process::{Resource, getrlimit};

use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::start_error::StartError;

/// Rings cannot be created below this limit.
const LIMIT_MIN: u64 = 512 << 10;
/// The queues of a core's two rings, which recent kernels count too.
const QUEUES_BYTES: u64 = 36 << 10;
/// glommio registers its memory with each of its rings.
const GLOMMIO_RINGS: u64 = 3;
const GLOMMIO_QUEUES_BYTES: u64 = 48 << 10;
/// glommio registers no less.
const GLOMMIO_BYTES_MIN: u64 = 64 << 10;
/// The user's other processes count against the same limit, so this part of it is left to them.
const SPARED_PART: u64 = 8;
const CAP_IPC_LOCK: u32 = 14;

/// What one core may register.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) log_bytes: u64,
    /// With each of glommio's rings.
    pub(super) glommio_bytes: u64,
}

impl Share {
    pub(super) fn of(settings: &NodeSettings, glommio: bool) -> Share {
        Share::within(limit().filter(|_| !is_exempt()).unwrap_or(u64::MAX), settings, glommio)
    }

    fn within(limit: u64, settings: &NodeSettings, glommio: bool) -> Share {
        let ring = RingOptions::default();
        let (rings, queues) = if glommio { (GLOMMIO_RINGS, GLOMMIO_QUEUES_BYTES) } else { (0, 0) };
        let room =
            ((limit - limit / SPARED_PART) / u64::from(settings.cores)).saturating_sub(QUEUES_BYTES + queues);
        let io_bytes = settings.runtime.io_memory_bytes as u64;
        let log_bytes = u64::from(ring.buffers) * u64::from(ring.buffer_bytes);
        // glommio gets half of the room, or what the log leaves.
        let offered = (room / 2).max(room.saturating_sub(log_bytes)) / GLOMMIO_RINGS;
        let glommio_bytes = io_bytes.min((offered / GLOMMIO_BYTES_MIN).max(1) * GLOMMIO_BYTES_MIN);
        Share { log_bytes: log_bytes.min(room.saturating_sub(rings * glommio_bytes)), glommio_bytes }
    }
}

/// Refuses a limit that allows no rings, and warns of one that leaves a log less than it can use.
pub(super) fn check(settings: &NodeSettings, glommio: bool) -> Result<(), StartError> {
    let Some(limit) = limit() else { return Ok(()) };
    let full = Share::within(u64::MAX, settings, glommio);
    let executor = if glommio { GLOMMIO_RINGS * full.glommio_bytes + GLOMMIO_QUEUES_BYTES } else { 0 };
    let used = u64::from(settings.cores) * (full.log_bytes + QUEUES_BYTES + executor);
    let needed = (used * SPARED_PART).div_ceil(SPARED_PART - 1).next_multiple_of(1 << 20);
    if limit < LIMIT_MIN {
        return Err(StartError::Memlock { limit, needed });
    }
    let share = Share::of(settings, glommio);
    if share != full {
        tracing::warn!(
            limit,
            needed,
            bytes_per_log = share.log_bytes,
            "the limit on locked memory is too low to register whole buffers, so large writes cost more CPU; raise it with `ulimit -l`"
        );
    }
    Ok(())
}

fn limit() -> Option<u64> {
    getrlimit(Resource::Memlock).current
}

fn is_exempt() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    effective
        .and_then(|set| u64::from_str_radix(set.trim(), 16).ok())
        .is_some_and(|set| set >> CAP_IPC_LOCK & 1 == 1)
}

#[cfg(test)]
mod tests {
    use logdrive_shard::NodeId;

    use super::*;

    #[test]
    fn usual_limit_gives_every_log_a_share() {
        let kib = |cores, glommio| {
            let settings = NodeSettings::new(1, NodeId(1), "", ([127, 0, 0, 1], 0).into(), Vec::new(), 1);
            let share = Share::within(8 << 20, &NodeSettings { cores, ..settings }, glommio);
            (share.log_bytes >> 10, share.glommio_bytes >> 10)
        };
        assert_eq!([1, 4, 8, 64, 256].map(|cores| kib(cores, false).0), [1_536, 1_536, 860, 76, 0]);
        assert_eq!([2, 3, 16].map(|cores| kib(cores, true)), [(1_536, 512), (1_153, 384), (172, 64)]);
    }
}
