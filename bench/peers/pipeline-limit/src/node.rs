//! A node's I/O on glommio: durable writes to a prepared file, and a TCP connection to and from each peer.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;

use anyhow::{Context, Result, anyhow, ensure};
use futures_lite::{AsyncReadExt, AsyncWriteExt};
use glommio::io::{DmaFile, OpenOptions};
use glommio::net::TcpStream;
use peer_common::{NODES, exit_on_error};

use crate::pipeline::{Batch, Pipeline};

/// Writes wrap around at the end of the file.
const FILE_BYTES: u64 = 256 << 20;
const ZEROING_BYTES: usize = 4 << 20;
const BLOCK_BYTES: usize = 4096;
const READ_BYTES: usize = 1 << 20;

pub(crate) struct Node {
    pub(crate) pipeline: RefCell<Pipeline>,
    file: DmaFile,
    offset: Cell<u64>,
    /// How many more writes may be in flight.
    free_writes: Cell<u8>,
    /// A connection is taken out while a task sends on it.
    pub(crate) links: [Cell<Option<TcpStream>>; NODES],
}

/// glommio's errors cannot cross threads, which `anyhow` requires.
pub(crate) fn describe(error: glommio::GlommioError<()>) -> anyhow::Error {
    anyhow!("{error}")
}

impl Node {
    pub(crate) async fn create(path: &Path, pipeline: Pipeline, writes_in_flight: u8) -> Result<Node> {
        let mut options = OpenOptions::new();
        options.create_new(true).write(true).custom_flags(libc::O_DSYNC);
        let file = options.dma_open(path).await.map_err(describe)?;
        for offset in (0..FILE_BYTES).step_by(ZEROING_BYTES) {
            let mut zeros = file.alloc_dma_buffer(ZEROING_BYTES);
            zeros.as_bytes_mut().fill(0);
            file.write_at(zeros, offset).await.map_err(describe)?;
        }
        let (pipeline, free_writes) = (pipeline.into(), writes_in_flight.into());
        Ok(Node { pipeline, file, offset: 0.into(), free_writes, links: Default::default() })
    }

    /// Starts the writes and sends that are possible now.
    pub(crate) fn flush(self: &Rc<Self>) {
        // A new task runs at once, so the pipeline must not be borrowed while one is spawned.
        let batch = (self.free_writes.get() > 0).then(|| self.pipeline.borrow_mut().poll_batch());
        if let Some(batch) = batch.flatten() {
            self.free_writes.update(|free| free - 1);
            spawn(Rc::clone(self).write(batch));
        }
        for peer in 0..NODES {
            let has_output = !self.pipeline.borrow().outboxes[peer].is_empty();
            if has_output && let Some(link) = self.links[peer].take() {
                spawn(Rc::clone(self).send(peer, link));
            }
        }
    }

    pub(crate) async fn receive(self: Rc<Self>, peer: usize, mut link: TcpStream) -> Result<()> {
        let (mut buffer, mut filled) = (vec![0; READ_BYTES], 0);
        loop {
            if filled == buffer.len() {
                buffer.resize(2 * filled, 0);
            }
            let read = link.read(&mut buffer[filled..]).await.context("cannot receive")?;
            ensure!(read > 0, "node {} closed its connection", peer + 1);
            filled += read;
            let handled = self.pipeline.borrow_mut().on_received(peer, &buffer[..filled]);
            buffer.copy_within(handled..filled, 0);
            filled -= handled;
            self.flush();
        }
    }

    async fn write(self: Rc<Self>, batch: Batch) -> Result<()> {
        let size = batch.bytes.len().next_multiple_of(BLOCK_BYTES);
        let offset = Some(self.offset.get()).filter(|offset| offset + size as u64 <= FILE_BYTES).unwrap_or(0);
        self.offset.set(offset + size as u64);
        let mut buffer = self.file.alloc_dma_buffer(size);
        buffer.as_bytes_mut()[..batch.bytes.len()].copy_from_slice(&batch.bytes);
        std::hint::black_box(crc32c::crc32c(&batch.bytes));
        let written = self.file.write_at(buffer, offset).await.map_err(describe)?;
        ensure!(written == size, "the disk took {written} of {size} bytes");
        self.free_writes.update(|free| free + 1);
        self.pipeline.borrow_mut().on_written(&batch);
        self.flush();
        Ok(())
    }

    async fn send(self: Rc<Self>, peer: usize, mut link: TcpStream) -> Result<()> {
        let mut bytes = Vec::new();
        loop {
            std::mem::swap(&mut bytes, &mut self.pipeline.borrow_mut().outboxes[peer]);
            if bytes.is_empty() {
                self.links[peer].set(Some(link));
                return Ok(());
            }
            link.write_all(&bytes).await.context("cannot send")?;
            bytes.clear();
        }
    }
}

pub(crate) fn spawn(task: impl Future<Output = Result<()>> + 'static) {
    glommio::spawn_local(async { exit_on_error(task.await) }).detach();
}
