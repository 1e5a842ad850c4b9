//! What a node starts with, besides its settings and its state machine.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use logdrive_wal::{DiskBackend, RingDisk};

use crate::core::ErasedDisk;
use crate::core::ExactTriggers;
use crate::core::stages::Sampling;
use crate::runtime::base::drives::Directories;
use crate::runtime::client::core_client::Service;
use crate::runtime::net::tls::PeerTls;
use crate::wire::program::Build;

/// Options for [`Engine::start_with_options`](crate::runtime::Engine::start_with_options). Start from the default and set fields.
#[non_exhaustive]
pub struct StartOptions {
    /// TLS between the nodes. The crate `logdrive-tls` provides it.
    pub tls: Option<Arc<dyn PeerTls>>,
    /// Each is called once on every core.
    pub services: Vec<Box<Service>>,
    /// Whether each core's thread has a glommio executor; true by default. Without one, a core saves three rings, a thread and their
    /// locked memory, and the node needs no watchdog and sends no signals. Any use of glommio on a core then aborts the process.
    ///
    /// Without services, a core waits in glommio only once it has seen its state machine use it, and looks for that five times a second.
    /// So the first such use on each core may be up to 0.4 s late. An empty service avoids that.
    ///
    /// glommio needs io_uring, so a node that runs without io_uring has none. If a service then uses glommio as it starts, the node fails
    /// with [`StartError::NeedsGlommio`](crate::runtime::StartError::NeedsGlommio); any later use aborts.
    pub glommio: bool,
    /// What does the disk I/O. By default that is io_uring, or threads where it is refused. A program that needs glommio should set
    /// [`DiskBackend::IoUring`], so that it does not start without.
    pub disk_backend: DiskBackend,
    /// Other drives for the logs, the snapshots and the store.
    pub directories: Directories,
    /// By core, the budgets of logs on drives of different sizes. They replace `budget_bytes` in the settings of the log.
    pub log_budgets: Vec<u64>,
    /// Set this to start a cluster from copies of its nodes' directories that were taken at different times, such as volume snapshots.
    /// Give every node the same name, and one that this cluster has not had before. A later start with that name is an ordinary one.
    ///
    /// The node no longer connects to nodes that knew the original, and takes the highest feature level. No group elects a leader until
    /// a [recovery](crate::maintenance) has ended, even if the node restarts without this option.
    pub from_copies: Option<String>,
    /// While small writes meet entries above 16 KiB that keep a log at its limit, those get at most this percentage of the log's time. In
    /// the rest, small writes wait for nothing. The default, 100, never pauses large writes; 0 counts as 1. Give all nodes the same value.
    pub large_write_percent: u8,
    /// Snapshot settings that the program has chosen, although they equal their defaults. None by default.
    pub exact_triggers: ExactTriggers,
    /// Derives each core's election timeout from the round trips, loss and pauses that it measures. It starts at the configured
    /// `election_base`, and stays between a fifth of that and ten times it. Nodes with and without this option can share a cluster.
    pub auto_timing: bool,
    /// Each core [compares](crate::runtime::Group::compare) the replicas of every group that it leads once in this time, or as often as 4 MiB
    /// of state per second allow. The default is six hours. Zero leaves comparisons to the program.
    pub compare_interval: Duration,
    /// Starts [`available_cores`](crate::runtime::available_cores) cores, whatever the settings say. With `pin_from`, they take physical
    /// cores before second threads, and fill one NUMA node before the next.
    ///
    /// If the data directory has another number and the change is refused, the node keeps that number and logs a warning. It is then not
    /// pinned if it has too few CPUs. Limits in the settings are per core, so the node's totals follow the machine.
    pub auto_cores: bool,
    /// Pins as `auto_cores` does, for a program that counts the cores itself.
    #[doc(hidden)]
    pub pin_by_topology: bool,
    /// Puts a disk of the program's around each log's, as the benchmark does to slow it down. That disk must signal its completions
    /// through the ring's eventfd.
    #[doc(hidden)]
    pub wrap_log_disk: Option<WrapDisk>,
    /// What a server says of its program.
    #[doc(hidden)]
    pub build: Build,
    /// Which requests are timed by stage. None by default.
    #[doc(hidden)]
    pub sampling: Sampling,
}

pub(crate) type WrapDisk = Arc<dyn Fn(RingDisk) -> ErasedDisk + Send + Sync>;

impl Default for StartOptions {
    fn default() -> StartOptions {
        StartOptions {
            tls: None,
            services: Vec::new(),
            glommio: true,
            disk_backend: DiskBackend::Auto,
            directories: Directories::default(),
            log_budgets: Vec::new(),
            from_copies: None,
            large_write_percent: 100,
            exact_triggers: ExactTriggers::default(),
            auto_timing: false,
            compare_interval: Duration::from_secs(6 * 3600),
            auto_cores: false,
            pin_by_topology: false,
            wrap_log_disk: None,
            build: Build::default(),
            sampling: Sampling::default(),
        }
    }
}

impl fmt::Debug for StartOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StartOptions")
            .field("glommio", &self.glommio)
            .field("disk_backend", &self.disk_backend)
            .finish_non_exhaustive()
    }
}
