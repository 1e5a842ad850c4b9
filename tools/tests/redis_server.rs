//! A real Redis to compare answers with.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use logdrive_testkit::temp_dir;
use logdrive_testkit_base::child::Running;
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::eventually;

use crate::redis_common::{Client, Reply};

/// A local single-node Redis Cluster that stops with the test.
pub(crate) struct Redis {
    _process: Running,
    pub(crate) address: SocketAddr,
    _dir: tempfile::TempDir,
}

impl Redis {
    pub(crate) fn start() -> Redis {
        let redis = Redis::spawn("yes");
        let mut client = Client::connect(redis.address);
        assert_eq!(client.ask(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]), Reply::ok());
        eventually("Redis serves its slots", || (client.ask(&["GET", "a"]) == Reply::Nil).then_some(()));
        redis
    }

    /// The same without a cluster, so that it has several databases.
    pub(crate) fn start_alone() -> Redis {
        Redis::spawn("no")
    }

    fn spawn(cluster_enabled: &str) -> Redis {
        let (address, bus_port) = (SocketAddr::from(([127, 0, 0, 1], free_port())), free_port());
        let dir = temp_dir();
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--save", "", "--cluster-enabled", cluster_enabled]);
        command.args(["--port", &address.port().to_string(), "--cluster-port", &bus_port.to_string()]);
        command.arg("--dir").arg(dir.path()).stdout(Stdio::null()).stderr(Stdio::null());
        let redis = Redis {
            _process: Running(command.spawn().expect("this test needs redis-server")),
            address,
            _dir: dir,
        };
        eventually("Redis listens", || Client::try_connect(address));
        redis
    }

    /// Later versions differ in texts and details.
    pub(crate) fn is_7_0(&self) -> bool {
        Client::connect(self.address).ask(&["INFO", "server"]).text().contains("redis_version:7.0.")
    }
}
