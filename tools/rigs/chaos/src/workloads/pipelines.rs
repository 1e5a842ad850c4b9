//! A pipeline's commands on one slot take effect in order, also when one of them meets a key that has just expired.

use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::load::Workload;
use super::tags::tags;
use crate::client::{Client, Command, Outcome, Reply, command};
use crate::options::Options;
use crate::report::lock;

/// The renewals of the flag in one step.
const RENEWALS: usize = 4;

pub(crate) struct Pipelines {
    tags: Vec<String>,
    reader: Mutex<Option<Client>>,
}

impl Pipelines {
    pub(crate) fn new(options: &Options) -> Pipelines {
        Pipelines { tags: tags(options), reader: Mutex::default() }
    }

    /// The flag is a copy of a counter that lives for milliseconds. Both are read while they are renewed.
    fn read_beside_renewals(&self, writer: &mut Client, tag: &str) -> Result<()> {
        let mut reader = lock(&self.reader);
        let new_reader = || Client::new(self.name(), writer.options, &writer.directory, writer.rng.fork());
        let reader = reader.get_or_insert_with(new_reader);
        let (counter, flag) = (format!("{tag}version"), format!("{tag}flag"));
        let reads = [&flag, &counter, &flag, &counter].map(|key| command!["GET", key]);
        let mut acknowledged = 0;
        for _ in 0..RENEWALS {
            let lifetime_ms = writer.rng.u32(1..6);
            let renewal = [
                command!["INCR", counter],
                command!["COPY", counter, flag, "REPLACE"],
                command!["PEXPIRE", flag, lifetime_ms],
            ];
            std::thread::sleep(Duration::from_micros(writer.rng.u64(..4000)));
            let (read, renewed) = std::thread::scope(|threads| {
                let renewed = threads.spawn(|| {
                    std::thread::sleep(Duration::from_micros(writer.rng.u64(..600)));
                    writer.transaction(tag, &renewal)
                });
                (reader.pipeline(tag, &reads), renewed.join())
            });
            check_order(acknowledged, &reads, &read)?;
            let renewed = renewed.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            acknowledged =
                renewed.reply().and_then(|reply| reply.items().first()?.number()).unwrap_or(acknowledged);
        }
        Ok(())
    }
}

impl Workload for Pipelines {
    fn name(&self) -> &'static str {
        "pipelines"
    }

    fn pace(&self) -> (usize, u64) {
        (3, 10)
    }

    fn step(&self, client: &mut Client, number: usize) -> Result<()> {
        let tag = &self.tags[client.rng.usize(..self.tags.len())];
        if number == 0 {
            return self.read_beside_renewals(client, tag);
        }
        let key = format!("{tag}sequence");
        let draw = |_| match client.rng.u32(..8) {
            0 => command!["EVAL", "return redis.call('incr', KEYS[1])", 1, key],
            1..4 => command!["INCR", key],
            _ => command!["GET", key],
        };
        let commands: Vec<Command> = (0..6).map(draw).collect();
        check_order(0, &commands, &client.pipeline(tag, &commands))
    }
}

/// Each command reads or increments a counter that was at least `lowest` before.
fn check_order(mut lowest: i64, commands: &[Command], outcomes: &[Outcome]) -> Result<()> {
    for (command, outcome) in commands.iter().zip(outcomes) {
        let Some(reply) = outcome.reply().filter(|reply| **reply != Reply::Nil) else { continue };
        let (value, least) = (reply.number().unwrap_or(-1), lowest + i64::from(command[0] != "GET"));
        ensure!(value >= least, "a pipeline went back from {lowest}: {commands:?} gave {outcomes:?}");
        lowest = value;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(lowest: i64, steps: &[(&str, i64)]) -> Result<()> {
        let step = |&(name, value): &(&str, i64)| (command![name], Outcome::Done(Reply::Integer(value)));
        let (commands, outcomes): (Vec<_>, Vec<_>) = steps.iter().map(step).unzip();
        check_order(lowest, &commands, &outcomes)
    }

    #[test]
    fn reordered_pipeline_is_a_violation() {
        assert!(check(4, &[("GET", 4), ("INCR", 5), ("GET", 7), ("GET", 7)]).is_ok());
        assert!(check(4, &[("GET", 3)]).is_err(), "a read missed an acknowledged write");
        assert!(check(0, &[("GET", 5), ("GET", 4)]).is_err(), "a read went back");
        assert!(check(0, &[("GET", 5), ("INCR", 5)]).is_err(), "a read saw the write behind it");
    }
}
