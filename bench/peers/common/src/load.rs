//! The options that every rival takes. They have the same names and meaning as in `logdrive-bench run`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Args, builder::RangedU64ValueParser};
use rustix::time::{ClockId, clock_gettime};

/// The size of every cluster.
pub const NODES: usize = 3;

/// A closed loop of writes.
#[derive(Args, Clone, Debug)]
pub struct Load {
    /// Directory for the data, which must not hold that of an earlier run.
    #[arg(long)]
    pub dir: PathBuf,
    /// Raft groups, each replicated on every node.
    #[arg(long, default_value_t = 1024, value_parser = within(NODES as u64, 1_000_000))]
    pub groups: usize,
    /// Clients, each with one write in flight.
    #[arg(long, default_value_t = 1024, value_parser = within(1, 1_000_000))]
    pub clients: usize,
    /// Size of a value, in bytes.
    #[arg(long, default_value_t = 128, value_parser = within(8, 1 << 20))]
    pub value: usize,
    /// Seconds under load before the measurement.
    #[arg(long, default_value = "1", value_parser = seconds)]
    pub warmup: Duration,
    /// Seconds to measure.
    #[arg(long, default_value = "3", value_parser = seconds)]
    pub seconds: Duration,
}

/// The measured time, which follows the warm-up.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    pub(crate) start: Instant,
    pub(crate) end: Instant,
}

/// The node that leads a group. Both count from 0.
pub fn leader_of(group: usize) -> usize {
    group % NODES
}

impl Load {
    /// Creates a node's directory.
    pub fn create_directory(&self, node: usize) -> Result<PathBuf> {
        let path = self.dir.join(format!("node-{}", node + 1));
        std::fs::create_dir_all(&self.dir)
            .and_then(|()| std::fs::create_dir(&path))
            .with_context(|| format!("cannot create {}; name a new directory with --dir", path.display()))?;
        Ok(path)
    }
}

impl Window {
    /// Starts the warm-up.
    pub fn open(load: &Load) -> Window {
        let start = Instant::now() + load.warmup;
        Window { start, end: start + load.seconds }
    }

    /// Sleeps until the window has ended, and returns the CPU time that this process used in it.
    pub fn watch(&self) -> Duration {
        let [before, after] = [self.start, self.end].map(|moment| {
            std::thread::sleep(moment.saturating_duration_since(Instant::now()));
            Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
        });
        after.saturating_sub(before)
    }
}

fn within(min: u64, max: u64) -> RangedU64ValueParser<usize> {
    (min..=max).into()
}

fn seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| (0.0..=1e6).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or("expected 0 to 1000000 seconds")
}
