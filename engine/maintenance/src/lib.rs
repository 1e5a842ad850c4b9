//! Backups, restores, and the way back from a lost majority. `docs/operate/backup.md` is the manual.
//!
//! A coordinator is a blocking function that questions the nodes through a [`Transport`], such as
//! `Engine::transport`. It reads no clock of its own, so the simulator runs it too.
//!
//! A restore needs no running cluster, but a node's settings: see `runtime::restore`.

pub mod archive;
mod ask;
mod backup;
mod jump;
mod recover;
mod transport;
mod version;

use logdrive_formats::{api, ids, mutant, snapshot, wire};

pub use self::backup::{
    BackupError, BackupOptions, BackupProgress, BackupReport, MissingGroup, Obstacle, backup,
};
#[doc(hidden)]
pub use self::jump::jump;
pub use self::recover::{
    GroupRecovery, HinderedGroup, KeySpan, RecoverError, RecoverOptions, RecoveryPlan, SetAside,
    SplitArgument, plan_recovery, recover,
};
pub use self::transport::{Transport, TransportError};
pub use self::version::hold_version;
