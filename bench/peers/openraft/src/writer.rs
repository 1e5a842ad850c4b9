//! A node's writer thread: one durable write to raft-engine for everything that its groups queued during the last one.

use std::io;
use std::sync::Arc;

use anyhow::{Context, Result};
use crossbeam_channel::{Sender, unbounded};
use openraft::storage::IOFlushed;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::EntryOf;
use peer_common::exit_on_error;
use peer_common::log::Entries;
use raft_engine::{Command, Engine, LogBatch};
use raft_proto::eraftpb;
use serde::Serialize;

use crate::types::Types;

pub(crate) enum Change {
    /// Replaces all entries from the first one's index on.
    Append(Vec<EntryOf<Types>>),
    Put(&'static str, Vec<u8>),
    /// Drops the entries up to and including this index.
    Purge(u64),
}

struct Write {
    group: u64,
    change: Change,
    flushed: Option<IOFlushed<Types>>,
}

/// One group's handle. Its changes become durable in the order of their submission.
#[derive(Clone)]
pub(crate) struct Writer {
    group: u64,
    queue: Sender<Write>,
}

impl Writer {
    /// Call this on the node's runtime.
    pub(crate) fn start(engine: Arc<Engine>) -> Writer {
        let (queue, writes) = unbounded();
        // Waking each group from the writer's thread would cost a system call per group.
        let (report, mut durable) = tokio::sync::mpsc::unbounded_channel::<Vec<IOFlushed<Types>>>();
        tokio::spawn(async move {
            while let Some(callbacks) = durable.recv().await {
                callbacks.into_iter().for_each(|flushed| flushed.io_completed(Ok(())));
            }
        });
        std::thread::spawn(move || {
            let mut batch = LogBatch::default();
            while let Ok(first) = writes.recv() {
                let queued = std::iter::once(first).chain(writes.try_iter().take(writes.len()));
                let _ = report.send(exit_on_error(write(&engine, &mut batch, queued)));
            }
        });
        Writer { group: 0, queue }
    }

    pub(crate) fn for_group(&self, group: usize) -> Writer {
        Writer { group: group as u64 + 1, queue: self.queue.clone() }
    }

    pub(crate) fn submit(&self, change: Change, flushed: Option<IOFlushed<Types>>) -> io::Result<()> {
        let write = Write { group: self.group, change, flushed };
        self.queue.send(write).map_err(|_| io::Error::other("the writer has stopped"))
    }

    pub(crate) fn put(
        &self,
        key: &'static str,
        value: &impl Serialize,
        flushed: Option<IOFlushed<Types>>,
    ) -> io::Result<()> {
        self.submit(Change::Put(key, postcard::to_stdvec(value).map_err(io::Error::other)?), flushed)
    }

    /// Returns once the value is durable.
    pub(crate) async fn save(&self, key: &'static str, value: &(impl Serialize + Sync)) -> io::Result<()> {
        let (signal, flushed) = Types::oneshot();
        self.put(key, value, Some(IOFlushed::signal(signal)))?;
        flushed.await.map_err(io::Error::other)?
    }
}

fn write(
    engine: &Engine,
    batch: &mut LogBatch,
    writes: impl Iterator<Item = Write>,
) -> Result<Vec<IOFlushed<Types>>> {
    let (mut callbacks, mut encoded) = (Vec::new(), Vec::new());
    for Write { group, change, flushed } in writes {
        // openraft's indexes start at 0, and raft-engine's at 1.
        match change {
            Change::Append(entries) => {
                encoded.clear();
                for entry in entries {
                    let data = postcard::to_extend(&entry, Vec::with_capacity(256))?.into();
                    encoded.push(eraftpb::Entry {
                        index: entry.log_id.index + 1,
                        data,
                        ..Default::default()
                    });
                }
                batch.add_entries::<Entries>(group, &encoded)?;
            }
            Change::Put(key, value) => batch.put(group, key.into(), value)?,
            Change::Purge(index) => batch.add_command(group, Command::Compact { index: index + 2 }),
        }
        callbacks.extend(flushed);
    }
    engine.write(batch, true).context("cannot write the log")?;
    Ok(callbacks)
}
