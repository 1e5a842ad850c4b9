//! INFO, CONFIG GET and LOGDRIVE STATUS.

use std::fmt::Write;

use logdrive::core::{CoreHealth, CoreStatus};
use logdrive::node::LEVEL_MAX;
use logdrive_port::admin::status::{NodeStatus, Surroundings};
use logdrive_port::product::Product;

use crate::backend::Backend;
use crate::context::CoreContext;
use crate::pubsub::Kind;
use crate::resp::reply::Writer;

/// TIME: seconds, and microseconds within the second.
pub(crate) fn write_time(writer: &mut Writer<'_>, micros: u64) {
    writer.array(2);
    writer.bulk((micros / 1_000_000).to_string());
    writer.bulk((micros % 1_000_000).to_string());
}

/// The Redis version that the commands emulate. Clients use it to decide what to send.
pub(crate) const REDIS_VERSION: &str = "7.0.15";

const NAMES: [&str; 11] = [
    "server",
    "clients",
    "memory",
    "persistence",
    "stats",
    "replication",
    "cpu",
    "cluster",
    "keyspace",
    "security",
    "logdrive",
];

/// A set of INFO's sections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sections(u16);

impl Sections {
    /// The named sections, or all of them by default. Unknown names are ignored, as in Redis.
    pub(crate) fn named<'n>(names: impl ExactSizeIterator<Item = &'n [u8]>) -> Sections {
        let all = Sections((1 << NAMES.len()) - 1);
        if names.len() == 0 {
            return all;
        }
        let mut set = 0;
        for name in names {
            let is = |text: &str| name.eq_ignore_ascii_case(text.as_bytes());
            if is("default") || is("all") || is("everything") {
                return all;
            }
            if let Some(n) = NAMES.iter().position(|section| is(section)) {
                set |= 1 << n;
            }
        }
        Sections(set)
    }

    fn has(self, name: &str) -> bool {
        NAMES.iter().position(|section| *section == name).is_some_and(|n| self.0 & 1 << n != 0)
    }

    /// Whether the keys must be counted.
    pub(crate) fn need_keys(self) -> bool {
        self.has("keyspace")
    }
}

/// Counter totals over all cores of a node.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    groups: u64,
    leaders: u64,
    leaderless: u64,
    damaged: u64,
    stopped: u64,
    snapshots: u64,
    snapshot_bytes: u64,
    snapshots_written: u64,
    snapshots_failed: u64,
    snapshots_installed: u64,
    group_logs_full: u64,
    commit_lag: u64,
    apply_lag: u64,
    applied: u64,
    proposals: u64,
    reads: u64,
    lease_reads: u64,
    busy: u64,
    held_back: u64,
    appends_refused: u64,
    reads_given_up: u64,
    elections_won: u64,
    log_writes: u64,
    log_written: u64,
    log_used: u64,
    log_budget: u64,
    out_of_space: bool,
    making_way: bool,
    disk_failing: bool,
    links: u64,
}

impl Totals {
    fn of(cores: &[(CoreStatus, CoreHealth)]) -> Totals {
        cores.iter().fold(Totals::default(), |totals, (core, health)| Totals {
            groups: totals.groups + u64::from(core.groups),
            leaders: totals.leaders + u64::from(core.leaders),
            leaderless: totals.leaderless + u64::from(core.leaderless),
            damaged: totals.damaged + u64::from(core.damaged),
            stopped: totals.stopped + u64::from(health.stopped),
            snapshots: totals.snapshots + core.snapshots,
            snapshot_bytes: totals.snapshot_bytes + core.snapshot_bytes,
            snapshots_written: totals.snapshots_written + core.snapshots_written,
            snapshots_failed: totals.snapshots_failed + core.snapshots_failed,
            snapshots_installed: totals.snapshots_installed + core.snapshots_installed,
            group_logs_full: totals.group_logs_full + core.group_logs_full,
            commit_lag: totals.commit_lag + core.commit_lag,
            apply_lag: totals.apply_lag + core.apply_lag,
            applied: totals.applied + core.applied,
            proposals: totals.proposals + core.proposals,
            reads: totals.reads + core.reads,
            lease_reads: totals.lease_reads + health.lease_reads,
            busy: totals.busy + core.busy,
            held_back: totals.held_back + health.held_back,
            appends_refused: totals.appends_refused + health.appends_refused,
            reads_given_up: totals.reads_given_up + health.reads_given_up,
            elections_won: totals.elections_won + health.elections_won,
            log_writes: totals.log_writes + core.log_writes,
            log_written: totals.log_written + core.log_write_bytes,
            log_used: totals.log_used + core.log_used_bytes,
            log_budget: totals.log_budget + core.log_budget_bytes,
            out_of_space: totals.out_of_space || core.log_out_of_space,
            making_way: totals.making_way || health.making_way,
            disk_failing: totals.disk_failing || core.disk_failing,
            links: totals.links + u64::from(core.links_alive),
        })
    }
}

/// The text of INFO: CRLF-terminated lines, with a blank line between sections. Counters cover all cores.
pub(crate) fn text<B: Backend>(
    context: &CoreContext<B>,
    sections: Sections,
    status: &NodeStatus,
    keys: i64,
) -> Vec<u8> {
    let totals = Totals::of(&status.cores);
    let mut out = String::new();
    for name in NAMES.iter().filter(|name| sections.has(name)) {
        if !out.is_empty() {
            out.push_str("\r\n");
        }
        let title = name[..1].to_ascii_uppercase() + &name[1..];
        let _ = write!(out, "# {title}\r\n");
        for (field, value) in fields(context, name, status, &totals, keys) {
            let _ = write!(out, "{field}:{value}\r\n");
        }
    }
    out.into_bytes()
}

fn fields<B: Backend>(
    context: &CoreContext<B>,
    section: &str,
    status: &NodeStatus,
    totals: &Totals,
    keys: i64,
) -> Vec<(&'static str, String)> {
    let shared = &context.shared;
    let me = &context.topology.nodes()[context.topology.me()];
    let topics = |kind| shared.hub.table().count(kind).to_string();
    match section {
        "server" => vec![
            ("redis_version", REDIS_VERSION.to_owned()),
            ("redis_mode", "cluster".to_owned()),
            ("server_name", "logdrive".to_owned()),
            ("logdrive_version", env!("CARGO_PKG_VERSION").to_owned()),
            ("logdrive_commit", shared.commit.unwrap_or("unknown").to_owned()),
            ("logdrive_feature_level", status.level.to_string()),
            ("logdrive_feature_level_max", LEVEL_MAX.to_string()),
            ("os", std::env::consts::OS.to_owned()),
            ("arch_bits", usize::BITS.to_string()),
            ("process_id", std::process::id().to_string()),
            ("run_id", me.id.clone()),
            ("tcp_port", me.port.to_string()),
            ("uptime_in_seconds", status.uptime_s.to_string()),
            ("uptime_in_days", (status.uptime_s / 86_400).to_string()),
        ],
        "clients" => vec![
            ("connected_clients", shared.sum(|c| &c.connections).to_string()),
            (
                "maxclients",
                (u64::from(context.limits.connections_max) * shared.cores.len() as u64).to_string(),
            ),
            ("blocked_clients", shared.sum(|c| &c.blocked).to_string()),
            ("undelivered_pops", shared.sum(|c| &c.pops_undelivered).to_string()),
            ("pubsub_clients", shared.sum(|c| &c.subscribers).to_string()),
        ],
        "memory" => vec![
            ("used_memory", status.memory_bytes.to_string()),
            ("used_memory_rss", status.resident_bytes.to_string()),
            ("mem_clients_normal", context.budget.taken().to_string()),
            ("allocator_allocations", logdrive_port::memory::allocations().to_string()),
            ("maxmemory", context.resources.memory_bytes_max.to_string()),
            ("maxmemory_policy", "noeviction".to_owned()),
        ],
        "persistence" => {
            vec![
                ("loading", "0".to_owned()),
                ("async_loading", "0".to_owned()),
                ("aof_enabled", "1".to_owned()),
            ]
        }
        "stats" => vec![
            ("total_connections_received", shared.sum(|c| &c.connections_accepted).to_string()),
            ("total_commands_processed", shared.sum(|c| &c.commands).to_string()),
            ("rejected_connections", shared.sum(|c| &c.connections_rejected).to_string()),
            ("client_output_buffer_limit_disconnections", shared.sum(|c| &c.unread).to_string()),
            ("pubsub_channels", topics(Kind::Channel)),
            ("pubsub_patterns", topics(Kind::Pattern)),
            ("pubsubshard_channels", topics(Kind::Shard)),
            ("pubsub_messages_published", shared.sum(|c| &c.published).to_string()),
            ("pubsub_messages_dropped", shared.hub.dropped().to_string()),
            ("pubsub_slow_disconnections", shared.sum(|c| &c.slow_subscribers).to_string()),
        ],
        "replication" => vec![
            ("role", "master".to_owned()),
            ("connected_slaves", status.peers.iter().filter(|peer| peer.links > 0).count().to_string()),
            ("master_replid", me.id.clone()),
            ("master_repl_offset", totals.applied.to_string()),
        ],
        "cpu" => cpu_fields().unwrap_or_default(),
        "cluster" => vec![("cluster_enabled", "1".to_owned())],
        "keyspace" if keys > 0 => vec![("db0", format!("keys={keys},expires=0,avg_ttl=0"))],
        "security" => shared.security.report().fields(),
        "logdrive" => logdrive_fields(context, status, totals),
        _ => Vec::new(),
    }
}

/// The process's CPU time in seconds. proc_pid_stat(5) has it in hundredths.
fn cpu_fields() -> Option<Vec<(&'static str, String)>> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(11);
    let mut seconds = || Some(format!("{:.6}", fields.next()?.parse::<f64>().ok()? / 100.0));
    let (user, system) = (seconds()?, seconds()?);
    Some(vec![("used_cpu_sys", system), ("used_cpu_user", user)])
}

fn logdrive_fields<B: Backend>(
    context: &CoreContext<B>,
    status: &NodeStatus,
    totals: &Totals,
) -> Vec<(&'static str, String)> {
    let (shared, runtime) = (&context.shared, &status.runtime);
    vec![
        ("node", context.topology.my_id().to_string()),
        ("cores", shared.cores.len().to_string()),
        ("groups", totals.groups.to_string()),
        ("groups_led", totals.leaders.to_string()),
        ("groups_without_leader", totals.leaderless.to_string()),
        ("groups_damaged", totals.damaged.to_string()),
        ("groups_stopped", totals.stopped.to_string()),
        // How far a read after READONLY may be behind: entries known committed that are not applied here.
        ("stale_entries", totals.apply_lag.to_string()),
        ("uncommitted_entries", totals.commit_lag.to_string()),
        ("applied_entries", totals.applied.to_string()),
        ("proposals", totals.proposals.to_string()),
        ("reads", totals.reads.to_string()),
        ("lease_reads", totals.lease_reads.to_string()),
        ("elections_won", totals.elections_won.to_string()),
        ("log_writes", totals.log_writes.to_string()),
        ("log_written_bytes", totals.log_written.to_string()),
        ("applied_payload_bytes", status.written.payload.to_string()),
        ("reclaim_written_bytes", status.written.reclaim.to_string()),
        ("snapshot_written_bytes", status.written.snapshots.to_string()),
        ("store_written_bytes", status.written.store.to_string()),
        ("writes_throttled_ms", status.throttled.as_millis().to_string()),
        ("log_used_bytes", totals.log_used.to_string()),
        ("log_budget_bytes", totals.log_budget.to_string()),
        ("log_out_of_space", u8::from(totals.out_of_space).to_string()),
        ("log_held_by", first_message(status, |health| health.log_held_by.as_deref())),
        // The log is full, so leadership moves to nodes with free space.
        ("making_way", u8::from(totals.making_way).to_string()),
        // The disk lost data again after a repair and should be replaced.
        ("disk_failing", u8::from(totals.disk_failing).to_string()),
        ("snapshots", totals.snapshots.to_string()),
        ("snapshot_bytes", totals.snapshot_bytes.to_string()),
        ("snapshots_written", totals.snapshots_written.to_string()),
        ("snapshots_failed", totals.snapshots_failed.to_string()),
        ("snapshots_failing", first_message(status, |health| health.snapshots_failing.as_deref())),
        ("snapshots_installed", totals.snapshots_installed.to_string()),
        ("group_logs_full", totals.group_logs_full.to_string()),
        ("peer_links", totals.links.to_string()),
        ("peer_handshakes_failed", runtime.handshakes_failed.to_string()),
        ("peer_frames_refused", runtime.frames_refused.to_string()),
        ("peer_reads_paused", runtime.reads_paused.to_string()),
        // Cores that missed a wakeup, because they were starved of CPU or slept with work pending.
        ("cores_roused", runtime.executors_roused.to_string()),
        ("held_back", totals.held_back.to_string()),
        ("appends_refused", totals.appends_refused.to_string()),
        ("reads_given_up", totals.reads_given_up.to_string()),
        ("refused_busy", (totals.busy).to_string()),
        ("answered_moved", shared.sum(|c| &c.moved).to_string()),
        ("answered_busy", shared.sum(|c| &c.busy).to_string()),
        ("answered_clusterdown", shared.sum(|c| &c.cluster_down).to_string()),
        ("answered_oom", shared.sum(|c| &c.out_of_memory).to_string()),
        ("answered_indeterminate", shared.sum(|c| &c.indeterminate).to_string()),
        ("held_requests", shared.sum(|c| &c.held).to_string()),
        ("parked_requests_total", shared.sum(|c| &c.parked).to_string()),
        ("parked_rejected", shared.sum(|c| &c.parked_rejected).to_string()),
        ("protocol_errors", shared.sum(|c| &c.protocol_errors).to_string()),
        ("memory_waits", shared.sum(|c| &c.memory_waits).to_string()),
        ("reading_paused", shared.sum(|c| &c.paused).to_string()),
    ]
}

/// The first message that any core reports, on one line; empty if there is none.
fn first_message(status: &NodeStatus, of: impl Fn(&CoreHealth) -> Option<&str>) -> String {
    status.cores.iter().find_map(|(_, health)| of(health)).unwrap_or_default().replace(['\r', '\n'], " ")
}

/// The node's counts as JSON.
pub(crate) fn status_json<B: Backend>(context: &CoreContext<B>, status: &NodeStatus) -> Vec<u8> {
    let me = &context.topology.nodes()[context.topology.me()];
    status.json(Surroundings {
        node: me.node,
        client: format!("{}:{}", me.host, me.port),
        product: Product::default(),
        configured_groups: context.topology.slots().configured().into(),
        directory: &context.backend.directory().unwrap_or_default(),
        counters: &context.shared.cores,
        security: &context.shared.security,
        observer: context.shared.observer.as_deref(),
    })
}

/// `CONFIG GET pattern...`: the settings Redis has that mean something here.
pub(crate) fn write_config<'n, B: Backend>(
    context: &CoreContext<B>,
    writer: &mut Writer<'_>,
    patterns: impl Iterator<Item = &'n [u8]> + Clone,
) {
    let port = context.topology.nodes()[context.topology.me()].port.to_string();
    let settings = [
        // Every write is in a log that is durable before it is acknowledged.
        ("appendonly", "yes".to_owned()),
        ("appendfsync", "always".to_owned()),
        ("save", String::new()),
        ("databases", "1".to_owned()),
        ("maxmemory", context.resources.memory_bytes_max.to_string()),
        ("maxmemory-policy", "noeviction".to_owned()),
        (
            "maxclients",
            (u64::from(context.limits.connections_max) * context.shared.cores.len() as u64).to_string(),
        ),
        ("proto-max-bulk-len", context.request_limits.argument_bytes_max.to_string()),
        ("client-query-buffer-limit", context.request_limits.request_bytes_max.to_string()),
        ("timeout", "0".to_owned()),
        ("port", port),
        ("cluster-enabled", "yes".to_owned()),
        ("cluster-require-full-coverage", "no".to_owned()),
        ("io-threads", context.shared.cores.len().to_string()),
    ];
    let wanted: Vec<_> = settings
        .iter()
        .filter(|(name, _)| patterns.clone().any(|pattern| matches(pattern, name.as_bytes())))
        .collect();
    writer.map(wanted.len());
    for (name, value) in wanted {
        writer.bulk(name);
        writer.bulk(value);
    }
}

/// Case-insensitive glob matching with `*`, `?` and `\`. It backtracks only to the last star, so the cost is at most the product
/// of the lengths.
fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut p, mut t) = (0, 0);
    let mut star: Option<(usize, usize)> = None;
    while t < text.len() {
        let step = match pattern.get(p) {
            Some(b'*') => {
                star = Some((p + 1, t));
                p += 1;
                continue;
            }
            Some(b'?') => Some(1),
            Some(b'\\') if pattern.get(p + 1).is_some_and(|c| c.eq_ignore_ascii_case(&text[t])) => Some(2),
            Some(c) if c.eq_ignore_ascii_case(&text[t]) => Some(1),
            _ => None,
        };
        match (step, star) {
            (Some(step), _) => {
                p += step;
                t += 1;
            }
            (None, Some((after, from))) => {
                star = Some((after, from + 1));
                p = after;
                t = from + 1;
            }
            (None, None) => return false,
        }
    }
    pattern[p..].iter().all(|&c| c == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_globs_do() {
        for (pattern, text, expected) in [
            ("save", "save", true),
            ("SAVE", "save", true),
            ("append*", "appendonly", true),
            ("*", "", true),
            ("a*b*c", "axxbyyc", true),
            ("a*b*c", "axxbyy", false),
            ("?ave", "save", true),
            ("sav", "save", false),
            ("save?", "save", false),
            ("s\\ave", "save", true),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn sections_are_named_as_in_redis() {
        let named = |names: &[&str]| Sections::named(names.iter().map(|name| name.as_bytes()));
        assert!(named(&[]).has("logdrive") && named(&["everything"]).need_keys());
        let two = named(&["Clients", "nonsense", "cluster"]);
        assert!(two.has("clients") && two.has("cluster") && !two.has("server") && !two.need_keys());
    }
}
