//! The replies that wait for the coordinator of a backup or a recovery.

use std::collections::BTreeMap;

use logdrive::api::Error;

/// Marks the token of a coordinator's request.
const MAINTENANCE: u64 = 1 << 60;

#[derive(Default)]
pub(crate) struct MaintenanceReplies {
    requests: u64,
    by_token: BTreeMap<u64, Result<Vec<u8>, Error>>,
}

impl MaintenanceReplies {
    pub(crate) fn next_token(&mut self) -> u64 {
        self.requests += 1;
        MAINTENANCE | self.requests
    }

    pub(crate) fn add(&mut self, token: u64, reply: Result<Vec<u8>, Error>) {
        self.by_token.insert(token, reply);
    }

    pub(crate) fn take(&mut self, token: u64) -> Option<Result<Vec<u8>, Error>> {
        self.by_token.remove(&token)
    }

    /// Drops the replies that came too late.
    pub(crate) fn clear(&mut self) {
        self.by_token.clear();
    }
}

/// Whether a token belongs to a coordinator's request.
pub(crate) fn is_maintenance(token: u64) -> bool {
    token >> 60 == 1
}
