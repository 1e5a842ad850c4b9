//! What a generator needs from the client of a protocol.

use anyhow::Result;

use super::recorder::RunTotals;
use super::request::LoadRequest;
use super::requests::RequestMix;

pub(super) trait Driver {
    /// Queues the next request.
    fn start_next(&mut self, mix: &mut RequestMix, due: u64, now: u64) -> Result<()>;

    /// Sends queued requests, waits for replies no later than `until`, and appends the requests that have ended to `done`.
    fn poll(&mut self, until: u64, done: &mut Vec<LoadRequest>) -> Result<()>;

    /// The number of busy clients.
    fn outstanding(&self) -> usize;

    /// Until [`Driver::abandon`], only finishes the requests that are already on their way.
    fn stop_sending(&mut self) {}

    /// If any replies are awaited, when the last one came.
    fn last_reply(&self) -> Option<u64>;

    /// Abandons all outstanding requests and returns them.
    fn abandon(&mut self) -> Vec<LoadRequest>;

    fn totals(&mut self) -> &mut RunTotals;

    /// Why the first request has failed.
    fn first_error(&self) -> Option<&String> {
        None
    }
}
