//! Converts the parsed file into engine settings, and reports each invalid value with its location.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::thread::available_parallelism;

use logdrive::api::CoreSettings;
use logdrive::runtime::{NodeSettings, PeerAddress, pinned_cpus};
use logdrive_shard::{NodeId, VOTERS_MAX};
use toml::Spanned;

use super::check::{Check, Machine, has_data};
use super::file::File;
use super::{Invalid, NodeConfig, NodeEntries, Problem, Program, Source, StoreEngine};
use crate::base::product::Keyspace;
use crate::base::units::{split_address, unreachable_host};
use crate::limits::{FrontDoorConfig, ReplicaConfig};

/// The Redis protocol has this many hash slots, and a group owns at least one.
pub const GROUPS_MAX: u64 = 16_384;
/// The maximum number of cores per node.
const CORES_MAX: u64 = 256;
/// Spinning longer than this starves whatever shares the core.
const SPIN_US_MAX: u64 = 10_000;

/// Checks a file. Problems are reported in the order of the file's tables.
pub(super) fn check(
    program: &Program,
    source: &Source,
    (file, foreign_keys, auto_cores): (&File, Vec<(String, Range<usize>)>, bool),
    base: &Path,
    machine: Machine,
) -> Result<(NodeConfig, Vec<Problem>), Invalid> {
    let has_data = has_data(&base.join(file.directory.get_ref()));
    let mut check =
        Check { file: logdrive_config::Check { source, problems: Vec::new() }, has_data, machine, program };
    for (key, place) in foreign_keys {
        let reason = format!("`{key}` is a key of the Redis server, and {} does not have it", program.name());
        check.refuse(place, reason).set_help("delete it; docs/build/server.md lists the keys");
    }
    let mut core = CoreSettings::default();
    let (mut cluster, mut node, mut groups, mut cores, mut spin_us) =
        (0_u64, 0_u32, program.groups, 1_u16, 0_u64);
    check.number("cluster", &Some(file.cluster.clone()), 1, i64::MAX as u64, &mut cluster);
    check.number("node", &Some(file.node.clone()), 1, u64::from(u32::MAX), &mut node);
    check.number("groups", &file.groups, 1, GROUPS_MAX, &mut groups);
    if let Some(written) =
        file.groups.as_ref().filter(|_| groups > 1 && program.product.keyspace == Keyspace::Ranges)
    {
        check
            .refuse(written.span(), format!("`groups` is {groups}, but key ranges begin as one group"))
            .set_help("delete it; ranges split as they grow, or with `logdrive group split --at-key KEY`");
    }
    check.number("cores", &file.cores, 1, CORES_MAX, &mut cores);
    if auto_cores {
        cores = super::cores::count(file, (base, &base.join(file.directory.get_ref())), machine);
    }
    check.number("spin_us", &file.spin_us, 0, SPIN_US_MAX, &mut spin_us);
    let pin_from = check.pinning(file, cores);
    check.directory(&file.directory);
    let nodes = check.nodes(file);
    core.priorities = check.priorities(file);
    let own = nodes.iter().find(|peer| peer.node.0 == node);
    let (peers, clients) = check.listen(file, own);
    let replicas = check.replicas(file);
    for other in [("peers", peers), ("clients", clients)] {
        let listen = replicas.as_ref().map(|door| door.listen);
        check.distinct(file, other, ("replicas", listen), file.listen.replicas.as_ref());
    }
    let monitoring = check.monitoring(file, &[peers, clients, replicas.as_ref().map(|door| door.listen)]);
    check.timing(&file.timing, &mut core);
    check.limits(&file.limits, &mut core);
    check.snapshots(&file.snapshots, &mut core, cores);
    let security = check.security(&file.security, base);
    let dir = base.join(file.directory.get_ref());
    let store = check.store(&file.store, &dir);
    if store.engine == StoreEngine::Disk {
        check.snapshots_on_disk(&file.snapshots);
    }
    let known_cores = (!auto_cores || machine != Machine::Any).then_some(cores);
    let directories = check.directories(file, known_cores, store.engine, base);
    let policy = check.ranges(&file.ranges);
    let replace_after = check.placement(&file.placement, policy.is_some());
    let mut large_write_percent = 100;
    check.number(
        "clients.large_write_percent",
        &file.clients.large_write_percent,
        1,
        100,
        &mut large_write_percent,
    );
    let mut compare_interval_s = logdrive::runtime::StartOptions::default().compare_interval.as_secs();
    check.number("compare_interval_s", &file.compare_interval_s, 0, 31_536_000, &mut compare_interval_s);
    let mut stage_sampling: u32 = 64;
    check.number("stage_sampling", &file.stage_sampling, 0, 1_000_000, &mut stage_sampling);
    let resources = file.clients.resources(&mut check.file);
    check.internal_keys(&file.log, &file.snapshots, &file.limits);
    let log_budget_bytes = check.log(&file.log, cores, &mut core);

    let (errors, warnings): (Vec<_>, Vec<_>) = check.file.problems.into_iter().partition(Problem::is_error);
    let (Some(listen), Some(clients), true) = (peers, clients, errors.is_empty()) else {
        return Err(Invalid { name: source.name().to_owned(), problems: errors });
    };
    let mut engine = NodeSettings::new(cluster, NodeId(node), dir, listen, nodes, groups);
    engine.cores = cores;
    engine.pin_from = pin_from;
    engine.spin_us = spin_us;
    if let Some(written) = file.log.durable_writes {
        engine.runtime.durable_writes = written.into();
    }
    let frontend = FrontDoorConfig {
        cluster,
        listen: clients,
        cores,
        groups,
        payload_bytes_max: core.payload_bytes_max,
        limits: file.clients.frontend(),
    };
    engine.core = core;
    let has_segment_bytes = file.log.segment_bytes.is_some();
    let places = file.nodes.get_ref().iter().map(|node| (NodeId(*node.id.get_ref()), node.id.span()));
    let listed = NodeEntries { source: source.clone(), nodes: places.collect() };
    Ok((
        NodeConfig {
            program: program.clone(),
            engine,
            auto_cores,
            cores_kept: None,
            frontend,
            resources,
            lease_reads: file.clients.lease_reads,
            large_write_percent,
            compare_interval: std::time::Duration::from_secs(compare_interval_s),
            stage_sampling,
            exact_triggers: file.snapshots.exact_triggers(),
            auto_timing: file.timing.is_auto(),
            disk_backend: file.disk_backend.into(),
            executor: file.executor,
            replicas,
            monitoring,
            log_budget_bytes,
            directories,
            drives: Vec::new(),
            log_budgets: Vec::new(),
            has_segment_bytes,
            listed,
            written: BTreeMap::new(),
            store,
            policy,
            replace_after,
            security,
            logging: file.logging.format,
        },
        warnings,
    ))
}

impl Check<'_> {
    fn directory(&mut self, directory: &Spanned<std::path::PathBuf>) {
        if directory.get_ref().as_os_str().is_empty() {
            self.refuse(directory.span(), "`directory` is empty: specify the data directory");
        }
        if let Some(first @ ('~' | '$')) = directory.get_ref().to_string_lossy().chars().next() {
            let reason = format!(
                "`directory` starts with `{first}`, which only a shell expands: here it is part of a directory's name"
            );
            let help = match self.has_data {
                true => {
                    "the node's data is in that directory, beside this file: stop the node, move the data, and write the full path"
                }
                false => "write the full path, as in \"/var/lib/logdrive/node-1\"; a variable is ${env:NAME}",
            };
            self.refuse_new_node(directory.span(), reason).set_help(help);
        } else {
            self.literal("directory", directory.span(), &directory.get_ref().to_string_lossy());
        }
    }

    /// Returns the first CPU to pin to.
    fn pinning(&mut self, file: &File, cores: u16) -> Option<usize> {
        let first = file.pin_from.as_ref().map(|cpu| usize::from(*cpu.get_ref()));
        if let Some(spin) =
            file.spin_us.as_ref().filter(|spin| *spin.get_ref() > 0 && file.pin_from.is_none())
        {
            self.refuse_new_node(
                spin.span(),
                "`spin_us` has no effect without `pin_from`: only pinned cores spin",
            )
            .set_help("set `pin_from`, or delete `spin_us`");
        }
        match self.machine {
            Machine::Any => return first,
            Machine::Keeping { .. } => return first.filter(|first| pinned_cpus(*first, cores).is_ok()),
            Machine::This => {}
        }
        let cpus = available_parallelism().map_or(1, |cpus| cpus.get());
        if let Some(pin_from) = &file.pin_from {
            if let Err(error) = pinned_cpus(usize::from(*pin_from.get_ref()), cores) {
                self.refuse(pin_from.span(), error.to_string()).set_help(
                    "0 means the first allowed CPU; omit `pin_from` if nodes share CPUs, or lower `cores`",
                );
            }
        } else if let Some(configured) = &file.cores
            && usize::from(cores) > cpus
        {
            self.warn(configured.span(), format!("{cores} cores will compete for {cpus} CPUs"));
        }
        first
    }

    fn nodes(&mut self, file: &File) -> Vec<PeerAddress> {
        let list = file.nodes.get_ref();
        let at = file.nodes.span();
        if list.is_empty() || list.len() > VOTERS_MAX {
            self.refuse(
                at.clone(),
                format!("`nodes` lists {} nodes; it must list 1 to {VOTERS_MAX}", list.len()),
            );
        } else if list.len().is_multiple_of(2) {
            let fewer = list.len() - 1;
            self.warn(at, format!("{} nodes tolerate no more failures than {fewer}", list.len()));
        }
        let mut ids = BTreeMap::new();
        let mut addresses = BTreeMap::new();
        for node in list {
            let id = *node.id.get_ref();
            if id == 0 {
                self.refuse(node.id.span(), "node id 0 is reserved: ids start at 1");
            }
            if ids.insert(id, ()).is_some() {
                self.refuse(node.id.span(), format!("node {id} is listed twice"));
            }
            let replicas = node.replicas.iter().map(|address| ("replicas", address));
            let metrics = node.metrics.iter().map(|address| ("metrics", address));
            for (key, address) in [("peers", &node.peers), ("clients", &node.clients)]
                .into_iter()
                .chain(replicas)
                .chain(metrics)
            {
                if self.advertised(address)
                    && let Some((other, other_key)) = addresses.insert(address.get_ref().clone(), (id, key))
                {
                    let reason =
                        format!("{} is already the `{other_key}` address of node {other}", address.get_ref());
                    self.refuse(address.span(), reason);
                }
            }
        }
        if !ids.contains_key(file.node.get_ref()) {
            let known: Vec<String> = ids.keys().map(u32::to_string).collect();
            let reason =
                format!("this is node {}, but `nodes` lists only {}", file.node.get_ref(), known.join(", "));
            self.refuse(file.node.span(), reason);
        }
        let to_address = |node: &super::file::Node| PeerAddress {
            node: NodeId(*node.id.get_ref()),
            peer: node.peers.get_ref().clone(),
            client: node.clients.get_ref().clone(),
        };
        list.iter().map(to_address).collect()
    }

    /// Checks an address under `[[nodes]]`. Returns whether it is well formed.
    fn advertised(&mut self, address: &Spanned<String>) -> bool {
        match split_address(address.get_ref()) {
            Ok((host, _)) => {
                if let Some((reason, help)) = unreachable_host(host) {
                    self.refuse_new_node(address.span(), reason).set_help(help);
                }
                true
            }
            Err(reason) => {
                self.refuse(address.span(), reason);
                false
            }
        }
    }

    /// Each node's leader priority; the default is 0.
    fn priorities(&mut self, file: &File) -> Vec<(NodeId, u8)> {
        let mut priorities = Vec::new();
        for node in file.nodes.get_ref() {
            let mut priority = 0_u8;
            self.number("priority", &node.priority, 0, u64::from(u8::MAX), &mut priority);
            if priority > 0 {
                priorities.push((NodeId(*node.id.get_ref()), priority));
            }
        }
        priorities
    }

    /// The addresses for replica reads, on this node and on the others.
    fn replicas(&mut self, file: &File) -> Option<ReplicaConfig> {
        let nodes = file.nodes.get_ref();
        let own = nodes.iter().find(|node| node.id.get_ref() == file.node.get_ref());
        let own = own.and_then(|own| own.replicas.as_ref());
        if let (None, Some(written)) = (own, &file.listen.replicas) {
            self.refuse(
                written.span(),
                "clients cannot discover this address: the node has no `replicas` under [[nodes]]",
            );
        }
        let advertised = own?.get_ref().as_str();
        let listen = self.listen_at(file, "replicas", file.listen.replicas.as_ref(), Some(advertised))?;
        let address = |node: &super::file::Node| {
            node.replicas.as_ref().map(|address| (NodeId(*node.id.get_ref()), address.get_ref().clone()))
        };
        Some(ReplicaConfig { listen, nodes: nodes.iter().filter_map(address).collect() })
    }
}
