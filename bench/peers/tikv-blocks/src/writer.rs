//! Durable writes to raft-engine, on the store thread or on a thread of their own.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use crossbeam_channel::{Sender, unbounded};
use peer_common::exit_on_error;
use raft_engine::{Engine, LogBatch};

use crate::network::{Frames, Links};

/// A turn's write, and what must wait for it.
#[derive(Default)]
pub(crate) struct WriteTask {
    pub(crate) batch: LogBatch,
    pub(crate) must_sync: bool,
    pub(crate) frames: Frames,
    /// Groups, each with the number of its `Ready`.
    pub(crate) readies: Vec<(usize, u64)>,
}

pub(crate) struct Writer {
    engine: Arc<Engine>,
    links: Links,
    thread: Option<Sender<Box<WriteTask>>>,
}

impl Writer {
    pub(crate) fn new(engine: Arc<Engine>, links: Links) -> Writer {
        Writer { engine, links, thread: None }
    }

    /// The thread writes all tasks that queued up during its last write as one batch, and returns them to `inbox`.
    pub(crate) fn on_own_thread<E: Send + 'static>(
        self,
        inbox: Sender<E>,
        event: fn(Box<WriteTask>) -> E,
    ) -> Writer {
        let (thread, queue) = unbounded();
        let inline = Writer::new(Arc::clone(&self.engine), self.links.clone());
        std::thread::spawn(move || {
            while let Ok(first) = queue.recv() {
                let mut tasks: Vec<_> = std::iter::once(first).chain(queue.try_iter()).collect();
                exit_on_error(inline.write(&mut tasks));
                tasks.into_iter().for_each(|task| _ = inbox.send(event(task)));
            }
        });
        Writer { thread: Some(thread), ..self }
    }

    /// Returns the task if it has been written already.
    pub(crate) fn submit(&self, mut task: Box<WriteTask>) -> Result<Option<Box<WriteTask>>> {
        match &self.thread {
            Some(thread) => thread.send(task).map(|()| None).map_err(|_| anyhow!("the writer has stopped")),
            None => self.write(std::slice::from_mut(&mut task)).map(|()| Some(task)),
        }
    }

    fn write(&self, tasks: &mut [Box<WriteTask>]) -> Result<()> {
        let Some((first, others)) = tasks.split_first_mut() else { return Ok(()) };
        for task in others {
            first.batch.merge(&mut task.batch)?;
            first.must_sync |= task.must_sync;
        }
        self.engine.write(&mut first.batch, first.must_sync).context("cannot write the log")?;
        tasks.iter_mut().try_for_each(|task| task.frames.send(&self.links))
    }
}
