//! raft-engine, which raft-rs and openraft both use as the log that a node's groups share.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use raft_engine::{Config, Engine, MessageExt, ReadableSize};
use raft_proto::eraftpb::Entry;

use crate::outcome::exit_on_error;

/// The space within which `logdrive-bench run` recycles its log.
const BUDGET: ReadableSize = ReadableSize::gb(2);

/// Settings of raft-engine.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct LogOptions {
    /// MiB of log files to fill before the start, so that writes need not grow a file.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=2048))]
    pub prefill_mib: u64,
}

/// Tells raft-engine where an entry keeps its index.
#[derive(Clone)]
pub struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// Opens a log, and starts the thread that recycles its files until it is dropped.
pub fn open(directory: &Path, options: LogOptions) -> Result<Arc<Engine>> {
    let config = Config {
        dir: directory.to_str().context("raft-engine needs a --dir that is valid UTF-8")?.to_owned(),
        // The values are incompressible.
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize::mb(64),
        purge_threshold: BUDGET,
        prefill_for_recycle: options.prefill_mib > 0,
        prefill_limit: (options.prefill_mib > 0).then_some(ReadableSize::mb(options.prefill_mib)),
        ..Config::default()
    };
    let engine = Engine::open(config).with_context(|| format!("cannot open {}", directory.display()))?;
    let engine = Arc::new(engine);
    let weak = Arc::downgrade(&engine);
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(Duration::from_secs(1));
            let Some(engine) = weak.upgrade() else { return };
            exit_on_error(engine.purge_expired_files().context("cannot purge the log"));
        }
    });
    Ok(engine)
}
