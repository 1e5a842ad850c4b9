//! Job queues on lists and on streams, with workers that block. A job is delivered at most once and in order, and is never lost.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};

use anyhow::{Context, Result, bail, ensure};

use super::load::Workload;
use super::tags::tags;
use crate::client::{Client, Command, Outcome, Reply, command};
use crate::options::Options;
use crate::report::{count, lock, now};

const QUEUES: usize = 4;
/// Some share a queue.
const WORKERS: usize = 6;
const BLOCK_MS: u32 = 500;

struct Queue {
    tag: String,
    is_stream: bool,
}

#[derive(Clone, Debug, Default)]
struct Job {
    queue: usize,
    /// When the push ran, if it was acknowledged.
    pushed: Option<Range<u64>>,
    is_refused: bool,
    /// When each request ran that delivered it.
    deliveries: Vec<Range<u64>>,
    /// A worker has tried to remove it, and whether that was acknowledged.
    removal: Option<bool>,
}

pub(crate) struct Queues {
    queues: Vec<Queue>,
    next_id: AtomicI64,
    jobs: Mutex<BTreeMap<i64, Job>>,
}

impl Queues {
    pub(crate) fn new(options: &Options) -> Queues {
        let tags = tags(options);
        // The last slots of a group are the first to go to another one.
        let queue = |at: usize| Queue {
            tag: tags[tags.len() - 1 - at * tags.len() / QUEUES].clone(),
            is_stream: at % 2 == 1,
        };
        Queues {
            queues: (0..QUEUES).map(queue).collect(),
            next_id: AtomicI64::new(1),
            jobs: Mutex::default(),
        }
    }

    fn produce(&self, client: &mut Client) -> Result<()> {
        let (id, at) = (self.next_id.fetch_add(1, Ordering::Relaxed), client.rng.usize(..QUEUES));
        let (queue, begun) = (&self.queues[at], now());
        self.note(id, |job| job.queue = at);
        match client.call(&queue.tag, queue.push(id)) {
            Outcome::Done(_) => self.note(id, |job| job.pushed = Some(begun..now())),
            Outcome::Refused(_) => self.note(id, |job| job.is_refused = true),
            Outcome::Unknown(_) => {}
        }
        Ok(())
    }

    fn work(&self, client: &mut Client, queue: &Queue) -> Result<()> {
        let begun = now();
        let outcome = client.call(&queue.tag, queue.take());
        let Some(reply) = outcome.reply().filter(|reply| **reply != Reply::Nil) else { return Ok(()) };
        let (id, removal) = queue.delivered(reply).with_context(|| format!("a worker got {reply:?}"))?;
        ensure!(lock(&self.jobs).contains_key(&id), "a worker got job {id}, which nobody has pushed");
        self.note(id, |job| job.deliveries.push(begun..now()));
        count("jobs", "delivered");
        match client.transaction(&queue.tag, &removal) {
            Outcome::Done(reply) if reply.numbers() != Some(vec![1; removal.len()]) => {
                bail!("job {id} was delivered, but {removal:?} gave {reply:?}")
            }
            Outcome::Refused(_) => {}
            outcome => self.note(id, |job| job.removal = Some(outcome.reply().is_some())),
        }
        Ok(())
    }

    fn note(&self, id: i64, change: impl FnOnce(&mut Job)) {
        change(lock(&self.jobs).entry(id).or_default());
    }
}

impl Queue {
    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.tag)
    }

    fn push(&self, id: i64) -> Command {
        match self.is_stream {
            true => command!["XADD", self.key("jobs"), "*", "id", id],
            false => command!["LPUSH", self.key("todo"), id],
        }
    }

    fn take(&self) -> Command {
        match self.is_stream {
            true => command![
                "XREADGROUP",
                "GROUP",
                "workers",
                "worker",
                "COUNT",
                1,
                "BLOCK",
                BLOCK_MS,
                "STREAMS",
                self.key("jobs"),
                ">"
            ],
            false => command![
                "BLMOVE",
                self.key("todo"),
                self.key("doing"),
                "RIGHT",
                "LEFT",
                f64::from(BLOCK_MS) / 1000.0
            ],
        }
    }

    /// The job in a reply to [`Queue::take`], and the commands that remove it.
    fn delivered(&self, reply: &Reply) -> Option<(i64, Vec<Command>)> {
        if !self.is_stream {
            return reply.number().map(|id| (id, vec![command!["LREM", self.key("doing"), 0, id]]));
        }
        let (entry, id) = stream_entry(reply.items().first()?.items().get(1)?.items().first()?)?;
        Some((
            id,
            vec![
                command!["XACK", self.key("jobs"), "workers", entry],
                command!["XDEL", self.key("jobs"), entry],
            ],
        ))
    }

    /// The jobs that are waiting or in progress.
    fn remaining(&self, client: &mut Client) -> Result<Vec<i64>> {
        let mut reads = ["todo", "doing"].map(|name| command!["LRANGE", self.key(name), 0, -1]).to_vec();
        reads.push(command!["XRANGE", self.key("jobs"), "-", "+"]);
        let replies = client.insist(&self.tag, &reads)?;
        let id = |item: &Reply| item.number().or_else(|| Some(stream_entry(item)?.1));
        let ids: Option<_> = replies.iter().flat_map(Reply::items).map(id).collect();
        ids.with_context(|| format!("the queue in {} is {replies:?}", self.tag))
    }
}

fn stream_entry(entry: &Reply) -> Option<(&str, i64)> {
    let [Reply::Text(entry), fields] = entry.items() else { return None };
    Some((entry, fields.items().get(1)?.number()?))
}

impl Workload for Queues {
    fn name(&self) -> &'static str {
        "queues"
    }

    fn pace(&self) -> (usize, u64) {
        (WORKERS + 1, 4)
    }

    fn prepare(&self, client: &mut Client) -> Result<()> {
        self.queues.iter().filter(|queue| queue.is_stream).try_for_each(|queue| {
            let create = command!["XGROUP", "CREATE", queue.key("jobs"), "workers", 0, "MKSTREAM"];
            client.insist(&queue.tag, &[create]).map(drop)
        })
    }

    fn step(&self, client: &mut Client, number: usize) -> Result<()> {
        if number == WORKERS {
            self.produce(client)
        } else {
            self.work(client, &self.queues[number % QUEUES])
        }
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        let remaining: Result<Vec<_>> = self.queues.iter().map(|queue| queue.remaining(client)).collect();
        check_jobs(&lock(&self.jobs), &remaining?.concat())
    }

    /// Queues a finished job again, which the check must notice.
    fn sabotage(&self, client: &mut Client) -> Result<()> {
        let jobs = lock(&self.jobs);
        let (id, job) =
            jobs.iter().find(|(_, job)| job.removal == Some(true)).context("no job is finished yet")?;
        let queue = &self.queues[job.queue];
        client.insist(&queue.tag, &[queue.push(*id)]).map(drop)
    }
}

fn check_jobs(jobs: &BTreeMap<i64, Job>, remaining: &[i64]) -> Result<()> {
    let mut queued = BTreeSet::new();
    for id in remaining {
        ensure!(
            jobs.contains_key(id) && queued.insert(id),
            "job {id} is queued more often than it was pushed"
        );
    }
    // The only producer pushes in the order of the ids.
    let mut latest_deliveries = [0; QUEUES];
    for (id, job) in jobs {
        let is_queued = queued.contains(id);
        ensure!(job.deliveries.len() <= 1, "job {id} was delivered twice: {job:?}");
        ensure!(
            !job.is_refused || !is_queued && job.deliveries.is_empty(),
            "job {id} exists, but was refused"
        );
        ensure!(!is_queued || job.removal != Some(true), "job {id} is still queued after its removal");
        let has_existed = job.pushed.is_some() || !job.deliveries.is_empty();
        ensure!(!has_existed || is_queued || job.removal.is_some(), "job {id} is lost: {job:?}");
        if let (Some(_), [delivery]) = (&job.pushed, &job.deliveries[..]) {
            let latest = &mut latest_deliveries[job.queue];
            ensure!(delivery.end >= *latest, "job {id} was delivered before an earlier one: {job:?}");
            *latest = delivery.start.max(*latest);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_valid(jobs: &[&Job], remaining: &[i64]) -> bool {
        check_jobs(&(1..).zip(jobs.iter().map(|job| (*job).clone())).collect(), remaining).is_ok()
    }

    #[test]
    fn lost_repeated_or_overtaken_job_is_a_violation() {
        let pushed = Job { pushed: Some(1..2), ..Job::default() };
        let finished = |times: &[u64]| Job {
            deliveries: times.iter().map(|at| *at..at + 1).collect(),
            removal: Some(true),
            ..pushed.clone()
        };
        assert!(is_valid(&[&finished(&[3]), &finished(&[5]), &pushed, &Job::default()], &[3]));
        assert!(!is_valid(&[&pushed], &[]), "lost");
        assert!(!is_valid(&[&pushed], &[1, 1]), "pushed twice");
        assert!(!is_valid(&[&finished(&[3, 5])], &[]), "delivered twice");
        assert!(!is_valid(&[&finished(&[3])], &[1]), "not removed");
        assert!(!is_valid(&[&finished(&[5]), &finished(&[3])], &[]), "overtaken");
        assert!(!is_valid(&[&Job { is_refused: true, ..Job::default() }], &[1]), "refused");
    }
}
