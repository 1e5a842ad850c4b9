//! The real client and machine on a simulated cluster, and once on a real node.

mod cases;
mod faults;
mod formats;
mod hermitage;
mod node;
mod world;

use crate::{Database, Error, ErrorKind, Transaction};

async fn put(db: &Database, pairs: &[(&str, &str)]) -> Result<(), Error> {
    db.run(|tx| async move { pairs.iter().try_for_each(|(key, value)| tx.put(key, value)) }).await
}

/// An absent key reads as "".
async fn get(tx: &Transaction, key: &str) -> String {
    String::from_utf8(tx.get(key).await.unwrap().unwrap_or_default()).unwrap()
}

fn text(pairs: Vec<(Vec<u8>, Vec<u8>)>) -> String {
    Vec::from_iter(
        pairs.iter().map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii())),
    )
    .join(" ")
}

async fn all(tx: &Transaction) -> String {
    text(tx.scan("", None, usize::MAX).await.unwrap())
}

async fn dump(db: &Database) -> String {
    text(db.run(|tx| async move { tx.scan("", None, usize::MAX).await }).await.unwrap())
}

#[track_caller]
fn kind<T>(result: Result<T, Error>) -> ErrorKind {
    result.err().expect("an error").kind()
}

fn dying_at(db: &Database, last: &'static str) -> Database {
    db.with_step_hook(move |step, _| step != last)
}

async fn transfer(db: &Database, from: u64, to: u64) -> Result<(), Error> {
    db.run(|tx| async move {
        for (account, amount) in [(from.to_string(), -1), (to.to_string(), 1)] {
            let balance =
                tx.get(&account).await?.map_or(0, |it| str::from_utf8(&it).unwrap().parse().unwrap());
            tx.put(account, (balance + amount).to_string())?;
        }
        Ok(())
    })
    .await
}
