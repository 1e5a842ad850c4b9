//! Warnings that a node logs on its own initiative.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::diagnosis::report::Report;

/// The timing warning about one peer is logged at most this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How many consecutive samples must lack a majority before that is logged. Connecting takes a moment.
const MINORITY_SAMPLES: u64 = 3;

#[derive(Default)]
pub(super) struct Alarms {
    /// By peer.
    warned_at: BTreeMap<u32, Instant>,
    minority_samples: u64,
}

impl Alarms {
    pub(super) fn log_timing(&mut self, now: Instant, warnings: &BTreeMap<u32, String>) {
        self.warned_at.retain(|_, at| now - *at < WARNING_INTERVAL);
        for (peer, warning) in warnings {
            self.warned_at.entry(*peer).or_insert_with(|| {
                tracing::warn!("{warning}");
                now
            });
        }
    }

    pub(super) fn log_majority(&mut self, report: &Report) {
        let missing: Vec<u32> =
            report.peers.iter().filter(|peer| !peer.in_contact).map(|peer| peer.node).collect();
        if missing.len() * 2 > report.peers.len() {
            self.minority_samples += 1;
            if self.minority_samples == MINORITY_SAMPLES {
                tracing::warn!(
                    ?missing,
                    "no contact with a majority of the nodes: run `logdrive doctor` for details"
                );
            }
        } else if std::mem::take(&mut self.minority_samples) >= MINORITY_SAMPLES {
            tracing::info!("in contact with a majority of the nodes again");
        }
    }
}
