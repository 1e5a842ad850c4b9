//! Retries for tests on a busy machine, where a process can stall and a leader can change at any moment.

use std::fmt::Display;
use std::time::Duration;

use redis::cluster::ClusterConnection;
use redis::{Cmd, ConnectionLike, RedisError, RedisResult, Value};

use super::cluster::{Addresses, now, patience};

/// How often [`rerun_if_disturbed`] runs a scenario at most.
const RUNS_MAX: u32 = 5;

/// Repeats `attempt` until it succeeds. Fails the test with the last error if it never does.
#[track_caller]
pub(crate) fn retry<T, E: Display>(what: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let deadline = now() + patience();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(now() < deadline, "waited {} s for {what}: {error}", patience().as_secs()),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Runs a scenario that proves nothing if a stall hits it at the wrong moment. It returns an error in that case and runs again.
/// A failed assertion fails the test at once, and one run must complete.
#[track_caller]
pub(crate) fn rerun_if_disturbed(mut scenario: impl FnMut() -> Result<(), String>) {
    let mut reasons = Vec::new();
    for _ in 0..RUNS_MAX {
        match scenario() {
            Ok(()) => return,
            Err(reason) => reasons.push(reason),
        }
    }
    panic!("no run completed: {reasons:#?}");
}

/// Whether an error reply can result from an election or from overload.
pub(crate) fn is_transient(reply: &str) -> bool {
    ["MOVED", "CLUSTERDOWN", "INDETERMINATE", "BUSY"].iter().any(|code| reply.starts_with(code))
}

/// Repeats an idempotent request until the outcome is final: a value, or an error reply that is not transient.
#[track_caller]
pub(crate) fn final_reply<T>(mut request: impl FnMut() -> RedisResult<T>) -> RedisResult<T> {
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
pub(crate) struct RetryingClient {
    addresses: Addresses,
    connection: ClusterConnection,
}

impl RetryingClient {
    pub(crate) fn new(addresses: &Addresses) -> RetryingClient {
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
