//! The answering side of the network: passes each request to its group.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;

use anyhow::{Context, Result};
use futures_util::StreamExt;
use openraft::raft::AppendEntriesRequest;
use peer_common::exit_on_error;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::machine::{Machine, Snapshot};
use crate::types::Types;
use crate::wire::{self, CallId, Outbox, Reply, Request};

pub(crate) type Raft = openraft::Raft<Types, Machine>;

/// Serves one peer. Returns only after a failure.
pub(crate) async fn serve(stream: std::net::TcpStream, groups: Arc<[Raft]>) -> Result<()> {
    let (outbox, mut inbox) = wire::split(stream)?;
    let mut streams = HashMap::new();
    loop {
        let (id, group, request): (CallId, usize, Request) = inbox.receive().await?;
        let raft = groups.get(group).context("a request names an unknown group")?;
        match request {
            Request::StreamItem(request) => {
                let _ = streams.entry(id).or_insert_with(|| open_stream(raft, id, &outbox)).send(request);
            }
            Request::StreamEnd => {
                if streams.remove(&id).is_none() {
                    outbox.send(&(id, Reply::StreamEnd));
                }
            }
            Request::Append(request) => answer(raft, id, &outbox, |raft| async move {
                Ok(Reply::Append(raft.append_entries(request).await?))
            }),
            Request::Vote(request) => {
                answer(raft, id, &outbox, |raft| async move { Ok(Reply::Vote(raft.vote(request).await?)) });
            }
            Request::Write(value) => answer(raft, id, &outbox, |raft| async move {
                raft.client_write(value).await?;
                Ok(Reply::Written)
            }),
            Request::Snapshot(vote, meta, snapshot) => answer(raft, id, &outbox, |raft| async move {
                Ok(Reply::Snapshot(raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await?))
            }),
        }
    }
}

fn answer<F>(raft: &Raft, id: CallId, outbox: &Arc<Outbox>, handle: impl FnOnce(Raft) -> F)
where
    F: Future<Output = Result<Reply>> + Send + 'static,
{
    let (reply, outbox) = (handle(raft.clone()), Arc::clone(outbox));
    tokio::spawn(async move { outbox.send(&(id, exit_on_error(reply.await))) });
}

fn open_stream(
    raft: &Raft,
    id: CallId,
    outbox: &Arc<Outbox>,
) -> UnboundedSender<AppendEntriesRequest<Types>> {
    let ((sender, mut requests), outbox) = (unbounded_channel(), Arc::clone(outbox));
    let results =
        raft.stream_append(futures_util::stream::poll_fn(move |context| requests.poll_recv(context)));
    tokio::spawn(async move {
        let mut results = pin!(results);
        while let Some(result) = results.next().await {
            outbox.send(&(id, Reply::StreamItem(exit_on_error(result.context("a group has stopped")))));
        }
        outbox.send(&(id, Reply::StreamEnd));
    });
    sender
}
