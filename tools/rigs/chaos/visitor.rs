//! Makes each call of release 43ebe9e's client on a new cluster of `depot.rs`, and checks the results: `visitor ADDRESS...`.
//! `.ci/mixed-clients` runs one release's build of it against the other's nodes, so it uses nothing newer.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use logdrive_db::{Change, Client, Error, ErrorKind, Position};

/// Enough of them that a client of today would be told the cores of its ranges.
const ROUNDS: usize = 500;
const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

async fn visit() -> Result<(), Error> {
    let client = Client::connect(std::env::args().skip(1)).await?.with_timeout(Duration::from_secs(60));
    client.split_at(KEYS).await?;
    let mut feed = client.feed("visitor", "", None, None).await?;
    let adds = KEYS.repeat(ROUNDS).into_iter().map(|key| (key, "add"));
    client.write_each(adds).await.into_iter().try_for_each(|reply| reply.map(drop))?;
    for key in KEYS {
        assert_eq!(client.read(key, "get").await?, ROUNDS.to_string().as_bytes());
    }
    let mut commands = 0;
    while commands < ROUNDS * KEYS.len() {
        commands +=
            feed.next().await?.iter().filter(|change| matches!(change, Change::Command { .. })).count();
    }
    assert_eq!(commands, ROUNDS * KEYS.len());
    feed.ack(&feed.token()).await?;
    drop(feed);
    client.release_feed("visitor").await?;

    let (id, near) = (client.request_id("once").await?, client.nearest(&Position::default(), None));
    for _ in 0..2 {
        assert_eq!(near.write_with_id(id, "once", "add").await?, b"1");
        assert_eq!(near.read("once", "get").await?, b"1");
    }
    assert_eq!(client.write("a/", "reject x").await.map_err(|error| error.kind()), Err(ErrorKind::Rejected));

    let rows = Vec::from_iter((1_000..3_000).map(|at| (format!("row-{at}").into_bytes(), vec![7; 1_000])));
    client.load(rows.clone()).await?;
    let mut scan = client.scan("row-", None);
    for row in rows.into_iter().map(Some).chain([None]) {
        assert_eq!(scan.next().await?, row);
    }
    Ok(())
}

/// That release's `logdrive-db` has no executor among its dependencies.
fn main() -> Result<(), Error> {
    let mut visit = pin!(visit());
    loop {
        match visit.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => return result,
            Poll::Pending => std::thread::sleep(Duration::from_millis(1)),
        }
    }
}
