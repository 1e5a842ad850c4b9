//! Run parameters drawn from the seed: timing, bounds, network and disk speed, and load.

use std::ops::Range;
use std::time::Duration;

use logdrive::api::{CoreSettings, SnapshotSettings, TimingPreset};
use logdrive::mesh::Limits;
use logdrive::snapshot::SnapshotFileSettings;
use logdrive_shard::Random;

use super::fault_classes;
use super::inputs::{Plan, Profile, RowsBug};
use super::snapshot_settings;
use crate::clock::{MICROSECOND, MILLISECOND, Nanos};
use crate::random::{RandomPurpose, chance, stream};

/// Size of the snapshot disk, which is below the default reserve.
const SNAPSHOT_DISK_BYTES: u64 = 48 << 20;

/// Size of a core's disk.
pub(crate) const DISK_BYTES: u64 = 4 << 30;

/// Mesh limits that are rarely reached.
const MESH: Limits = Limits { requests_max: 16_384, bytes_max: 16 << 20 };

/// The budget of a log that is hardly ever full.
const LOG_BYTES: u64 = 2 << 30;

/// About the size of a group of the key-value machine with hash slots.
const SLOTS_STATE_BYTES: u32 = 32 << 10;

/// A batch of the log grows long only if its segment holds many such batches, and hundreds of kilobytes are in flight.
const BURST_SEGMENT_BYTES: u64 = 1 << 20;
const BURST_BATCH_BYTES: u32 = 32 << 10;
const BURST_WRITES_IN_FLIGHT: u32 = 16;
/// Half of this may wait to be appended, which is less than a burst.
const BURST_REQUEST_BYTES: u64 = 2 << 20;

/// Per-group allowance in a small budget, on top of the segments that every log needs.
const LOG_BYTES_OF_GROUP: u64 = 8 << 10;

/// Half the runs get a small budget, down to the minimum, so compaction must keep up. Runs without automatic
/// snapshots are exempt, because nothing would compact their logs.
fn log_bytes(plan: &Plan, segment_bytes: u64, snapshots: &SnapshotSettings, random: &mut Random) -> u64 {
    let segments = [0, 0, 0, 0, 5, 6, 8, 30][random.below(8) as usize];
    let is_on_order = snapshots.every_entries == 0 && snapshots.every_bytes == 0;
    if segments == 0 || is_on_order {
        return LOG_BYTES;
    }
    segments * segment_bytes + u64::from(plan.groups_expected()) * LOG_BYTES_OF_GROUP
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Timing of elections and heartbeats.
    pub preset: TimingPreset,
    /// Usual frame latency.
    pub frame_takes: Range<Nanos>,
    /// One frame in this many takes up to `frame_rarely`.
    pub frame_rarely_one_in: u64,
    /// Maximum latency of those slow frames.
    pub frame_rarely: Nanos,
    /// Latency of a healthy disk.
    pub disk_takes: Range<Nanos>,
    /// Maximum client think time.
    pub think: Nanos,
    /// Client timeout.
    pub patience: Nanos,
    /// Maximum payload padding.
    pub padding: u64,
    /// Budget of a core's log.
    pub log_bytes: u64,
    /// Mean time between faults.
    pub calm: Nanos,
    /// Every node is a founder of every group.
    pub everybody_votes: bool,
    /// Clock error stays within what leases tolerate.
    pub leases_hold: bool,
    /// Which bounds are set low enough to be reached.
    tight: [bool; 12],
    /// Socket buffer size for each direction of a connection.
    pub socket_bytes: usize,
    /// Limits on unanswered requests between two cores.
    pub mesh: Limits,
    /// Whether sealed segments are scrubbed continuously.
    pub scrubs: bool,
    /// Size of a log segment.
    pub segment_bytes: u64,
    /// Whether the seed may enable buggify points.
    pub has_whims: bool,
    /// Padding in each snapshot, so that files have many chunks and transfers take time.
    pub filler_bytes: u32,
    /// Snapshot and transfer settings.
    pub snapshots: SnapshotSettings,
    /// See `make_heavy`.
    pub(crate) is_heavy: bool,
    /// Groups are created, moved, split and removed.
    pub(crate) is_dynamic: bool,
    /// The machine is the key-value one, and its groups are dynamic.
    pub(crate) has_slots: bool,
    /// The catalog places the groups.
    pub(crate) has_catalog: bool,
    /// The rows get the time, and programs check their guarantees by key.
    pub(crate) has_rows: bool,
    pub(crate) has_regions: bool,
    pub(crate) rows_bug: Option<RowsBug>,
    /// The plan names no fault at all.
    pub(crate) is_faultless: bool,
    /// Links open, go quiet and close as groups need them.
    pub(crate) has_links_on_demand: bool,
    /// The log is set up for long batches.
    has_bursts: bool,
    /// A core takes only part of a burst.
    sheds_bursts: bool,
    /// The built-in programs run.
    pub(crate) has_programs: bool,
    /// The built-in machine has its replies delivered by change feeds.
    pub(crate) feeds_replies: bool,
    /// Groups may have one or two voters, so no node may lose data or stay down.
    pub(crate) has_small_groups: bool,
    /// Streams with more bytes than this are moved in parts.
    pub(crate) rewrite_bytes: u64,
    /// Size of a core's snapshot disk.
    pub(crate) snapshot_disk_bytes: u64,
}

impl Shape {
    /// Draws the parameters for a plan.
    pub fn of(plan: &Plan) -> Shape {
        let mut random = stream(plan.seed, RandomPurpose::Shape, 1);
        let preset = match plan.profile {
            Profile::Default | Profile::Scale => TimingPreset::Default,
            _ if chance(&mut random, 2) || plan.is_heavy() => TimingPreset::Lan,
            _ => TimingPreset::Default,
        };
        let think = match plan.profile {
            Profile::Default | Profile::Scale => 2_000,
            _ => [60, 300, 1_500][random.below(3) as usize],
        } * MILLISECOND;
        let election_base = match preset {
            TimingPreset::Lan => 150 * MILLISECOND,
            _ => 1_000 * MILLISECOND,
        };
        let calm = match plan.profile {
            Profile::Scale => 4 * election_base,
            _ => [2 * election_base, election_base, election_base / 3][random.below(3) as usize],
        };
        let mut tight = [false; 12];
        tight.iter_mut().for_each(|tight| *tight = chance(&mut random, 4));
        let filler_bytes =
            snapshot_settings::filler_bytes(plan, &mut stream(plan.seed, RandomPurpose::Shape, 3));
        let mut snapshots = snapshot_settings::settings(&mut stream(plan.seed, RandomPurpose::Shape, 2));
        let state_bytes = if plan.has_slots() { SLOTS_STATE_BYTES } else { filler_bytes };
        snapshot_settings::ensure_minimum_rates(&mut snapshots, plan, state_bytes);
        if plan.has_rows() && plan.has_recovery() {
            // A check looks for rows in the states that are set aside.
            snapshots.files.compression = Default::default();
        }
        let mut more = stream(plan.seed, RandomPurpose::Shape, 4);
        let socket_bytes = [4 << 10, 64 << 10, 256 << 10, 256 << 10][more.below(4) as usize];
        let scrubs = chance(&mut more, 2);
        let segment_bytes = [32 << 10, 64 << 10, 128 << 10, 128 << 10][more.below(4) as usize];
        let has_bursts = plan.has_bursts() && !plan.is_heavy();
        let segment_bytes = if has_bursts { BURST_SEGMENT_BYTES } else { segment_bytes };
        let log_bytes =
            log_bytes(plan, segment_bytes, &snapshots, &mut stream(plan.seed, RandomPurpose::Shape, 6));
        let mut mesh = stream(plan.seed, RandomPurpose::Shape, 5);
        let mesh = Limits {
            requests_max: [2, 6, MESH.requests_max, MESH.requests_max][mesh.below(4) as usize],
            bytes_max: [128, 1 << 10, MESH.bytes_max, MESH.bytes_max][mesh.below(4) as usize],
        };
        let mut shape = Shape {
            preset,
            frame_takes: 30 * MICROSECOND..30 * MICROSECOND + MILLISECOND,
            frame_rarely_one_in: 200,
            frame_rarely: 30 * MILLISECOND,
            disk_takes: 50 * MICROSECOND..800 * MICROSECOND,
            think,
            patience: 10 * election_base,
            padding: 300,
            log_bytes,
            calm,
            everybody_votes: false,
            leases_hold: !fault_classes::clocks_jump(plan),
            tight,
            socket_bytes,
            mesh,
            scrubs,
            segment_bytes,
            has_whims: true,
            filler_bytes,
            snapshots,
            is_heavy: plan.is_heavy(),
            is_dynamic: plan.has_dynamic_groups(),
            has_slots: plan.has_slots(),
            has_catalog: plan.has_catalog(),
            has_rows: plan.has_rows(),
            has_regions: plan.has_regions(),
            rows_bug: plan.rows_bug(),
            is_faultless: plan.only.as_ref().is_some_and(|only| only.0.is_empty()),
            has_links_on_demand: plan.has_links_on_demand(),
            has_bursts,
            sheds_bursts: has_bursts && chance(&mut more, 2),
            has_programs: plan.has_programs(),
            feeds_replies: plan.has_programs() && chance(&mut stream(plan.seed, RandomPurpose::Shape, 20), 2),
            has_small_groups: false,
            rewrite_bytes: logdrive_wal::Options::default().rewrite_bytes_max,
            snapshot_disk_bytes: DISK_BYTES,
        };
        if shape.is_dynamic {
            make_dynamic(&mut shape, &mut stream(plan.seed, RandomPurpose::Shape, 9));
        }
        if shape.is_heavy {
            make_heavy(&mut shape, plan, &mut stream(plan.seed, RandomPurpose::Shape, 7));
        }
        shape
    }

    /// Short timeouts and think times, for scenario tests.
    pub fn brisk(mut self) -> Shape {
        self.preset = TimingPreset::Lan;
        self.think = 6 * MILLISECOND;
        self.patience = 1_500 * MILLISECOND;
        (self.socket_bytes, self.segment_bytes, self.scrubs) = (256 << 10, 128 << 10, false);
        (self.has_whims, self.mesh, self.log_bytes) = (false, MESH, LOG_BYTES);
        (self.is_heavy, self.snapshot_disk_bytes) = (false, DISK_BYTES);
        self
    }

    /// Core settings with small segments and, at random, very tight bounds.
    pub fn settings(&self) -> CoreSettings {
        let mut settings = CoreSettings::default();
        self.preset.apply_to(&mut settings.shard);
        let mut tight = self.tight.iter().copied();
        let mut rarely = |value: u64, tight_value: u64| match tight.next() {
            Some(true) => tight_value,
            _ => value,
        };
        settings.wal.segment_bytes = self.segment_bytes;
        settings.wal.scrub_interval_s = if self.scrubs { 1 } else { 3_600 };
        settings.wal.payload_bytes_max = 16 << 10;
        settings.wal.budget_bytes = self.log_bytes;
        settings.wal.rewrite_bytes_max = self.rewrite_bytes;
        settings.wal.batch_bytes_max = rarely(64 << 10, 4096) as u32;
        settings.wal.writes_in_flight = rarely(4, 1) as u32;
        if self.has_bursts {
            settings.wal.batch_bytes_max = BURST_BATCH_BYTES;
            settings.wal.writes_in_flight = BURST_WRITES_IN_FLIGHT;
        }
        if self.sheds_bursts {
            settings.request_bytes_max = BURST_REQUEST_BYTES;
        }
        settings.payload_bytes_max = 8 << 10;
        settings.cache_bytes_max = rarely(1 << 20, 4 << 10);
        settings.shard.append_bytes_max = rarely(64 << 10, 512) as u32;
        settings.shard.inflight_messages_max = rarely(256, 2) as u16;
        settings.shard.inflight_bytes_max = rarely(1 << 20, 1024) as u32;
        settings.shard.uncommitted_entries_max = rarely(10_000, 2) as u32;
        settings.peer_inflight_bytes_max = rarely(32 << 20, 16 << 10);
        settings.outbox_bytes_max = rarely(8 << 20, 4 << 10);
        settings.apply_bytes_per_turn = rarely(4 << 20, 256);
        settings.balance_leaders = rarely(1, 0) == 1;
        settings.log_backlog_bytes_max = rarely(8 << 20, 8 << 10);
        settings.snapshots = self.snapshots.clone();
        settings.disk_stall = match self.preset {
            TimingPreset::Lan => Duration::from_millis(200),
            _ => Duration::from_secs(1),
        };
        settings
    }

    pub(crate) fn frame_takes(&self, random: &mut Random) -> Nanos {
        if random.below(self.frame_rarely_one_in) == 0 {
            return random.below(self.frame_rarely);
        }
        self.frame_takes.start + random.below(self.frame_takes.end - self.frame_takes.start)
    }
}

impl Shape {
    /// Whether the groups hold key ranges of the machine over rows, unless the machine is a user's.
    pub(crate) fn has_ranges(&self) -> bool {
        self.is_dynamic && !self.has_slots
    }

    /// Whether the log is too large to limit what a feed holds.
    pub(crate) fn has_roomy_log(&self) -> bool {
        self.log_bytes == LOG_BYTES
    }

    /// The base election timeout, which is the unit for fault durations.
    pub(crate) fn election_base(&self) -> Nanos {
        match self.preset {
            TimingPreset::Lan => 150 * MILLISECOND,
            TimingPreset::CrossZone => 500 * MILLISECOND,
            TimingPreset::Wan => 2_000 * MILLISECOND,
            _ => 1_000 * MILLISECOND,
        }
    }
}

/// Adapts a run to groups that are created, moved, split and removed. Short timeouts fit their whole lives into a few seconds.
fn make_dynamic(shape: &mut Shape, random: &mut Random) {
    let mut pick = |choices: &[u64]| choices[random.below(choices.len() as u64) as usize];
    shape.preset = TimingPreset::Lan;
    shape.patience = 10 * shape.election_base();
    shape.calm = pick(&[60, 150, 150, 400]) * MILLISECOND;
    shape.think = pick(&[100, 300, 600]) * MILLISECOND;
    shape.filler_bytes = shape.filler_bytes.min(9_000);
    shape.has_small_groups = pick(&[0, 0, 0, 1]) == 1;
    if shape.has_slots {
        // Collections need more commands to grow, and make filler unnecessary.
        (shape.think, shape.filler_bytes) = (shape.think / 3, 0);
    }
}

/// Turns the shape of an ordinary run into that of a heavy one, in which clients overwrite small logs several times a second. So a
/// log that stops reclaiming space fills at once.
///
/// Budgets start at the minimum, and the snapshot disk is small. Most values are small; a few have the
/// maximum size. Some groups have two voters, so losing a node leaves them with entries they cannot commit.
/// The other groups must keep working, and the node must later catch up under load.
fn make_heavy(shape: &mut Shape, plan: &Plan, random: &mut Random) {
    let mut pick = |choices: &[u64]| choices[random.below(choices.len() as u64) as usize];
    shape.think = 40 * MILLISECOND;
    shape.padding = pick(&[300, 3_000]);
    shape.segment_bytes = pick(&[64 << 10, 128 << 10]);
    shape.log_bytes =
        pick(&[5, 5, 6, 8, 16]) * shape.segment_bytes + pick(&[0, 4 << 10]) * u64::from(plan.groups);
    shape.rewrite_bytes = pick(&[4 << 10, shape.rewrite_bytes]);
    shape.snapshot_disk_bytes = SNAPSHOT_DISK_BYTES;
    shape.filler_bytes = pick(&[0, 3_000, 20_000]) as u32;
    let snapshots = &mut shape.snapshots;
    (snapshots.every_entries, snapshots.every_bytes) = (10_000, pick(&[32 << 10, 64 << 20]));
    snapshots.group_log_bytes_max = 256 << 20;
    snapshots.slice_bytes = 64 << 10;
    snapshots.transfer_bytes_per_s = pick(&[32 << 10, 64 << 20]);
    snapshots.files.space_reserve_bytes = SnapshotFileSettings::default().space_reserve_bytes;
}
