//! Resolves peer host names.
//!
//! Every dial resolves the name again, because addresses change. A network outage often takes DNS down too,
//! so a slow or failed lookup falls back to the last known addresses.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::panic::catch_unwind;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use logdrive_shard::Moment;
use logdrive_threads::ThreadPool;

use crate::executor::{clock, sleep};

/// How often to check whether a lookup has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The last known addresses of one peer.
#[derive(Debug, Default)]
pub struct AddressCache(Mutex<Resolved>);

#[derive(Debug, Default)]
struct Resolved {
    name: String,
    addresses: Option<Vec<SocketAddr>>,
    is_resolving: bool,
    /// Why the last lookup failed.
    error: Option<io::Error>,
}

impl AddressCache {
    fn resolved(&self) -> MutexGuard<'_, Resolved> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The cached addresses, if they belong to `name`.
    fn known(&self, name: &str) -> Option<Vec<SocketAddr>> {
        let resolved = self.resolved();
        resolved.addresses.clone().filter(|_| resolved.name == name)
    }

    /// Returns true if the caller should start a lookup. Only one runs at a time, because each occupies a
    /// thread.
    fn begin(&self) -> bool {
        !std::mem::replace(&mut self.resolved().is_resolving, true)
    }

    fn end(&self, name: &str, answer: io::Result<Vec<SocketAddr>>) {
        let mut resolved = self.resolved();
        resolved.is_resolving = false;
        match answer {
            Ok(addresses) => {
                (resolved.name, resolved.addresses, resolved.error) = (name.to_owned(), Some(addresses), None)
            }
            Err(error) => resolved.error = Some(error),
        }
    }
}

/// Resolves `host:port` to at least one address. If addresses are cached, waits at most `timeout` for fresh
/// ones.
pub async fn look_up(
    cache: &Arc<AddressCache>,
    name: String,
    timeout: Duration,
) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = name.parse() {
        return Ok(vec![address]);
    }
    if cache.begin() {
        let (shared, asked) = (cache.clone(), name.clone());
        // A pool of its own, so that a lookup that hangs delays no other peer's.
        let thread = ThreadPool::on_demand("logdrive-lookup", 1);
        if let Err((error, _)) = thread.submit(move || shared.end(&asked, resolve(&asked))) {
            cache.end(&name, Err(error));
        }
    }
    let until = cache.known(&name).map_or(Moment::NEVER, |_| clock::now().after(timeout));
    while cache.resolved().is_resolving && clock::now() < until {
        sleep(POLL_INTERVAL).await;
    }
    cache.known(&name).ok_or_else(|| match &cache.resolved().error {
        Some(error) => io::Error::new(error.kind(), error.to_string()),
        None => not_found(&name),
    })
}

/// Blocks.
fn resolve(name: &str) -> io::Result<Vec<SocketAddr>> {
    // After a panic, the lookup would never end.
    match catch_unwind(|| name.to_socket_addrs().map(Vec::from_iter)) {
        Ok(Ok(mut addresses)) if !addresses.is_empty() => {
            // A name service that rotates its answers must not undo the dialler's own rotation.
            addresses.sort_unstable();
            addresses.dedup();
            Ok(addresses)
        }
        Ok(Err(error)) => Err(io::Error::new(error.kind(), format!("cannot look up {name}: {error}"))),
        _ => Err(not_found(name)),
    }
}

fn not_found(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("no address is known for {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_address_survives_slow_or_failed_lookup() {
        let (cache, old, new) = (AddressCache::default(), "10.0.0.1:9000", "10.0.0.2:9000");
        let resolved = |address: &str| Some(vec![address.parse().unwrap()]);
        let answer = |address| resolved(address).ok_or_else(|| not_found(address));
        assert!(cache.begin() && !cache.begin(), "one lookup at a time");
        cache.end("a:9000", answer(old));
        assert_eq!(cache.known("a:9000"), resolved(old));
        assert_eq!(cache.known("b:9000"), None, "the node has moved to another name");
        assert!(cache.begin());
        assert_eq!(cache.known("a:9000"), resolved(old));
        cache.end("a:9000", Err(not_found("a:9000")));
        assert_eq!(cache.known("a:9000"), resolved(old));
        assert!(cache.begin());
        cache.end("a:9000", answer(new));
        assert_eq!(cache.known("a:9000"), resolved(new));
    }
}
