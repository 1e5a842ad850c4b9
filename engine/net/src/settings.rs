//! The limits and timeouts of calls and their connections.

use std::time::Duration;

/// A node takes them from its `RuntimeSettings`, which describe them.
#[derive(Clone, Copy)]
pub struct Settings {
    pub connect_timeout: Duration,
    pub handshake_timeout: Duration,
    pub dial_backoff_min: Duration,
    pub dial_backoff_max: Duration,
    pub queue_requests_max: u32,
    pub queue_bytes_max: u64,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            connect_timeout: Duration::from_secs(2),
            handshake_timeout: Duration::from_secs(5),
            dial_backoff_min: Duration::from_millis(50),
            dial_backoff_max: Duration::from_secs(2),
            queue_requests_max: 16_384,
            queue_bytes_max: 16 << 20,
        }
    }
}
