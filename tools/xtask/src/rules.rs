//! The rules that `cargo xtask tidy` and its test enforce.
//!
//! Layers are written from the bottom up: `a < b c < d` has `b` and `c` in the middle, and `*` stands for every
//! name that is not listed. `cargo xtask tidy DIR` shows what holds in a folder today.

/// This file, for messages.
pub(crate) const RULES_FILE: &str = "tools/xtask/src/rules.rs";

/// What a workspace must look like. Paths are relative to its root.
pub struct Rules<'a> {
    /// The layers of the crates. A crate depends only on lower layers, except in its tests.
    pub crates: &'a str,
    /// Folders, each with the layers of its sub-folders and files (without `.rs`). A file imports only from its
    /// own layer and from lower ones.
    pub layers: &'a [(&'a str, &'a str)],
    /// The import cycles that are left: a folder, and files in it (without `.rs`). This list may only shrink.
    pub cycles: &'a [(&'a str, &'a str)],
    /// Features that users must not get by accident, each with the crates that may enable it outside tests.
    pub test_features: &'a [(&'a str, &'a [&'a str])],
    /// The Rust files that are still symbolic links. This list may only shrink.
    pub links: &'a [&'a str],
}

/// The rules of this repository.
pub const RULES: Rules<'static> = Rules {
    crates: "logdrive-shard logdrive-wal logdrive-xtask
        < logdrive
        < logdrive-catalog logdrive-store logdrive-tls logdrive-sim logdrive-bench
        < logdrive-tools",
    layers: LAYERS,
    cycles: CYCLES,
    test_features: &[("mutants", &[]), ("fault-points", &["logdrive-sim"])],
    links: &[
        "bench/build.rs",
        "bench/src/allocator.rs",
        "engine/catalog/tests/sweep.rs",
        "engine/tests/exhaustive.rs",
        "engine/tests/sweep.rs",
        "tools/sim/build.rs",
        "tools/sim/tests/sweep.rs",
        "tools/tests/exhaustive.rs",
        "tools/tests/sweep.rs",
        "wal/tests/exhaustive.rs",
        "wal/tests/sweep.rs",
    ],
};

const LAYERS: &[(&str, &str)] = &[
    (
        "engine/src",
        "bounded ids mutant panics prefetch snapshot < api node wire < event kv < mesh < core < runtime < lib",
    ),
    (
        "engine/src/core",
        "base
        < feeds groups leadership log machine membership peers requests
        < parts sink
        < disk dynamic procedures recovery report snapshots state
        < erased handle mod open turn",
    ),
    (
        "tools/src",
        "allocator disk_space failure logging memory output secrets security shortage
        < account client os redis
        < config import
        < *
        < lib main",
    ),
];

const CYCLES: &[(&str, &str)] = &[
    (
        "bench/src",
        "cli/analysis cli/mod cli/run cli/units load/mod load/recorder machine results/chart
         results/figure results/html results/mod results/text",
    ),
    ("bench/src/compare", "files mod"),
    ("bench/src/load", "client connection generator"),
    ("bench/src/run", "cluster cores node_stats server target"),
    ("bench/src/wal", "alone compare mod"),
    ("engine/catalog/src", "agent/executor agent/indexer agent/mod agent/stalls bulletin directory"),
    ("engine/catalog/src", "command operation state"),
    ("engine/src/api", "completion disk error machine"),
    (
        "engine/src/core",
        "disk/faults disk/mod dynamic/damage dynamic/inquiry dynamic/mod dynamic/operations dynamic/room
         dynamic/search state",
    ),
    ("engine/src/core/disk/worker", "job replica"),
    ("engine/src/core/groups", "mod table"),
    ("engine/src/core/peers/link", "groups mod quiet"),
    ("engine/src/core/snapshots", "disk_plan mod"),
    (
        "engine/src/kv",
        "codec operations/hashes operations/lists operations/mod operations/options operations/popping
         operations/sets operations/sorted operations/sorted_algebra operations/sorted_ranges query
         read_context slots table table/saving view",
    ),
    ("engine/src/kv", "cost entry execute"),
    ("engine/src/kv", "pack pack/pages pack/parts"),
    ("engine/src/kv", "reply reply_limit"),
    ("engine/src/kv/stored", "layout mod staging working_set"),
    (
        "engine/src/runtime",
        "accept bulletins changes client connect core_task correction demand dial embedded engine gossip
         group group_admin group_client inbox link_task meter node_admin peer routing/incoming
         routing/local routing/outgoing routing/router shared thread upgrade watchdog workers",
    ),
    ("engine/src/runtime/executor", "host mod"),
    ("engine/src/snapshot", "error format types"),
    ("engine/src/snapshot", "read space store"),
    ("engine/src/wire/requests", "codec mod"),
    (
        "engine/store/src",
        "buffer lost space tree/background tree/damage tree/first_level tree/mod tree/open tree/reclaim
         tree/rewrite",
    ),
    ("engine/tls/src", "credentials session"),
    (
        "shard/src",
        "api config forward group history inflights lease lost members members/positions progress
         read_index role sink snapshot spill term_runs transfer",
    ),
    ("shard/src", "intent membership"),
    ("shard/src", "sessions sessions/codec sessions/pool"),
    (
        "tools/sim/src",
        "apply_fault buggify clients core_stall damage_tracker disk disk_faults dynamic/directory
         dynamic/mod dynamic/operator fatal_entry fault_file fault_schedule faults heavy_load machine
         mesh minimise network node observer operators oracle/availability oracle/bounds oracle/commands
         oracle/config_changes oracle/crash oracle/durability oracle/durable_groups
         oracle/durable_member oracle/group_isolation oracle/group_lifecycle oracle/group_time
         oracle/leader_transfers oracle/linearizability/mod oracle/log_agreement oracle/lost_votes
         oracle/mod oracle/pre_votes oracle/promises oracle/raft oracle/replicas oracle/snapshot_answers
         oracle/space_refusals oracle/terms oracle/unreadable placement plan report run sequence_diagram
         shape snapshots store/jobs store/journal store/mod store/ranges summary trace traps
         traps/frame_filter traps/lost_vote turn user/mod user/replay wall_clocks world",
    ),
    ("tools/src/config", "check file mod monitoring security snapshots store"),
    ("tools/src/dev", "layout mod node watch"),
    (
        "tools/src",
        "diagnosis/consensus diagnosis/mod diagnosis/network diagnosis/placement diagnosis/resources
         diagnosis/settings diagnosis/timing group/change group/digest group/mod group/show
         monitor/report placement/groups placement/mod placement/nodes time",
    ),
    ("tools/src/doctor", "mod replicas"),
    ("tools/src/import", "mod target"),
    ("tools/src/monitor", "metrics mod page routes"),
    ("tools/src", "node node/remove"),
    (
        "tools/src/redis",
        "admin admin/catalog admin/nodes admin/time admin/upgrade commands commands/auth
         commands/clients commands/collections commands/describe commands/expiry commands/info
         commands/scan commands/slowlog commands/table commands/transaction connection connection/access
         connection/all_keys connection/barrier connection/deferred connection/errors connection/growth
         connection/pipeline connection/request_order context frontend net net/socket net/ticks net/tls
         observer scripts/calls scripts/mod scripts/request scripts/vm",
    ),
    ("tools/src", "snapshot snapshot/inspect snapshot/verify"),
    ("tools/src", "wal wal/dump wal/survey wal/verify"),
    ("wal/src", "buffer disk"),
    ("wal/src", "ring ring/lock ring/setup"),
    ("wal/src", "sim sim/handle sim/perform"),
    (
        "wal/src",
        "wal wal/blocking_io wal/damage wal/damage/losses wal/damage/metadata_repair wal/damage/scrub
         wal/marks wal/reader wal/reclaim wal/reclaim/pressure wal/reclaim/relocate wal/reclaim/rewrite
         wal/reclaim/trim wal/recovery wal/recovery/chain wal/recovery/flush_recovered wal/recovery/hole
         wal/recovery/lost_header wal/recovery/move_tail wal/recovery/replay_index wal/recovery/resume
         wal/recovery/rewrite_recovery wal/recovery/scan wal/space wal/space/budget wal/space/prepare
         wal/writer",
    ),
];
