//! Keys that are constants of the engine. Released versions accepted them, so they still load and apply, with a note.

use toml::Spanned;

use crate::check::Check;
use crate::snapshots::Snapshots;
use crate::tables::{Limits, Log};

impl Check<'_> {
    /// Notes each internal key that the file sets.
    pub fn internal_keys(&mut self, log: &Log, snapshots: &Snapshots, limits: &Limits) {
        self.internal("log.reclaim_patience_ms", &log.reclaim_patience_ms);
        self.internal("log.rewrite_bytes", &log.rewrite_bytes);
        self.internal("snapshots.slice_bytes", &snapshots.slice_bytes);
        self.internal("snapshots.slice_time_us", &snapshots.slice_time_us);
        self.internal("snapshots.slice_interval_us", &snapshots.slice_interval_us);
        self.internal("snapshots.loads_at_once", &snapshots.loads_at_once);
        self.internal("limits.append_bytes", &limits.append_bytes);
    }

    fn internal<T>(&mut self, key: &str, written: &Option<Spanned<T>>) {
        if let Some(written) = written {
            self.warn(written.span(), format!("`{key}` is an internal constant and needs no tuning"))
                .set_help("this value still applies; delete the line to use the built-in one");
        }
    }
}
