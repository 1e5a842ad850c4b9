//! Writes that nobody reads: they wear out the logs, make the groups grow and shrink, and show whether the cluster serves.

use anyhow::{Context, Result, ensure};
use fastrand::Rng;

use super::load::Workload;
use super::tags::tags;
use crate::client::{Client, command};
use crate::options::Options;
use crate::report::{now, retry, seconds};

const KEYS_PER_TAG: u32 = 12;

/// The values are large for twice this long, and then small. Automatic placement follows with splits and merges.
const PHASE_S: f64 = 15.0;

pub(crate) struct Ballast {
    tags: Vec<String>,
    value: String,
    pace: (usize, u64),
}

impl Ballast {
    pub(crate) fn new(options: &Options) -> Ballast {
        // On rows, a feed receives all of it.
        let pace = if options.has_rows() { (1, 8) } else { (2, 3) };
        Ballast { pace, tags: tags(options), value: noise(&mut Rng::with_seed(options.seed), 8000) }
    }
}

impl Workload for Ballast {
    fn name(&self) -> &'static str {
        "ballast"
    }

    fn pace(&self) -> (usize, u64) {
        self.pace
    }

    fn step(&self, client: &mut Client, _: usize) -> Result<()> {
        let tag = &self.tags[client.rng.usize(..self.tags.len())];
        let key = format!("{tag}ballast{}", client.rng.u32(..KEYS_PER_TAG));
        let is_small = seconds(now()) % (3.0 * PHASE_S) > 2.0 * PHASE_S;
        _ = put(client, tag, &key, if is_small { "" } else { &self.value });
        Ok(())
    }
}

/// Text that hardly compresses.
pub(crate) fn noise(rng: &mut Rng, bytes: usize) -> String {
    (0..bytes).map(|_| rng.alphanumeric()).collect()
}

/// Waits until every range of slots has acknowledged a write, for at most `time` in all.
pub(crate) fn wait_for_service(client: &mut Client, time: std::time::Duration) -> Result<()> {
    let mut waiting = tags(client.options);
    retry(time, || {
        while let Some(tag) = waiting.last() {
            put(client, tag, &format!("{tag}probe"), &now().to_string())
                .with_context(|| format!("{tag} takes no write"))?;
            waiting.pop();
        }
        Ok(())
    })
}

fn put(client: &mut Client, tag: &str, key: &str, value: &str) -> Result<()> {
    if client.options.has_rows() {
        client.put(key, value)?;
    } else {
        let outcome = client.call(tag, command!["SET", key, value]);
        ensure!(outcome.reply().is_some(), "{outcome:?}");
    }
    Ok(())
}
