//! A cluster of one node with one core, and its load. A write is acknowledged once it is durable in the log and applied.

use std::convert::identity;
use std::time::{Duration, Instant};

use logdrive::api::{Completions, DiskResult, ReadPolicy};
use logdrive::kv::{Command, Condition, KvMachine, Query, Reply};
use logdrive::runtime::{CoreClient, Engine, Port, Service};
use logdrive_shard::GroupId;
use logdrive_store::KvStore;
use logdrive_testkit::launcher::lone_node;

use crate::sleep::{self, Sleepy};
use crate::workload::Workload;
use crate::{Phase, finish};

const PAUSE: Duration = Duration::from_millis(10);
/// A phase fails if all requests are refused for this long.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn run(workload: Workload) -> DiskResult<()> {
    let (booted, phase, store) = (Instant::now(), workload.phase, KvStore::new(workload.options()));
    let settings = lone_node(&std::env::current_dir()?, workload.args.groups)?;
    let (sender, outcome) = std::sync::mpsc::channel();
    let load: Box<Service> = Box::new(move |client| {
        client.opt_out_of_glommio();
        let (workload, sender) = (workload.clone(), sender.clone());
        Box::pin(async move {
            while !(1..=workload.args.groups).all(|group| client.leader_of(GroupId(group)).is_some()) {
                client.sleep(PAUSE).await;
            }
            drop(sender.send(match phase {
                Phase::Awake | Phase::Asleep => sleep::drive(&client, &workload).await,
                _ => drive(&client, &workload).await.map(|rate| (rate, String::new())),
            }));
        })
    });
    let _engine = match phase {
        Phase::Memory => Engine::start(settings, |_| KvMachine::new(), vec![load])?,
        Phase::Awake | Phase::Asleep => {
            let sleep = Duration::from_secs((phase == Phase::Asleep).into());
            Engine::start_on_disk(settings, None, Sleepy(store, sleep), vec![load])?
        }
        _ => Engine::start_on_disk(settings, None, store, vec![load])?,
    };
    let (figure, details) = outcome.recv()??;
    let is_timed = matches!(phase, Phase::Empty | Phase::Restart);
    finish(if is_timed { booted.elapsed().as_secs_f64() * 1e3 } else { figure }, &details)
}

/// Sends the phase's requests, checks their replies, and returns their rate.
async fn drive(client: &CoreClient, workload: &Workload) -> DiskResult<f64> {
    let args = &workload.args;
    let (port, mut answers, mut buffer) = (client.open_port(), Completions::default(), Vec::new());
    let (started, mut progressed, mut sent, mut done) = (Instant::now(), Duration::ZERO, 0, 0);
    loop {
        let elapsed = started.elapsed();
        let due = if workload.phase == Phase::Soak { (elapsed * args.soak_rate).as_secs() } else { u64::MAX };
        while sent < due.min(done + args.in_flight) && workload.includes(sent, elapsed) {
            send(&port, workload, sent, identity, &mut buffer);
            sent += 1;
        }
        if sent == done && !workload.includes(sent, elapsed) {
            return Ok(done as f64 / elapsed.as_secs_f64());
        }
        answers.clear();
        if sent > done {
            port.answers(&mut answers).await;
        }
        if workload.phase == Phase::Soak || answers.iter().all(|(answer, _)| answer.result.is_err()) {
            client.sleep(PAUSE).await;
        }
        for (answer, reply) in answers.iter() {
            let n = answer.token;
            let expected = if workload.is_read(n) { Reply::Value(workload.request(n).2) } else { Reply::Ok };
            match answer.result {
                Ok(_) if Reply::decode(reply) == Ok(expected) => (done, progressed) = (done + 1, elapsed),
                Ok(_) => return Err(format!("request {n} got a wrong reply").into()),
                Err(error) if elapsed > progressed + PATIENCE => return Err(error.into()),
                Err(_) => send(&port, workload, n, identity, &mut buffer),
            }
        }
    }
}

/// Sends request `n` to the group that `redirect` makes of its own.
pub(crate) fn send(port: &Port, workload: &Workload, n: u64, redirect: fn(u64) -> u64, buffer: &mut Vec<u8>) {
    let (group, key, value) = workload.request(n);
    let group = redirect(group);
    buffer.clear();
    if workload.is_read(n) {
        Query::Get { key: &key }.encode(buffer);
        port.read(n, GroupId(group), ReadPolicy::Linearizable, buffer);
    } else {
        Command::Set { key: &key, value, condition: Condition::Always, get: false }.encode(buffer);
        port.propose(n, GroupId(group), buffer);
    }
}
