//! What the benchmark and its agent on a host say to each other, one JSON line each.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::environment::Environment;
use crate::report::ProbeReport;

/// An agent that hears nothing for this long ends its processes and removes its data.
pub(super) const LEASE: Duration = Duration::from_secs(15);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToAgent {
    /// Carries the sender's time, and renews the lease.
    Ping(u64),
    /// Starts this program with these arguments.
    Spawn {
        id: u32,
        arguments: Vec<String>,
    },
    Line {
        id: u32,
        line: String,
    },
    CloseInput {
        id: u32,
    },
    Signal {
        id: u32,
        signal: i32,
    },
    /// Answered with [`FromAgent::Answer`].
    Ask(Question),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Question {
    /// Answered with a [`HostFacts`]. The name is the host's, without a user.
    Identify(String),
    /// Creates the data directory inside this one, or empties it. Answered with an [`Environment`].
    Prepare(Option<PathBuf>),
    /// Answered with a list of [`ProbeReport`]s.
    Probe,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FromAgent {
    Pong { sent: u64, now: u64 },
    Line { id: u32, line: String },
    Ended { id: u32 },
    Answer(Result<serde_json::Value, String>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct HostFacts {
    /// Where the connection arrived, or else what the host's name resolves to there.
    pub(super) address: Option<IpAddr>,
    /// Equal on hosts that share a kernel.
    pub(super) boot_id: String,
}

/// A host in the results.
#[derive(Debug, Serialize)]
pub(crate) struct HostReport {
    pub(crate) name: String,
    pub(crate) environment: Environment,
    pub(crate) disk_probe: Vec<ProbeReport>,
}
