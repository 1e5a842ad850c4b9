//! The latency of other groups while one sleeps in `apply`.

use std::time::{Duration, Instant};

use logdrive::api::{ApplyEntry, Completions, DiskMachine, DiskResult, Replies};
use logdrive::runtime::CoreClient;
use logdrive_shard::GroupId;
use logdrive_store::{KvGroup, KvStore};

use crate::node::send;
use crate::workload::Workload;

const SLEEPER: u64 = 1;
/// The writes to other groups in one round.
const ROUND_WRITES: u64 = 16;
/// These rounds open the groups, and do not count.
const WARM_UP_ROUNDS: usize = 500;

/// A store whose first group sleeps for this long in each `apply`.
pub(crate) struct Sleepy(pub(crate) KvStore, pub(crate) Duration);

/// Writes in rounds, and keeps the sleeper busy from the middle of them. Returns the slowest round in microseconds, and some details.
pub(crate) async fn drive(client: &CoreClient, workload: &Workload) -> DiskResult<(f64, String)> {
    let (port, mut answers, mut buffer) = (client.open_port(), Completions::default(), Vec::new());
    let (mut started, mut rounds, mut sent) = (Instant::now(), Vec::new(), 0);
    let mut sleeping = None;
    while rounds.len() <= WARM_UP_ROUNDS || workload.includes(sent, started.elapsed()) {
        let (began, mut waiting) = (Instant::now(), ROUND_WRITES);
        if rounds.len() == WARM_UP_ROUNDS {
            started = began;
        }
        for n in 0..ROUND_WRITES {
            if n == ROUND_WRITES / 2 && sleeping.is_none() {
                send(&port, workload, sent, |_| SLEEPER, &mut buffer);
                (sleeping, sent) = (Some(sent), sent + 1);
            }
            send(&port, workload, sent, |group| group.max(SLEEPER + 1), &mut buffer);
            sent += 1;
        }
        while waiting > 0 {
            port.answers(&mut answers).await;
            for (answer, _) in answers.iter() {
                answer.result?;
                waiting -= u64::from(sleeping.take_if(|token| *token == answer.token).is_none());
            }
        }
        rounds.push(began.elapsed().as_micros());
        client.sleep(Duration::from_millis(1)).await;
    }
    let rounds = &mut rounds[WARM_UP_ROUNDS..];
    rounds.sort_unstable();
    let [median, p99, slowest] = [50, 99, 100].map(|percent| rounds[(rounds.len() - 1) * percent / 100]);
    Ok((slowest as f64, format!("median {median}, p99 {p99}, {} rounds; ", rounds.len())))
}

impl DiskMachine for Sleepy {
    type Group = KvGroup;

    logdrive::api::forward_disk_machine! { to 0, except [apply] }

    fn apply(
        &self,
        group: &mut KvGroup,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        if entries.iter().any(|entry| entry.group == GroupId(SLEEPER)) {
            std::thread::sleep(self.1);
        }
        self.0.apply(group, entries, replies)
    }
}
