//! A real Redis to compare answers with.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use crate::process::cluster::free_port;
use crate::redis_common::{Client, Reply, eventually};

/// A local single-node Redis Cluster that stops with the test.
pub(crate) struct Redis {
    process: Child,
    pub(crate) address: SocketAddr,
    _dir: tempfile::TempDir,
}

impl Redis {
    /// `None` unless Redis 7 is installed.
    pub(crate) fn start() -> Option<Redis> {
        let version = Command::new("redis-server").arg("--version").output().ok()?.stdout;
        if !version.starts_with(b"Redis server v=7.") {
            return None;
        }
        let (address, bus_port) = (SocketAddr::from(([127, 0, 0, 1], free_port())), free_port());
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--save", "", "--cluster-enabled", "yes"]);
        command.args(["--port", &address.port().to_string(), "--cluster-port", &bus_port.to_string()]);
        command.arg("--dir").arg(dir.path()).stdout(Stdio::null()).stderr(Stdio::null());
        let redis = Redis { process: command.spawn().ok()?, address, _dir: dir };
        let mut client = eventually("Redis listens", || Client::try_connect(address));
        assert_eq!(client.ask(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]), Reply::ok());
        eventually("Redis serves its slots", || (client.ask(&["GET", "a"]) == Reply::Nil).then_some(()));
        Some(redis)
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        // It may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
