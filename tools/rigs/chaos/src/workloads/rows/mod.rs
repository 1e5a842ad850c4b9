//! The workloads on rows, with the commands of `depot.rs`. Their final checks can also run whenever the load pauses.

mod batches;
mod counters;
mod feeds;
mod ledgers;
mod loads;
mod queues;
mod spans;

use std::sync::Arc;

use anyhow::Result;

pub(crate) use self::loads::LOADED_SUFFIX;
use super::load::Load;
use crate::options::{Mode, Options};

pub(crate) fn start(load: &mut Load, options: &Options) -> Result<()> {
    let (ledgers, loads) = (Arc::new(ledgers::Ledgers::new(options)), Arc::new(loads::Loads::new(options)));
    load.start(Arc::new(feeds::Feeds::new(ledgers.clone(), loads.clone())))?;
    load.start(loads)?;
    load.start(ledgers)?;
    load.start(Arc::new(batches::Batches::new(options)))?;
    if options.mode != Mode::Upgrade {
        load.start(Arc::new(spans::Spans::default()))?;
    }
    load.start(Arc::new(counters::Counters::new(options)))?;
    load.start(Arc::new(queues::Queues::new(options)))
}
