//! Collects a core's answers into the batches that the embedding API submitted.

use crate::api::{Completion, Error};
use crate::runtime::executor::reply::ReplySender;
use crate::runtime::shared::inbox::Outcome;

struct PendingBatch {
    outcomes: Vec<Option<Outcome>>,
    missing: usize,
    reply: ReplySender<Vec<Outcome>>,
}

/// The incomplete batches, indexed by the upper half of the token.
#[derive(Default)]
pub(crate) struct Batches {
    batches: Vec<Option<PendingBatch>>,
    free: Vec<u32>,
}

impl Batches {
    /// Starts a batch of `count` requests (at least one) and returns the first of their consecutive tokens.
    pub(crate) fn begin(&mut self, count: usize, reply: ReplySender<Vec<Outcome>>) -> u64 {
        let batch = PendingBatch { outcomes: vec![None; count], missing: count, reply };
        let index = match self.free.pop() {
            Some(index) => {
                self.batches[index as usize] = Some(batch);
                index
            }
            None => {
                self.batches.push(Some(batch));
                self.batches.len() as u32 - 1
            }
        };
        u64::from(index) << 32
    }

    /// Records one answer, and completes the batch if it was the last.
    pub(crate) fn answer(&mut self, completion: &Completion, bytes: &[u8]) {
        let (index, item) = ((completion.token >> 32) as u32, completion.token as u32 as usize);
        let Some(batch) = &mut self.batches[index as usize] else { return };
        let outcome = completion.result.map(|_| bytes.to_vec());
        if batch.outcomes[item].replace(outcome).is_none() {
            batch.missing -= 1;
        }
        if batch.missing == 0
            && let Some(batch) = self.batches[index as usize].take()
        {
            self.free.push(index);
            finish(batch);
        }
    }

    /// Completes all batches when the core stops. Unanswered requests may or may not commit.
    pub(crate) fn abandon(&mut self) {
        for batch in self.batches.drain(..).flatten() {
            finish(batch);
        }
        self.free.clear();
    }
}

fn finish(batch: PendingBatch) {
    let outcomes = batch.outcomes.into_iter().map(|o| o.unwrap_or(Err(Error::Indeterminate))).collect();
    batch.reply.send(outcomes);
}
