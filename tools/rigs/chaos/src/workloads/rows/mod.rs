//! The workloads on rows, with the commands of `depot.rs`. Their final checks can also run whenever the load pauses.

mod batches;
mod bulk;
mod counters;
mod feeds;
mod ledgers;
mod loads;
mod queues;
mod spans;

use std::sync::Arc;

use anyhow::Result;

pub(crate) use self::bulk::Bulk;
pub(crate) use self::loads::LOADED_SUFFIX;
use super::load::Load;
use crate::options::{Mode, Options};

pub(crate) fn start(load: &mut Load, options: &Options) -> Result<()> {
    let (ledgers, loads) = (Arc::new(ledgers::Ledgers::new(options)), Arc::new(loads::Loads::new(options)));
    load.start(Arc::new(feeds::Feeds::new(ledgers.clone(), loads.clone())))?;
    load.start(loads)?;
    load.start(ledgers)?;
    load.start(Arc::new(batches::Batches::new(options)))?;
    if !matches!(options.mode, Mode::Upgrade | Mode::Life) {
        start_spans(load)?;
    }
    load.start(Arc::new(counters::Counters::new(options)))?;
    load.start(Arc::new(queues::Queues::new(options)))
}

/// They need feature level 8.
pub(crate) fn start_spans(load: &mut Load) -> Result<()> {
    load.start(Arc::new(spans::Spans::default()))
}
