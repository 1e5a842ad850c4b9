//! Where a peer is.
//!
//! Names are looked up for each dial, because they may move. But what interrupts a network often takes its name service with it: then the address that
//! was found last is dialled, and nobody waits for the service.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::panic::catch_unwind;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::clock;
use super::tasks::TaskSet;

/// How often it is looked whether the service has answered.
const LOOK: Duration = Duration::from_millis(2);

/// What is known of the address of one peer.
#[derive(Debug, Default)]
pub(crate) struct Whereabouts(Mutex<Found>);

#[derive(Debug, Default)]
struct Found {
    name: String,
    addresses: Option<Vec<SocketAddr>>,
    is_asking: bool,
}

impl Whereabouts {
    fn found(&self) -> MutexGuard<'_, Found> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The addresses that were found last, if they are those of `name`.
    fn known(&self, name: &str) -> Option<Vec<SocketAddr>> {
        let found = self.found();
        found.addresses.clone().filter(|_| found.name == name)
    }

    /// Whether the service is to be asked: one question is under way at most, for each takes a thread.
    fn begin(&self) -> bool {
        !std::mem::replace(&mut self.found().is_asking, true)
    }

    fn end(&self, name: &str, answer: Option<Vec<SocketAddr>>) {
        let mut found = self.found();
        found.is_asking = false;
        if answer.is_some() {
            (found.name, found.addresses) = (name.to_owned(), answer);
        }
    }
}

/// The addresses of `host:port`, at least one. If they were known before, the service has `patience` to say something else.
pub(crate) async fn look_up(
    tasks: &Rc<TaskSet>,
    place: &Arc<Whereabouts>,
    name: String,
    patience: Duration,
) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = name.parse() {
        return Ok(vec![address]);
    }
    if place.known(&name).is_none() {
        let answer = ask(name.clone()).await;
        place.end(&name, answer.as_ref().ok().cloned());
        return answer;
    }
    if place.begin() {
        let (place, name) = (place.clone(), name.clone());
        tasks.spawn(async move {
            let answer = ask(name.clone()).await;
            place.end(&name, answer.ok());
        });
    }
    let until = clock::now().after(patience);
    while place.found().is_asking && clock::now() < until {
        glommio::timer::sleep(LOOK).await;
    }
    place.known(&name).ok_or_else(|| nobody(&name))
}

async fn ask(name: String) -> io::Result<Vec<SocketAddr>> {
    let asked = name.clone();
    // A panic in the pool would leave this task waiting for ever.
    let found = glommio::executor()
        .spawn_blocking(move || catch_unwind(|| asked.to_socket_addrs().map(Vec::from_iter)))
        .await;
    match found {
        Ok(Ok(mut addresses)) if !addresses.is_empty() => {
            // A name service that rotates its answers must not undo the dialler's own rotation.
            addresses.sort_unstable();
            addresses.dedup();
            Ok(addresses)
        }
        Ok(Err(error)) => Err(io::Error::new(error.kind(), format!("cannot look up {name}: {error}"))),
        _ => Err(nobody(&name)),
    }
}

fn nobody(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("no address is known for {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_kept_while_the_service_does_not_answer_or_knows_nothing() {
        let (place, old, new) = (Whereabouts::default(), "10.0.0.1:9000", "10.0.0.2:9000");
        let found = |address: &str| Some(vec![address.parse().unwrap()]);
        assert!(place.begin() && !place.begin(), "one question at a time");
        place.end("a:9000", found(old));
        assert_eq!(place.known("a:9000"), found(old));
        assert_eq!(place.known("b:9000"), None, "the node has moved to another name");
        assert!(place.begin());
        assert_eq!(place.known("a:9000"), found(old));
        place.end("a:9000", None);
        assert_eq!(place.known("a:9000"), found(old));
        assert!(place.begin());
        place.end("a:9000", found(new));
        assert_eq!(place.known("a:9000"), found(new));
    }
}
