//! Spare connections: a few beyond the limit, so that `logdrive status`, `doctor` and `backup` reach a node that is full.
//!
//! Only its requests show who has connected. So a spare connection is on trial until it sends `LOGDRIVE`, and any request that the admin
//! commands would not send gets the refusal. A new connection displaces one on trial, so idle sockets cannot keep the places.

use std::fmt;
use std::time::Duration;

use logdrive_shard::Moment;

use crate::resp::request::{Arguments, is};

/// Per core. As many are accepted before the first of them is read.
pub const SPARES_MAX: usize = 16;
/// Enough for a TLS handshake and a login.
const TRIAL: Duration = Duration::from_secs(5);
/// How long an admin command keeps its place between requests.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The limit that a client has met. It displays as the error reply.
#[derive(Clone, Copy, Debug)]
pub enum Full {
    Connections,
    Files { reserved: u32 },
}

impl fmt::Display for Full {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ERR max number of clients reached")?;
        match self {
            Full::Connections => Ok(()),
            Full::Files { reserved } => {
                write!(
                    f,
                    ": the last {reserved} file descriptors are reserved for the log; raise `ulimit -n`"
                )
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Spare {
    pub full: Full,
    pub is_on_trial: bool,
    pub deadline: Moment,
}

impl Spare {
    pub fn new(now: Moment, full: Full) -> Spare {
        Spare { full, is_on_trial: true, deadline: now.after(TRIAL) }
    }

    /// Whether the request may run. It still needs its rights.
    pub fn admits(&mut self, now: Moment, arguments: Arguments<'_>, is_logged_in: bool) -> bool {
        let word_is = |at, name| arguments.from(at).next().is_some_and(|word| is(word, name));
        if word_is(0, "logdrive") && is_logged_in {
            self.renew(now);
        }
        word_is(0, "logdrive")
            || word_is(0, "auth")
            || word_is(0, "cluster") && word_is(1, "nodes")
            || word_is(0, "ping") && !self.is_on_trial
    }

    pub fn renew(&mut self, now: Moment) {
        (self.is_on_trial, self.deadline) = (false, now.after(IDLE_MAX));
    }
}
