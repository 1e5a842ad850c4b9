//! A node: the machine, its metrics, and a thread that sweeps and ends locks for readers.

pub(crate) mod sweep;

use std::sync::Arc;
use std::time::Duration;

use futures_channel::mpsc;
use futures_util::future::{join, join_all};
use futures_util::{FutureExt, StreamExt};
use logdrive_db::{Machine, Server};

use crate::client::host::{self, Host};
use crate::client::link::Link;
use crate::client::locks;
use crate::format::keys::{DOMAINS, Domain};
use crate::machine::metrics::{Event, Metrics, SERIES};
use crate::machine::{BLOCKED_READS_MAX, BlockedRead, Versions};

/// The usual argument of [`server`]: ten minutes.
pub const RETENTION: Duration = Duration::from_secs(600);

/// How often a node asks whether a sweep is due.
const INTERVAL_MIN: Duration = Duration::from_millis(250);
const INTERVAL_MAX: Duration = Duration::from_secs(10);

/// A node for transactions. Old versions and outcomes stay for at least `retention`, and about twice that at most. So a transaction has
/// that long to run, and to be settled. If nodes differ, the shortest counts.
pub fn server(retention: Duration) -> Server {
    server_with(retention, |machine| machine)
}

/// For tests: [`server`] with a machine that forwards everything to the real one.
#[doc(hidden)]
pub fn server_with<M: Machine>(retention: Duration, wrap: impl FnOnce(Versions) -> M) -> Server {
    let (machine, blocked_reads) = Versions::new();
    let metrics = machine.metrics.clone();
    let mut server = Server::new(wrap(machine));
    for (series, (name, help)) in SERIES.into_iter().enumerate() {
        let metrics = metrics.clone();
        server = server.counter(name, help, move || metrics.get(series));
    }
    server.on_start(move |client| {
        Ok(host::spawn("txn-sweeper", serve(host::of_client(&client), retention, metrics, blocked_reads))?)
    })
}

/// Ends when the machine is dropped.
pub(crate) async fn serve(
    host: Arc<dyn Host>,
    retention: Duration,
    metrics: Arc<Metrics>,
    blocked_reads: mpsc::Receiver<BlockedRead>,
) {
    let (links, batchers): (Vec<_>, Vec<_>) =
        (0..DOMAINS).map(|domain| Link::new(host.clone(), Domain(domain))).unzip();
    let sweeps = Vec::from_iter(links.iter().map(|link| keep_sweeping(link, retention, &metrics)));
    let help = blocked_reads.for_each_concurrent(BLOCKED_READS_MAX, |BlockedRead { domain, key, start }| {
        // The node reads for itself, and so takes neither an expiry nor an outcome on trust.
        let calls = links[usize::from(domain.0)].within(sweep::TIMEOUT);
        async move { drop(locks::read(calls, &[key], start).await) }
    });
    futures_lite::future::or(help, join(join_all(batchers), join_all(sweeps)).map(drop)).await
}

async fn keep_sweeping(link: &Link, retention: Duration, metrics: &Metrics) {
    loop {
        link.host.sleep((retention / 4).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
        let Some(counter) = sweep::plan(link, retention).await else { continue };
        match sweep::run(link, counter).await {
            Ok(()) => metrics.add(Event::Sweep as usize, 1),
            Err(error) => {
                metrics.add(Event::SweepFailure as usize, 1);
                tracing::warn!(
                    "the sweep of domain {} is incomplete, and will be repeated: {error}",
                    link.domain.0
                );
            }
        }
    }
}
