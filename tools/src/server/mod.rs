//! `logdrive serve`: the node of `logdrive-server`, with the Redis frontend, its state machines and this program's allocator.

mod prefault;
mod resident;

use std::sync::Arc;

use logdrive_redis::ServiceOptions;
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::config::{NodeConfig, Program, StoreEngine};
use logdrive_server::node::failures::frontend_failure;
use logdrive_server::node::{self, Launch, Launched};
use logdrive_store::KvStore;

/// A node should have this much memory for each core, and once more for itself.
const MEMORY_STEP_BYTES: u64 = 128 << 20;

pub(crate) fn program() -> Program {
    Program::redis(crate::version::COMMIT)
}

/// Runs a node until SIGTERM or SIGINT.
pub(crate) fn run(args: &node::Args) -> Result<Exit, Failure> {
    node::serve(&program(), args, launch, |_| Ok(()))
}

fn launch(
    Launch { config, security, observer, catalog, mut options }: Launch<'_>,
) -> Result<Launched, Failure> {
    let memory_bytes_max = config.resources.memory_bytes_max;
    logdrive_redis::shortage::limit_memory(memory_bytes_max);
    warn_of_little_memory(config);
    if config.cores_kept.is_none() {
        // It still runs after a first attempt.
        resident::watch(memory_bytes_max).map_err(|error| Failure::io("the memory thread", &error))?;
    }
    let is_on_disk = config.store.engine == StoreEngine::Disk;
    let store = is_on_disk.then(|| Arc::new(KvStore::new(node::store::options(config))));

    let mut frontend = ServiceOptions::default();
    frontend.replicas = config.replicas.clone();
    frontend.resources = config.resources;
    frontend.security = security;
    frontend.observer = Some(observer);
    frontend.catalog = Some(catalog);
    frontend.commit = Some(config.program.commit);
    frontend.limits_replies = true;
    frontend.lease_reads = config.lease_reads;
    let frontend = logdrive_redis::service_with_options(config.frontend.clone(), frontend);
    options.services.insert(0, node::opted_out(frontend.map_err(|error| frontend_failure(&error))?));
    let prefaulter = prefault::Prefaulter::start(config.engine.cores, memory_bytes_max);
    let engine = logdrive_redis::start_engine_on_any_executor(config.engine.clone(), store.clone(), options);
    drop(prefaulter);
    Ok(Launched { engine, store: store.map(|store| store as _) })
}

/// The smallest budgets for clients and scripts do not shrink with the limit, and a write on disk may load a whole collection.
fn warn_of_little_memory(config: &NodeConfig) {
    let memory_bytes_max = config.resources.memory_bytes_max;
    let store = if config.store.engine == StoreEngine::Disk { config.store.options.memory_bytes } else { 0 };
    let wanted_bytes = store + (u64::from(config.engine.cores) + 1) * MEMORY_STEP_BYTES;
    if (1..wanted_bytes).contains(&memory_bytes_max) {
        tracing::warn!(
            memory_bytes_max,
            wanted_bytes,
            "clients.memory_bytes_max is so low that large requests can exceed it by more than 15 %: raise it, or use fewer cores"
        );
    }
}
