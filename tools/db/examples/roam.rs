//! A checked load for the database in `shelf.rs`, in a cluster with regions. `docs/operate/regions.md` explains it.
//!
//! A value is the time at which it was sent, so each key's values only rise. It runs until its standard input ends.

use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use logdrive_db::{Client, Error, ErrorKind, Login, Position};

const KEYS: usize = 4;
const PAUSE: Duration = Duration::from_millis(5);

#[derive(Default)]
struct Tally {
    /// The latencies of writes, or the ages of values at their first sight.
    times: Vec<Duration>,
    failures: u64,
    recoveries: u64,
}

fn micros() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

fn age(value: u64) -> Duration {
    Duration::from_micros(micros().saturating_sub(value))
}

/// Reads a key, and fails with `Rejected` if it has less than `least`.
async fn read(client: &Client, key: &str, least: u64) -> Result<u64, Error> {
    let value = match client.read(key, "").await {
        Err(error) if error.kind() == ErrorKind::Rejected => 0,
        value => String::from_utf8_lossy(&value?).parse().map_err(Error::rejected)?,
    };
    if value < least {
        Err(Error::rejected(format!("{key} has gone back from {least} to {value}")))
    } else {
        Ok(value)
    }
}

/// The home has the last acknowledged write, and the nearest replica shows a writer its own.
async fn write(
    home: &Client,
    near: &Client,
    key: &str,
    last: &mut u64,
    tally: &mut Tally,
) -> Result<(), Error> {
    read(home, key, *last).await?;
    let id = home.request_id(key).await?;
    let value = micros().max(*last + 1);
    // A write that is left in doubt could still overtake the next.
    while let Err(error) = near.write_with_id(id, key, format!("put {value}")).await {
        if ![ErrorKind::Unknown, ErrorKind::Unavailable].contains(&error.kind()) || age(value).as_secs() > 120
        {
            return Err(error);
        }
        tally.failures += 1;
        tokio::time::sleep(PAUSE).await;
    }
    tally.times.push(age(value));
    *last = value;
    read(near, key, value).await.map(drop)
}

/// The nearest replica never shows less than another has.
async fn watch(near: &Client, key: &str, last: &mut u64, tally: &mut Tally) -> Result<(), Error> {
    let value = read(near, key, *last).await?;
    tally.times.extend((*last > 0 && value > *last).then(|| age(value)));
    *last = value;
    Ok(())
}

async fn roam(writes: bool, prefix: &str) -> Result<Tally, Error> {
    let nodes = std::env::var("SHELF").unwrap_or("127.0.0.1:7001".into());
    let home = Client::connect_as(nodes.split(','), Login::from_env()?).await?;
    let near = home.nearest(&Position::default(), None);
    let input = std::thread::spawn(|| std::io::copy(&mut std::io::stdin(), &mut std::io::sink()));
    let (mut values, mut tally) = ([0; KEYS], Tally::default());
    while !input.is_finished() {
        for (number, last) in values.iter_mut().enumerate() {
            let key = format!("{prefix}/{number}");
            let result = match writes {
                true => write(&home, &near, &key, last, &mut tally).await,
                false => watch(&near, &key, last, &mut tally).await,
            };
            match result.map_err(|error| (error.kind(), error)) {
                Ok(()) => {}
                Err((ErrorKind::Unavailable, _)) => tally.failures += 1,
                Err((ErrorKind::Lost, _)) => (tally.recoveries, *last) = (tally.recoveries + 1, 0),
                Err((_, error)) => return Err(error),
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    if tally.times.is_empty() {
        Err(Error::rejected("no write has succeeded or was seen"))
    } else {
        Ok(tally)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let words = Vec::from_iter(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()));
    let result = match &words[..] {
        [verb, prefix] if verb == "write" || verb == "watch" => roam(verb == "write", prefix).await,
        _ => Err(Error::rejected("usage: roam write PREFIX | watch PREFIX")),
    };
    let Ok(Tally { mut times, failures, recoveries }) =
        result.inspect_err(|error| eprintln!("roam {}: {error}", words.join(" ")))
    else {
        return ExitCode::FAILURE;
    };
    times.sort_unstable();
    let [p50, p99, max] = [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100]);
    println!(
        "{}: {} values, p50 {p50:.1?}, p99 {p99:.1?}, max {max:.1?}; {failures} calls failed, {recoveries} met a recovery",
        words.join(" "),
        times.len()
    );
    ExitCode::SUCCESS
}
