//! Redis clients for a busy machine, where a process can stall and a leader can change at any moment.

use std::time::Duration;

use logdrive_testkit_base::wait::{retry, wait_for};
use redis::cluster::ClusterConnection;
use redis::{Cmd, ConnectionLike, RedisError, RedisResult, Value};

/// The client addresses of a cluster.
#[derive(Clone, Debug)]
pub struct Addresses(pub Vec<String>);

impl Addresses {
    /// A client that knows the whole cluster, as applications use it.
    pub fn client(&self) -> redis::cluster::ClusterConnection {
        let client = redis::cluster::ClusterClientBuilder::new(self.0.clone())
            .connection_timeout(Duration::from_secs(2))
            .response_timeout(Duration::from_secs(8))
            // By default the backoff doubles up to eleven minutes.
            .max_retry_wait(2_000)
            .build()
            .unwrap();
        wait_for("a connection to the cluster", || client.get_connection().ok())
    }
}

/// Whether an error reply can result from an election or from overload.
pub fn is_transient(reply: &str) -> bool {
    ["MOVED", "CLUSTERDOWN", "INDETERMINATE", "BUSY"].iter().any(|code| reply.starts_with(code))
}

/// Repeats an idempotent request until the outcome is final: a value, or an error reply that is not transient.
#[track_caller]
pub fn final_reply<T>(mut request: impl FnMut() -> RedisResult<T>) -> RedisResult<T> {
    retry("a final reply", || match request() {
        Err(error) if may_pass(&error) => Err(error),
        outcome => Ok(outcome),
    })
}

/// An error without a code is the client's own, such as a timeout.
fn may_pass(error: &RedisError) -> bool {
    error.code().is_none_or(is_transient)
}

/// A cluster client that applies [`final_reply`] to each single command, so a command may execute twice.
pub struct RetryingClient {
    addresses: Addresses,
    connection: ClusterConnection,
}

impl RetryingClient {
    pub fn new(addresses: &Addresses) -> RetryingClient {
        RetryingClient { addresses: addresses.clone(), connection: addresses.client() }
    }
}

impl ConnectionLike for RetryingClient {
    fn req_command(&mut self, command: &Cmd) -> RedisResult<Value> {
        final_reply(|| {
            let reply = command.query::<Value>(&mut self.connection);
            if reply.as_ref().is_err_and(may_pass) {
                // The slot map may be stale, and a late reply may still arrive.
                self.connection = self.addresses.client();
            }
            reply
        })
    }

    fn req_packed_command(&mut self, command: &[u8]) -> RedisResult<Value> {
        self.connection.req_packed_command(command)
    }

    fn req_packed_commands(
        &mut self,
        commands: &[u8],
        offset: usize,
        count: usize,
    ) -> RedisResult<Vec<Value>> {
        self.connection.req_packed_commands(commands, offset, count)
    }

    fn get_db(&self) -> i64 {
        self.connection.get_db()
    }

    fn check_connection(&mut self) -> bool {
        self.connection.check_connection()
    }

    fn is_open(&self) -> bool {
        self.connection.is_open()
    }
}
