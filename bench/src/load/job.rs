//! What a generator is asked to do.

use serde::{Deserialize, Serialize};

use super::database::DatabaseJob;
use super::endpoint::Endpoint;
use super::{KEY_PREFIX, Workload};
use crate::cli::RunArgs;

const TIMEOUT_NANOS: u64 = 15_000_000_000;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct GeneratorJob {
    pub(crate) endpoint: Endpoint,
    /// Set if the endpoint is a gateway of this program: the number of its groups.
    pub(crate) groups: Option<u64>,
    /// The key prefix.
    pub(crate) prefix: String,
    pub(crate) workload: Workload,
    /// This generator's number, from 0, and how many share the load. They interleave their requests.
    pub(crate) number: u32,
    pub(crate) generators: u32,
    /// Connections per node.
    pub(crate) connections: usize,
    /// A connection that stays silent for this long is replaced.
    pub(crate) timeout_nanos: u64,
    /// Write every key first, so that reads find values.
    pub(crate) preload: bool,
    pub(crate) cpu: Option<usize>,
    /// Set if the target is a database. The endpoint then has only the login.
    pub(crate) database: Option<DatabaseJob>,
}

impl GeneratorJob {
    /// The job of a single generator that loads a server.
    pub(crate) fn new(arguments: &RunArgs, endpoint: Endpoint) -> GeneratorJob {
        GeneratorJob {
            endpoint,
            groups: None,
            prefix: KEY_PREFIX.to_owned(),
            workload: arguments.workload(),
            number: 0,
            generators: 1,
            connections: arguments.load.connections as usize,
            timeout_nanos: TIMEOUT_NANOS,
            preload: false,
            cpu: arguments.load.generator_cpu.map(usize::from),
            database: None,
        }
    }

    /// Whether values are read back. Behind a gateway, the nodes are compared with each other instead.
    pub(super) fn verifies(&self) -> bool {
        self.groups.is_none()
    }
}
