//! The parameters of a test cluster.

use std::time::Duration;

use logdrive::api::{CoreSettings, DigestScheme, DiskSettings, TimingPreset};
use logdrive::core::LEVEL_WITH_REPLICAS;
use logdrive::wire::VERSION_MAX;

/// The cluster's parameters.
#[derive(Clone)]
pub struct Setup {
    pub nodes: u32,
    /// How many nodes found the groups; 0 means all. The rest host the groups but are not members yet.
    pub founders: u32,
    pub groups: u64,
    pub seed: u64,
    pub settings: CoreSettings,
    pub disk_latency: std::ops::Range<u64>,
    pub disk_bytes: u64,
    /// Group `n` should be led by node `n % nodes + 1`.
    pub preferred: bool,
    /// Rotates the preferred leaders by this much on nodes started from now on.
    pub turn: u64,
    /// The feature level.
    pub level: u16,
    /// Nodes started from now on panic on this payload.
    pub panics_at: Option<&'static [u8]>,
    /// Nodes started from now on refuse this many snapshots.
    pub refuses: u32,
    /// How many recent entries the state machine keeps per group.
    pub keeps: usize,
    /// The state machines of nodes started from now on support dynamic groups and splits.
    pub is_dynamic: bool,
    /// The nodes run a machine on disk.
    pub on_disk: Option<DiskSettings>,
    /// Links that no group needs may go quiet, as they do in the runtime.
    pub has_quiet_links: bool,
    /// The frame version of new connections.
    pub frame_version: u16,
    /// The bandwidth of each direction of a link, if it is limited.
    pub link_bytes_per_s: Option<u64>,
    /// The delay of frames, unless [`Cluster::set_delay`](super::Cluster::set_delay) says otherwise.
    pub link_delay: Duration,
    /// Pulses carry echo delays, as between real nodes.
    pub measures_round_trips: bool,
    pub auto_timing: bool,
    /// If set, nodes keep the tombstones of only so many groups that have ended.
    pub tombstones_kept: Option<usize>,
    /// What the state machines of nodes started from now on report.
    pub digest_scheme: DigestScheme,
}

impl Setup {
    /// Leaders stay where they are elected: no node is preferred, and balancing is off.
    pub fn unbalanced(groups: u64) -> Setup {
        let mut setup = Setup { groups, preferred: false, ..Setup::default() };
        setup.settings.balance_leaders = false;
        setup
    }
}

impl Default for Setup {
    fn default() -> Setup {
        let mut settings = CoreSettings::default();
        TimingPreset::Lan.apply_to(&mut settings.shard);
        // Take snapshots only on request, unless a test enables the triggers.
        (settings.snapshots.every_entries, settings.snapshots.every_bytes) = (0, 0);
        settings.wal.segment_bytes = 1 << 20;
        settings.wal.budget_bytes = 64 << 20;
        settings.wal.payload_bytes_max = 128 << 10;
        settings.wal.batch_bytes_max = 64 << 10;
        Setup {
            nodes: 3,
            founders: 0,
            groups: 64,
            seed: 1,
            settings,
            disk_latency: 100_000..300_000,
            disk_bytes: 256 << 20,
            preferred: true,
            turn: 0,
            level: LEVEL_WITH_REPLICAS,
            panics_at: None,
            refuses: 0,
            keeps: usize::MAX,
            is_dynamic: false,
            on_disk: None,
            has_quiet_links: false,
            frame_version: VERSION_MAX,
            link_bytes_per_s: None,
            link_delay: Duration::from_micros(200),
            measures_round_trips: false,
            auto_timing: false,
            tombstones_kept: None,
            digest_scheme: DigestScheme::Unversioned,
        }
    }
}
