//! A node with `cores = "auto"` starts with the number that its data directory has if the change is refused.

use std::path::Path;

use logdrive::runtime::StartError;

use super::failures::start_failure;
use crate::base::failure::Failure;
use crate::config::{self, Machine, NodeConfig};

/// The configuration for another attempt after `error`, or the failure if there is none. Budgets, ports and counters all follow the
/// number of cores, so the file at `path` is read again.
pub(super) fn fall_back(path: &Path, failed: &NodeConfig, error: &StartError) -> Result<NodeConfig, Failure> {
    let recorded = error.recorded_cores().filter(|_| failed.auto_cores && failed.cores_kept.is_none());
    let cores = recorded.ok_or_else(|| start_failure(&failed.program, error))?;
    let (mut config, _) = config::load(&failed.program, path, Machine::Keeping { cores })?;
    (config.engine.bootstrap, config.engine.join) = (failed.engine.bootstrap, failed.engine.join);
    config.cores_kept = Some(format!("keeps {cores} core(s) instead of {}: {error}", failed.engine.cores));
    Ok(config)
}
