//! The cluster, the clock and threads. All other code of the client is deterministic.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_timer::Delay;
use futures_util::future::BoxFuture;
use logdrive_db::{Client, ReadPolicy};

use crate::error::{Error, ErrorKind};
use crate::format::requests::Class;

/// After this, a request's operations are sorted into batches anew.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const CATALOG_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) trait Host: Send + Sync {
    /// A command may run late or twice, whatever this returns.
    fn send(&self, class: Class, row: Vec<u8>, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Error>>;

    /// Where some ranges after `row` probably begin, in order. It leads past a range that does not answer.
    fn bounds_after(&self, row: Vec<u8>) -> BoxFuture<'_, Vec<Vec<u8>>>;

    /// Monotonic, from any origin.
    fn now(&self) -> Duration;

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()>;
}

struct Cluster {
    client: Client,
    origin: Instant,
}

#[allow(clippy::disallowed_methods, reason = "this is the client's clock")]
pub(crate) fn of_client(client: &Client) -> Arc<dyn Host> {
    // A copy or follower may lack a lock.
    let client = client.with_reads(ReadPolicy::Linearizable).with_timeout(REQUEST_TIMEOUT);
    Arc::new(Cluster { client, origin: Instant::now() })
}

pub(crate) fn spawn(name: &str, work: impl Future<Output = ()> + Send + 'static) -> Result<(), Error> {
    let thread = std::thread::Builder::new().name(name.into()).spawn(|| futures_lite::future::block_on(work));
    thread
        .map(drop)
        .map_err(|error| Error::new(ErrorKind::Failed, format!("cannot start the thread {name}: {error}")))
}

impl Host for Cluster {
    fn send(&self, class: Class, row: Vec<u8>, request: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, Error>> {
        Box::pin(async move {
            Ok(match class {
                Class::Query => self.client.read(row, request).await?,
                _ => self.client.write_idempotent(row, request).await?,
            })
        })
    }

    fn bounds_after(&self, row: Vec<u8>) -> BoxFuture<'_, Vec<Vec<u8>>> {
        Box::pin(async move {
            let Ok(ranges) = self.client.ranges() else { return Vec::new() };
            let listed =
                ranges.list_by(&row, self.origin + self.now() + CATALOG_TIMEOUT).await.unwrap_or_default();
            listed
                .into_iter()
                .filter_map(|range| Some(range.keys?.end?.to_vec()))
                .filter(|end| *end > row)
                .collect()
        })
    }

    fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        Box::pin(Delay::new(time))
    }
}
