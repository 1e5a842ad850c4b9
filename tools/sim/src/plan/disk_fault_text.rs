//! The form of disk faults in fault files.

use serde::{Deserialize, Serialize};

/// The serialised form of a simulated disk fault.
#[derive(Serialize, Deserialize)]
#[serde(remote = "logdrive_wal::Fault", deny_unknown_fields)]
pub(crate) struct DiskFaultText {
    #[serde(with = "OpKindText")]
    on: logdrive_wal::OpKind,
    #[serde(default)]
    name_contains: String,
    #[serde(default)]
    durable: Option<bool>,
    #[serde(default)]
    skip: u32,
    times: u32,
    #[serde(with = "DiskFaultKindText")]
    what: logdrive_wal::FaultKind,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "logdrive_wal::OpKind")]
enum OpKindText {
    Open,
    Close,
    Write,
    Read,
    Sync,
    Rename,
    Unlink,
    SyncDir,
    List,
    Turn,
    Latency,
    Orphan,
    CachedBlock,
    CachedLength,
    CachedNames,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "logdrive_wal::FaultKind")]
pub(crate) enum DiskFaultKindText {
    Errno(i32),
    Forgets(i32),
    Short(u32),
    Delay(u64),
    Stall(u32),
    Lost,
    Torn { sectors: u64, errno: i32 },
    Flip { at: u32, mask: u8 },
    Garbage { sector: u32, seed: u32 },
    Misdirected { block: u32 },
    Stale,
    Overtakes(u32),
    Lands(u32),
    Keeps { sectors: u8 },
    KeepsLength,
    KeepsNames(u32),
}
