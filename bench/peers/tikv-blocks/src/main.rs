//! Multi-Raft from TiKV's building blocks, raft-rs and raft-engine, arranged as in TiKV's raftstore.
//!
//! Three nodes run in this process. Each has one log, one store thread for all its groups, and a TCP connection to each other node.

mod calls;
mod event;
mod network;
mod replica;
mod snapshots;
mod storage;
mod store;
mod writer;

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use peer_common::log::{self, LogOptions};
use peer_common::{
    Clients, Load, NODES, Outcome, StateOptions, Window, await_agreement, exit_on_error, finish, run_tasks,
};

use calls::Door;
use event::{Event, Notice};
use snapshots::Snapshots;
use store::Store;
use writer::Writer;

const NOTICE_MAX: Duration = Duration::from_secs(120);

/// Measures raft-rs on raft-engine, and prints one line of JSON.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    load: Load,
    #[command(flatten)]
    log: LogOptions,
    #[command(flatten)]
    state: StateOptions,
    /// Write the log on the store thread (TiKV's store-io-pool-size = 0) instead of a thread of its own (1).
    #[arg(long)]
    inline_writes: bool,
}

fn main() -> Result<()> {
    let Options { load, log, state, inline_writes } = Options::parse();
    let (inboxes, events): (Vec<_>, Vec<_>) = (0..NODES).map(|_| unbounded()).unzip();
    let (notify, notices) = unbounded();
    let directories = (0..NODES).map(|node| load.create_directory(node)).collect::<Result<Vec<_>>>()?;
    let engines =
        directories.iter().map(|directory| log::open(directory, log)).collect::<Result<Vec<_>>>()?;
    let mut stores = Vec::new();
    let mesh = network::connect(&inboxes, Event::Messages).context("cannot connect over loopback")?;
    for (node, ((links, events), engine)) in mesh.into_iter().zip(events).zip(engines).enumerate() {
        let mut writer = Writer::new(engine, links.clone());
        if !inline_writes {
            writer = writer.on_own_thread(inboxes[node].clone(), Event::Persisted);
        }
        let snapshots =
            Snapshots::start(directories[node].clone(), state.snapshot_entries(&load), inboxes[node].clone());
        stores.push((
            Store::new(node, state.preload(&load), snapshots, writer, links, notify.clone())?,
            events,
        ));
    }
    for (store, events) in stores {
        std::thread::spawn(move || exit_on_error(store.run(&events)));
    }

    for _ in 0..NODES {
        notices.recv_timeout(NOTICE_MAX).context("some groups elected no leader; try fewer --groups")?;
    }
    let runtime;
    let (outcome, cpu) = match state.key_count {
        Some(key_count) => {
            runtime = tokio::runtime::Runtime::new()?;
            let doors = inboxes.iter().map(|inbox| (runtime.handle().clone(), Door(inbox.clone())));
            run_tasks(&load, key_count, doors.collect())?
        }
        None => run_inline(&load, &inboxes, &notices)?,
    };
    let check = await_agreement(outcome.acknowledged(), |node| {
        let (reply, digests) = bounded(1);
        let _ = inboxes[node].send(Event::Inspect(reply));
        digests.recv().unwrap_or_default()
    });
    finish(&load, &outcome, Some(cpu), check)
}

/// Runs the clients on the store threads.
fn run_inline(
    load: &Load,
    inboxes: &[Sender<Event>],
    notices: &Receiver<Notice>,
) -> Result<(Outcome, Duration)> {
    let window = Window::open(load);
    for (node, inbox) in inboxes.iter().enumerate() {
        let _ = inbox.send(Event::Start(Box::new(Clients::new(load, node, window))));
    }
    let (cpu, mut outcome) = (window.watch(), Outcome::default());
    for _ in 0..NODES {
        if let Notice::Finished(clients) = notices.recv_timeout(NOTICE_MAX).context("writes got no answer")? {
            outcome.add(&clients);
        }
    }
    Ok((outcome, cpu))
}
