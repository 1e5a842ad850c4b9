//! The `logdrive-db` program that the process test runs. The nightly upgrade also builds this file against release 43ebe9e, so it
//! uses nothing newer without the feature `spans`.
//!
//! | command | effect | reply |
//! |---|---|---|
//! | `put VALUE`, `delete` | writes or deletes the key's row | |
//! | `add` | increments it | its new value |
//! | `append VALUE` | increments it, stores the value in a row with that number, and deletes an old one | that number |
//! | `reject VALUE` | does the same, and then fails | |
//! | `spread NAME` | increments it, copies it to 80 rows, and adds the name to the latest ones, in the row after those | its new value |
//! | `push NUMBER` | adds a row with that number to the partition | |
//! | `pop` | deletes the partition's first row | its value, if any |
//! | `fill NUMBER` | sets that many rows of the partition to 0 | |
//! | `panic` | stops the range | |
//!
//! The query `get` returns the key's value, and `list` all values of its partition. Over a span, any command increments each row, and
//! any query returns their sum.

#![allow(unexpected_cfgs, reason = "that release has no such feature")]

use std::process::ExitCode;

use logdrive_db::{Error, Machine, Rows, RowsMut, Server};

/// How many appended values a partition keeps. The workload of ledgers knows this number.
const WINDOW: u64 = 16;
/// More rows than a commit writes under one lock. The workload of batches knows this number.
const FILLED_ROWS: u64 = 80;
const NAMES_KEPT: usize = 64;

struct Depot;

impl Machine for Depot {
    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        let command = str::from_utf8(command).map_err(Error::rejected)?;
        let (verb, value) = command.split_once(' ').unwrap_or((command, ""));
        let value = value.as_bytes();
        match verb {
            "put" => rows.put(key, value)?,
            "delete" => rows.delete(key)?,
            "add" => return Ok(increment(key, rows)?.to_string().into()),
            "append" => return Ok(append(key, value, rows)?.to_string().into()),
            "reject" => return append(key, value, rows).and(Err(Error::rejected("as asked"))),
            "spread" => return spread(key, value, rows),
            "push" => rows.put(&numbered(key, number(value)?), value)?,
            "pop" => {
                let first = rows.range(..).next().transpose()?;
                if let Some((key, value)) = first {
                    return rows.delete(&key).map(|()| value);
                }
            }
            "fill" => (0..number(value)?).try_for_each(|at| rows.put(&numbered(key, at), b"0"))?,
            "panic" => panic!("stopped on purpose"),
            _ => return Err(Error::rejected("no such command")),
        }
        Ok(Vec::new())
    }

    fn query(&self, key: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        match query {
            b"get" => Ok(rows.get(key)?.unwrap_or_default()),
            b"list" => {
                let values: Result<Vec<_>, Error> = rows.range(..).map(|row| Ok(row?.1)).collect();
                Ok(values?.join(&b' '))
            }
            _ => Err(Error::rejected("no such query")),
        }
    }

    #[cfg(feature = "spans")]
    fn apply_span(&self, _: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        let found = rows.range_rev(..).collect::<Result<Vec<_>, _>>()?;
        found.iter().try_for_each(|(key, _)| increment(key, rows).map(drop)).map(|()| Vec::new())
    }

    #[cfg(feature = "spans")]
    fn query_span(&self, _: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        Ok(rows.range(..).map(|row| number(&row?.1)).sum::<Result<u64, _>>()?.to_string().into())
    }

    fn partition<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        key.iter().position(|byte| *byte == b'/').map_or(key, |at| &key[..=at])
    }

    fn may_grow(&self, command: &[u8]) -> bool {
        !matches!(command, b"delete" | b"pop")
    }
}

fn append(key: &[u8], value: &[u8], rows: &mut RowsMut<'_>) -> Result<u64, Error> {
    let length = increment(key, rows)?;
    rows.put(&numbered(key, length), value)?;
    rows.delete(&numbered(key, length.saturating_sub(WINDOW)))?;
    Ok(length)
}

fn spread(key: &[u8], name: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
    let (count, last) = (increment(key, rows)?.to_string(), numbered(key, FILLED_ROWS));
    (0..FILLED_ROWS).try_for_each(|row| rows.put(&numbered(key, row), count.as_bytes()))?;
    let earlier = rows.get(&last)?.unwrap_or_default();
    let names = [name].into_iter().chain(earlier.split(|byte| *byte == b',')).take(NAMES_KEPT);
    rows.put(&last, &Vec::from_iter(names).join(&b',')).map(|()| count.into())
}

fn increment(key: &[u8], rows: &mut RowsMut<'_>) -> Result<u64, Error> {
    let sum = rows.get(key)?.map_or(Ok(0), |value| number(&value))?.saturating_add(1);
    rows.put(key, sum.to_string().as_bytes()).map(|()| sum)
}

fn numbered(partition: &[u8], number: u64) -> Vec<u8> {
    [partition, format!("{number:010}").as_bytes()].concat()
}

fn number(bytes: &[u8]) -> Result<u64, Error> {
    String::from_utf8_lossy(bytes).parse().map_err(Error::rejected)
}

fn main() -> ExitCode {
    Server::new(Depot).run()
}
