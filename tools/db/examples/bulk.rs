//! A node and its client for `.ci/large-store`. A partition has a megabyte of rows, which one command counts or deletes.

use std::process::ExitCode;

use logdrive_db::{Client, Error, Machine, Rows, RowsMut, Server};

const ROWS: u64 = 1000;
const PREFIX_BYTES: usize = 8;

struct Bulk;

impl Machine for Bulk {
    const NAME: &str = "bulk";

    fn apply(&self, _key: &[u8], _command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        for (key, _) in rows.range(..).collect::<Result<Vec<_>, _>>()? {
            rows.delete(&key)?;
        }
        Ok(Vec::new())
    }

    fn query(&self, _key: &[u8], _query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        Ok(rows.range(..).map(|row| row.map(|_| 1)).sum::<Result<u64, _>>()?.to_le_bytes().into())
    }

    fn partition<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        key.get(..PREFIX_BYTES).unwrap_or(key)
    }

    fn may_grow(&self, _command: &[u8]) -> bool {
        false
    }
}

fn key(row: u64) -> String {
    format!("{:0PREFIX_BYTES$}{:03}", row / ROWS, row % ROWS)
}

/// 1,000 bytes that do not compress.
fn value(row: u64) -> Vec<u8> {
    let mix = |n: u64| (n ^ n >> 31).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (0..125).flat_map(|word| mix(mix(125 * row + word)).to_le_bytes()).collect()
}

#[tokio::main(flavor = "current_thread")]
async fn ask(verb: &str, node: &str, from: &str, end: &str) -> Result<(), Error> {
    let first_row = |partition: &str| partition.parse().map(|it: u64| it * ROWS).map_err(Error::rejected);
    let (client, rows) = (Client::connect([node]).await?, first_row(from)?..first_row(end)?);
    if verb == "fill" {
        return client.load(rows.map(|row| (key(row), value(row)))).await.map(drop);
    }
    for key in rows.step_by(ROWS as usize).map(key) {
        if verb == "clear" {
            client.write(&key, "").await?;
        } else if client.read(&key, "").await? != ROWS.to_le_bytes() {
            return Err(Error::rejected(format!("the partition of {key} lacks rows")));
        }
    }
    Ok(())
}

fn main() -> ExitCode {
    match &Vec::from_iter(std::env::args())[..] {
        [_, verb, node, from, end] if ["fill", "count", "clear"].contains(&verb.as_str()) => {
            let Err(error) = ask(verb, node, from, end) else { return ExitCode::SUCCESS };
            eprintln!("{error}");
            ExitCode::FAILURE
        }
        _ => Server::new(Bulk).run(),
    }
}
