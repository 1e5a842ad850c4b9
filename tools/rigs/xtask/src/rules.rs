//! The rules that `cargo xtask tidy` and its test enforce.
//!
//! Layers are written from the bottom up: `a < b c < d` has `b` and `c` in the middle, and `*` stands for every
//! name that is not listed. `cargo xtask tidy DIR` shows what holds in a folder today.

/// This file, for messages.
pub(crate) const RULES_FILE: &str = "tools/rigs/xtask/src/rules.rs";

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
    crates: "logdrive-random logdrive-threads
        < logdrive-shard logdrive-wal logdrive-linear logdrive-support logdrive-testkit-base
        logdrive-xtask
        < logdrive-api logdrive-testkit-processes
        < logdrive-formats-impl logdrive-kv logdrive-rows
        < logdrive-formats
        < logdrive-core logdrive-maintenance logdrive-net
        < logdrive
        < logdrive-catalog-impl
        < logdrive-catalog logdrive-config logdrive-store logdrive-tls logdrive-testkit
        < logdrive-port
        < logdrive-client logdrive-redis logdrive-server
        < logdrive-db
        < logdrive-txn
        < logdrive-bench logdrive-chaos logdrive-sim
        < logdrive-tools",
    layers: LAYERS,
    cycles: CYCLES,
    test_features: &[("mutants", &[]), ("fault-points", &["logdrive-sim"])],
    links: &[],
};

const LAYERS: &[(&str, &str)] = &[
    ("engine/formats/src", "bounded ids mutant < api < snapshot < wire < placement < lib"),
    (
        "engine/core/src",
        "base event < owners < parts scratch < sink < rafts < consensus < activities < inner < state
        < calls handle lib open report turn",
    ),
    (
        "engine/core/src/activities",
        "lend < feeds < snapshots < store < sending < proposals < backup < compare < reads < merges < log < install < lifecycle
        < leadership < splits < receiving < dynamic < apply < files < peers < rehome < mod",
    ),
    (
        "engine/core/src/owners",
        "backup comparisons feeds groups peers < leadership lifecycle log machine < apply dynamic requests snapshots < recovery < rehoming < mod",
    ),
    ("engine/net/src", "executor secrets settings tls < connection handshake resolve < routing < client < lib"),
    ("engine/src", "mesh node < runtime < lib"),
    (
        "engine/src/runtime",
        "executor < base < net resize < identity < shared < task < cluster < routing < client < lifecycle < restore < mod",
    ),
    ("tools/src", "left_out version < admin offline server < lib main"),
    (
        "tools/port/src",
        "counters disk_space limits memory product resp written < security < admin_json net observer
        < admin connection < requests < service < lib",
    ),
    ("tools/txn/src", "format < error < client machine < node < lib main"),
    ("tools/server/src", "base < config diagnosis < dev node < server < lib"),
    (
        "tools/rigs/chaos/src",
        "options report < client sandbox < cluster workloads < operator < faults < modes < main",
    ),
    (
        "tools/sim/src",
        "clock counts random < check plan < machine trace < cluster < workload < world < faults oracle < report
        < deprecated run < user < lib paths",
    ),
];

/// Each is one module whose files import from its top file, which in turn uses them.
const CYCLES: &[(&str, &str)] = &[
    ("engine/catalog/src/agent", "executor heritage indexer mod stalls"),
    ("engine/kv/src", "pack pack/parts"),
    ("engine/kv/src/stored", "layout mod staging working_set"),
    ("engine/kv/src", "table table/overlay table/saving"),
    ("engine/store/src/tree", "background changes compaction damage flush mod open purge reclaim rewrite spans views watch"),
    ("shard/src", "sessions sessions/codec sessions/merge sessions/pool"),
    (
        "tools/redis/src",
        "connection connection/access connection/all_keys connection/barrier connection/deferred
         connection/request_order",
    ),
    ("tools/server/src/config", "mod node"),
    ("tools/server/src/diagnosis", "collections consensus doubt mod network placement regions resources settings timing waits"),
    ("tools/server/src/node/monitor", "metrics mod page routes"),
    ("tools/server/src/dev", "layout mod node watch"),
    ("tools/src/admin/doctor", "mod replicas"),
    ("tools/src/admin/import", "mod target"),
    ("tools/src/offline/snapshot", "inspect mod verify"),
    ("tools/src/offline/wal", "dump mod survey verify"),
    ("tools/rigs/testkit/src/simulated", "mod store"),
    ("wal/src", "sim sim/handle sim/perform"),
    (
        "wal/src",
        "wal wal/blocking_io wal/damage wal/damage/losses wal/damage/metadata_repair wal/damage/scrub
         wal/marks wal/reader wal/reclaim wal/reclaim/pressure wal/reclaim/relocate wal/reclaim/rewrite
         wal/reclaim/trim wal/recovery wal/recovery/chain wal/recovery/flush_recovered wal/recovery/hole
         wal/recovery/lost_header wal/recovery/move_tail wal/recovery/replay_index wal/recovery/resume
         wal/recovery/rewrite_recovery wal/recovery/scan wal/sharing wal/space wal/space/budget wal/space/prepare
         wal/writer",
    ),
];
