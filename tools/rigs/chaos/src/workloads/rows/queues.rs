//! Queues of numbered rows. A command keeps its request id until it has an answer, so each job is taken exactly once and in order,
//! and no deleted row returns.

use std::ops::Range;
use std::sync::Mutex;

use anyhow::{Result, bail, ensure};
use logdrive_db::RequestId;

use crate::client::Client;
use crate::options::Options;
use crate::report::{lock, now};
use crate::workloads::linearizability::NEVER;
use crate::workloads::load::{Kept, Workload};
use crate::workloads::tags::tags;

const JOBS_MAX: u64 = 24;

pub(super) struct Queues(Vec<Mutex<Queue>>);

struct Queue {
    key: String,
    jobs: Range<u64>,
    /// What `jobs` was, each until a command was acknowledged at this time.
    past: Vec<(Range<u64>, u64)>,
    /// It gets its id a step before it is first sent, so that ids also meet splits and merges while they are new.
    next: Option<Request>,
}

struct Request {
    id: RequestId,
    command: String,
    reply: String,
    /// What it leaves.
    jobs: Range<u64>,
}

impl Queues {
    pub(super) fn new(options: &Options) -> Queues {
        let queue = |tag| Queue { key: format!("{tag}queue/"), jobs: 0..0, past: Vec::new(), next: None };
        Queues(tags(options).into_iter().map(queue).map(Mutex::new).collect())
    }
}

impl Workload for Queues {
    fn name(&self) -> &'static str {
        "queues"
    }

    fn pace(&self) -> (usize, u64) {
        (2, 20)
    }

    fn step(&self, client: &mut Client, _: usize) -> Result<()> {
        let Ok(mut queue) = self.0[client.rng.usize(..self.0.len())].try_lock() else { return Ok(()) };
        if let Some(Request { id, command, .. }) = &queue.next {
            let Ok(reply) = client.write_with_id(*id, &queue.key, command) else { return Ok(()) };
            queue.complete(&reply)?;
        }
        let Range { start, end } = queue.jobs;
        let (command, reply, jobs) = match client.rng.u64(..JOBS_MAX) < end - start {
            true => ("pop".to_owned(), start.to_string(), start + 1..end),
            false => (format!("push {end}"), String::new(), start..end + 1),
        };
        queue.next = client.request_id(&queue.key).ok().map(|id| Request { id, command, reply, jobs });
        Ok(())
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        for mut queue in self.0.iter().map(lock) {
            if let Queue { key, next: Some(Request { id, command, .. }), .. } = &*queue {
                let reply = client.persist(key, || client.write_with_id(*id, key, command))?;
                queue.complete(&reply)?;
            }
        }
        self.resume(client, &|_| NEVER)
    }

    fn resume(&self, client: &mut Client, kept: Kept<'_>) -> Result<()> {
        for mut queue in self.0.iter().map(lock) {
            let key = &queue.key.clone();
            let list = client.persist(key, || client.read(key, "list"))?;
            let (kept, next) = (kept(key), queue.next.take().map(|request| request.jobs));
            let earlier =
                queue.past.iter().rev().take_while(|(_, until)| *until >= kept).map(|(jobs, _)| jobs);
            let is_listed =
                |jobs: &Range<u64>| jobs.clone().map(Ok).eq(list.split_whitespace().map(str::parse));
            let found =
                [&queue.jobs].into_iter().chain(&next).chain(earlier).find(|jobs| is_listed(jobs)).cloned();
            let Some(jobs) = found else { bail!("{key} has the jobs [{list}], and not {:?}", queue.jobs) };
            queue.advance(jobs);
        }
        Ok(())
    }

    /// As if a deleted row had returned.
    fn sabotage(&self, client: &mut Client) -> Result<()> {
        Ok(client.write(&lock(&self.0[0]).key, "push 999999999").map(drop)?)
    }
}

impl Queue {
    fn complete(&mut self, reply: &str) -> Result<()> {
        let Some(request) = self.next.take() else { return Ok(()) };
        ensure!(
            reply == request.reply,
            "{} on {} with {:?} gave {reply:?}",
            request.command,
            self.key,
            self.jobs
        );
        self.advance(request.jobs);
        Ok(())
    }

    fn advance(&mut self, jobs: Range<u64>) {
        self.past.push((std::mem::replace(&mut self.jobs, jobs), now()));
    }
}
