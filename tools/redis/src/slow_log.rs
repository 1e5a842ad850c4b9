//! The commands that took long on a node.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use logdrive_shard::bytes::Reader;

use crate::clients::Client;

/// Commands slower than this are recorded.
pub(crate) const SLOW: Duration = Duration::from_millis(100);

/// The number of entries kept; the oldest are dropped.
const KEPT: usize = 128;

/// The limits on the number and size of an entry's arguments.
const ARGUMENTS_MAX: usize = 32;

const ARGUMENT_BYTES_MAX: usize = 128;

/// A slow command.
#[derive(Clone, Debug)]
pub(crate) struct SlowEntry {
    pub(crate) id: u64,
    /// Seconds since 1970.
    pub(crate) at: u64,
    pub(crate) took: Duration,
    pub(crate) words: Vec<Vec<u8>>,
    pub(crate) client: String,
    pub(crate) client_name: Vec<u8>,
}

/// A node's slow log.
#[derive(Debug, Default)]
pub(crate) struct SlowLog {
    next: AtomicU64,
    kept: Mutex<VecDeque<SlowEntry>>,
}

impl SlowLog {
    /// The entries, newest first.
    pub(crate) fn entries(&self) -> MutexGuard<'_, VecDeque<SlowEntry>> {
        // No code panics while holding this lock.
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a command. `body` is the encoded engine request.
    pub(crate) fn add(&self, client: &Client, took: Duration, name: &str, body: &[u8]) {
        let mut words = vec![name.as_bytes().to_vec()];
        let all = strings(body);
        words.extend(all.iter().take(ARGUMENTS_MAX).map(|word| shorten(word)));
        if all.len() > ARGUMENTS_MAX {
            words.push(format!("... ({} more arguments)", all.len() - ARGUMENTS_MAX).into_bytes());
        }
        #[allow(clippy::disallowed_methods, reason = "people want to know when it was")]
        let at = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let mut kept = self.entries();
        kept.push_front(SlowEntry {
            id,
            at,
            took,
            words,
            client: client.address(),
            client_name: shorten(client.name().as_bytes()),
        });
        kept.truncate(KEPT);
    }
}

fn shorten(word: &[u8]) -> Vec<u8> {
    match word.len().checked_sub(ARGUMENT_BYTES_MAX) {
        None | Some(0) => word.to_vec(),
        Some(more) => [&word[..ARGUMENT_BYTES_MAX], format!("... ({more} more bytes)").as_bytes()].concat(),
    }
}

/// Extracts the readable strings of an encoded command, query or script. From version 2, a timestamp precedes them.
fn strings(body: &[u8]) -> Vec<&[u8]> {
    let start = match body.first() {
        Some(1) => 3,
        Some(2 | 3) => 11,
        _ => crate::script_request::TEXTS_AT,
    };
    let (mut reader, mut strings) = (Reader::new(body.get(start..).unwrap_or_default()), Vec::new());
    while let Some(string) = reader.prefixed() {
        let is_text = !string.iter().any(|byte| *byte < b' ' && !byte.is_ascii_whitespace());
        strings.push(if is_text { string } else { b"(binary)" });
    }
    strings
}
