//! Multi-Raft from TiKV's building blocks, raft-rs and raft-engine, arranged as in TiKV's raftstore.
//!
//! Three nodes run in this process. Each has one log, one store thread for all its groups, and a TCP connection to each other node.

mod event;
mod network;
mod replica;
mod storage;
mod store;
mod writer;

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use crossbeam_channel::{bounded, unbounded};
use peer_common::log::{self, LogOptions};
use peer_common::{Clients, Load, NODES, Outcome, Window, await_agreement, exit_on_error, finish};

use event::{Event, Notice};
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
    /// Write the log on the store thread (TiKV's store-io-pool-size = 0) instead of a thread of its own (1).
    #[arg(long)]
    inline_writes: bool,
}

fn main() -> Result<()> {
    let Options { load, log, inline_writes } = Options::parse();
    let (inboxes, events): (Vec<_>, Vec<_>) = (0..NODES).map(|_| unbounded()).unzip();
    let (notify, notices) = unbounded();
    let open = |node| log::open(&load.create_directory(node)?, log);
    let engines = (0..NODES).map(open).collect::<Result<Vec<_>>>()?;
    let mesh = network::connect(&inboxes, Event::Messages).context("cannot connect over loopback")?;
    for (node, ((links, events), engine)) in mesh.into_iter().zip(events).zip(engines).enumerate() {
        let mut writer = Writer::new(engine, links.clone());
        if !inline_writes {
            writer = writer.on_own_thread(inboxes[node].clone(), Event::Persisted);
        }
        let store = Store::new(node, load.groups, writer, links, notify.clone())?;
        std::thread::spawn(move || exit_on_error(store.run(&events)));
    }

    for _ in 0..NODES {
        notices.recv_timeout(NOTICE_MAX).context("some groups elected no leader; try fewer --groups")?;
    }
    let window = Window::open(&load);
    for (node, inbox) in inboxes.iter().enumerate() {
        let _ = inbox.send(Event::Start(Box::new(Clients::new(&load, node, window))));
    }
    let (cpu, mut outcome) = (window.watch(), Outcome::default());
    for _ in 0..NODES {
        if let Notice::Finished(clients) = notices.recv_timeout(NOTICE_MAX).context("writes got no answer")? {
            outcome.add(&clients);
        }
    }
    let check = await_agreement(outcome.acknowledged(), |node| {
        let (reply, digests) = bounded(1);
        let _ = inboxes[node].send(Event::Inspect(reply));
        digests.recv().unwrap_or_default()
    });
    finish(&load, &outcome, Some(cpu), check)
}
