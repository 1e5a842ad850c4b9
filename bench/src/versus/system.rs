//! The systems that are compared, and the settings that are tried for each.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum System {
    /// The library.
    Logdrive,
    /// raft-rs on raft-engine, arranged as in TiKV.
    RaftRs,
    /// openraft on raft-engine.
    Openraft,
    /// The same writes and traffic without Raft.
    Limit,
    /// Three `logdrive` processes, through the Redis protocol.
    LogdriveServer,
    /// Three members, if etcd is installed.
    Etcd,
    /// One server with `appendfsync always`, if Redis is installed.
    Redis,
    /// The same with Valkey.
    Valkey,
}

impl System {
    pub(super) fn name(self) -> &'static str {
        match self {
            System::Logdrive => "logdrive",
            System::RaftRs => "raft-rs",
            System::Openraft => "openraft",
            System::Limit => "I/O limit",
            System::LogdriveServer => "logdrive server",
            System::Etcd => "etcd",
            System::Redis => "Redis",
            System::Valkey => "Valkey",
        }
    }

    /// The form of logdrive that this system is compared with: libraries with the library, servers with the server.
    pub(super) fn counterpart(self) -> System {
        match self {
            System::Logdrive | System::RaftRs | System::Openraft | System::Limit => System::Logdrive,
            _ => System::LogdriveServer,
        }
    }

    /// Only the libraries with a state machine run with real state and clients.
    pub(super) fn takes_part(self, is_real: bool) -> bool {
        !is_real || matches!(self, System::Logdrive | System::RaftRs | System::Openraft)
    }

    /// Its program in bench/peers.
    pub(super) fn peer(self) -> Option<&'static str> {
        match self {
            System::RaftRs => Some("peer-tikv-blocks"),
            System::Openraft => Some("peer-openraft"),
            System::Limit => Some("peer-pipeline-limit"),
            System::Etcd => Some("peer-etcd"),
            _ => None,
        }
    }

    /// The server program that it needs.
    pub(super) fn server(self) -> Option<&'static str> {
        match self {
            System::LogdriveServer => Some("logdrive"),
            System::Etcd => Some("etcd"),
            System::Redis => Some("redis-server"),
            System::Valkey => Some("valkey-server"),
            _ => None,
        }
    }

    /// Tuning adds each of these in turn, and keeps it if the rate rises. None weakens durability. logdrive's nodes are not tuned.
    pub(super) fn tuning_steps(self) -> &'static [Step] {
        use Step::{Load, Server};
        match self {
            System::Logdrive => &[],
            System::RaftRs => &[Load("--inline-writes"), Load("--prefill-mib 256")],
            System::Openraft => &[Load("--shared-runtime"), Load("--sequential"), Load("--prefill-mib 256")],
            System::Limit => &[Load("--writes-in-flight 2")],
            System::LogdriveServer => &[Load("--connections 1")],
            System::Etcd => &[Load("--connections 4"), Server(crate::etcd::TUNING)],
            System::Redis | System::Valkey => {
                &[Load("--connections 1"), Server("--io-threads 2 --io-threads-do-reads yes")]
            }
        }
    }
}

/// Options for the program that makes the load, or for the server.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Load(&'static str),
    Server(&'static str),
}

/// Tuning steps that have been taken.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    pub(super) load: String,
    pub(super) server: String,
}

impl Settings {
    pub(super) fn with(&self, step: Step) -> Settings {
        let mut settings = self.clone();
        match step {
            Step::Load(options) => settings.load += &format!(" {options}"),
            Step::Server(options) => settings.server += &format!(" {options}"),
        }
        settings
    }

    pub(super) fn describe(&self) -> String {
        format!("{}{}", self.load, self.server).trim().to_owned()
    }
}
