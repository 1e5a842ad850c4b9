//! SLOWLOG: commands that took long from arrival to reply. That includes waiting for a leader, the network and a majority's
//! disks, since the client waits for those too.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::backend::Backend;
use crate::commands::clients::Client;
use crate::commands::is;
use crate::connection::Connection;
use crate::context::CoreContext;
use crate::resp::request::{Arguments, decimal};

/// Commands slower than this are recorded.
pub(crate) const SLOW: Duration = Duration::from_millis(100);

/// The number of entries kept; the oldest are dropped.
const KEPT: usize = 128;

/// The limits on the number and size of an entry's arguments.
const ARGUMENTS_MAX: usize = 32;
const ARGUMENT_BYTES_MAX: usize = 128;

/// The default count of SLOWLOG GET.
const SHOWN: usize = 10;

/// A slow command.
#[derive(Clone, Debug)]
struct SlowEntry {
    id: u64,
    /// Seconds since 1970.
    at: u64,
    took: Duration,
    words: Vec<Vec<u8>>,
    client: String,
    client_name: Vec<u8>,
}

/// A node's slow log.
#[derive(Debug, Default)]
pub(crate) struct SlowLog {
    next: AtomicU64,
    kept: Mutex<VecDeque<SlowEntry>>,
}

impl SlowLog {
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
        // No code panics while holding this lock.
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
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
    let (mut rest, mut strings) = (body.get(start..).unwrap_or_default(), Vec::new());
    while let Some((len, behind)) = rest.split_first_chunk() {
        let Some((string, behind)) = behind.split_at_checked(u32::from_le_bytes(*len) as usize) else {
            break;
        };
        let is_text = !string.iter().any(|byte| *byte < b' ' && !byte.is_ascii_whitespace());
        strings.push(if is_text { string } else { b"(binary)" });
        rest = behind;
    }
    strings
}

impl Connection {
    /// SLOWLOG GET [count], LEN and RESET.
    pub(crate) fn slowlog_command<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        arguments: Arguments<'_>,
    ) {
        let (sub, shared) = (arguments.get(1), context.shared.clone());
        let mut kept = shared.slow.kept.lock().unwrap_or_else(PoisonError::into_inner);
        match arguments.len() {
            2 if is(sub, "len") => self.reply(context, |writer| writer.integer(kept.len() as i64)),
            2 if is(sub, "reset") => {
                kept.clear();
                self.ok(context);
            }
            2 | 3 if is(sub, "get") => {
                let count = if arguments.len() == 3 { decimal(arguments.get(2)) } else { Some(SHOWN as i64) };
                let count = match count {
                    Some(-1) => kept.len(),
                    Some(count @ 0..) => (count as usize).min(kept.len()),
                    _ => return self.error(context, "ERR count should be greater than or equal to -1"),
                };
                self.reply(context, |writer| {
                    writer.array(count);
                    for slow in kept.iter().take(count) {
                        writer.array(6);
                        writer.integer(slow.id as i64);
                        writer.integer(slow.at as i64);
                        writer.integer(slow.took.as_micros() as i64);
                        writer.array(slow.words.len());
                        slow.words.iter().for_each(|word| writer.bulk(word));
                        writer.bulk(&slow.client);
                        writer.bulk(&slow.client_name);
                    }
                });
            }
            _ => self.unknown_subcommand(context, arguments),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::fake::fixture;

    #[test]
    fn commands_that_took_long_are_kept_with_what_they_were_about() {
        let (mut fixture, key) = fixture();
        fixture.ask(key, "SET quick 1");
        fixture.send(key, format!("SET slow {}\r\n", "x".repeat(200)));
        fixture.pass(150);
        fixture.answer_all();
        fixture.received(key);
        assert_eq!(fixture.ask(key, "SLOWLOG LEN"), ":1\r\n");
        let slow = fixture.ask(key, "SLOWLOG GET");
        assert!(slow.contains("150000\r\n*3\r\n$3\r\nset\r\n$4\r\nslow\r\n"), "{slow}");
        assert!(slow.contains("x... (72 more bytes)"), "{slow}");
        assert_eq!(fixture.ask(key, "SLOWLOG RESET") + &fixture.ask(key, "SLOWLOG LEN"), "+OK\r\n:0\r\n");
    }
}
