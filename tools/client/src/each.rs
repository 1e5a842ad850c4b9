//! Many independent writes, which share one deadline while none is answered.
//!
//! The writes to a dead range soon fill the window. Well before the deadline, such a *stall* sets the rest for the silent ranges aside,
//! and gives the others a new window. A stall takes an eighth of the timeout, so at most nine windows are in flight.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use logdrive_rows::{Error, ErrorKind};

use crate::Client;

/// The size of the window.
const WRITES_MAX: usize = 256;

/// Each write is known by its place in `keys`.
struct Batch {
    keys: Vec<Vec<u8>>,
    unsent: VecDeque<usize>,
    /// Those in flight that were sent since the last stall.
    window: BTreeSet<usize>,
    /// They wait for an answer to a write that has stalled.
    set_aside: Vec<usize>,
}

impl Client {
    /// Runs any number of [writes](Client::write), many at a time, and returns one result for each. They are not atomic: they succeed
    /// independently, and in any order. It ends at most one timeout after the last answer. The rest of the writes to silent ranges fail with
    /// [`ErrorKind::Unavailable`] and are not sent, while those to other ranges go on.
    pub async fn write_each(
        &self,
        writes: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Vec<Result<Vec<u8>, Error>> {
        let (mut keys, mut waiting, mut results) = (Vec::new(), Vec::new(), Vec::new());
        for (key, command) in writes {
            keys.push(key.as_ref().to_vec());
            waiting.push(Some((key, command)));
            results.push(None);
        }
        let mut batch =
            Batch { unsent: (0..keys.len()).collect(), keys, window: BTreeSet::new(), set_aside: Vec::new() };
        let (mut running, mut answered_at, mut why) = (FuturesUnordered::new(), self.now(), String::new());
        let (stall, mut alarm) = (self.timeout / 8, None);
        let mut now = answered_at;
        loop {
            // A write just before the deadline would only end with an unknown outcome.
            let (deadline, may_send) = (answered_at + self.timeout, now <= answered_at + 6 * stall);
            while may_send
                && let Some(at) = batch.take_next()
                && let Some((key, command)) = waiting[at].take()
            {
                running.push(async move {
                    let (key, command) = (key.as_ref(), command.as_ref());
                    (at, self.write_by(key, command, deadline).await)
                });
            }
            let ended = if may_send && !batch.unsent.is_empty() {
                let (since, timer) = alarm.get_or_insert_with(|| (answered_at, Box::pin(self.sleep(stall))));
                let Either::Left((ended, _)) = select(running.next(), timer).await else {
                    if *since == answered_at {
                        batch.on_stall(self, deadline.min(self.now() + 2 * stall)).await;
                    }
                    (alarm, now) = (None, self.now());
                    continue;
                };
                ended
            } else {
                running.next().await
            };
            let Some((at, result)) = ended else { break };
            let has_stalled = !batch.window.remove(&at);
            now = self.now();
            match &result {
                Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Unknown) => {
                    why = error.to_string()
                }
                _ => {
                    answered_at = now;
                    if has_stalled {
                        batch.unsent.extend(batch.set_aside.drain(..));
                    }
                }
            }
            results[at] = Some(result);
        }
        let unsent = || {
            Error::new(
                ErrorKind::Unavailable,
                format_args!("not sent, because the requests before it got no answer ({why})"),
            )
        };
        results.into_iter().map(|it| it.unwrap_or_else(|| Err(unsent()))).collect()
    }
}

impl Batch {
    fn take_next(&mut self) -> Option<usize> {
        let at = self.unsent.pop_front_if(|_| self.window.len() < WRITES_MAX)?;
        self.window.insert(at);
        Some(at)
    }

    /// Empties the window, and sets aside the writes to its ranges. The other ranges take turns, so that any that is up soon answers.
    async fn on_stall(&mut self, client: &Client, deadline: Instant) {
        let Ok(ranges) = client.ranges() else { return };
        let (mut silent, mut counts, mut turns) = (BTreeSet::new(), BTreeMap::new(), Vec::new());
        for at in std::mem::take(&mut self.window) {
            let range = ranges.for_key(&self.keys[at]);
            if !silent.contains(&range.listed_group(deadline).await) {
                // It may have split into a dead range and a live one.
                range.list_again(deadline).await;
                silent.insert(range.listed_group(deadline).await);
            }
        }
        while let Some(at) = self.unsent.pop_front() {
            let group = ranges.for_key(&self.keys[at]).listed_group(deadline).await;
            if silent.contains(&group) {
                self.set_aside.push(at);
            } else {
                turns.push((*counts.entry(group).and_modify(|count| *count += 1).or_insert(0_usize), at));
            }
        }
        turns.sort_unstable();
        self.unsent.extend(turns.into_iter().map(|(_, at)| at));
    }
}

#[cfg(test)]
#[path = "each_tests.rs"]
mod tests;
