//! The calling side of the network. Calls have no timeouts, because a broken connection ends the process.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, VoteRequest,
    VoteResponse,
};
use openraft::type_config::alias::VoteOf;
use peer_common::{NODES, exit_on_error};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::machine::Snapshot;
use crate::types::{Types, Value, lock};
use crate::wire::{self, CallId, Outbox, Reply, Request};

type RpcResult<T> = Result<T, RPCError<Types>>;

/// A node's connection to one peer.
pub(crate) struct Link {
    outbox: Arc<Outbox>,
    next_call: AtomicU64,
    calls: Mutex<HashMap<CallId, UnboundedSender<Reply>>>,
    writes: Mutex<HashMap<CallId, oneshot::Sender<()>>>,
}

/// One group's view of its node's links.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) group: usize,
    pub(crate) links: Arc<[Option<Arc<Link>>; NODES]>,
    pub(crate) is_pipelined: bool,
}

/// One group's client for one peer.
pub(crate) struct Client {
    group: usize,
    link: Arc<Link>,
    is_pipelined: bool,
}

/// A call or a stream in progress. Replies that arrive after it is dropped are discarded.
struct Call<'a> {
    client: &'a Client,
    id: CallId,
    replies: UnboundedReceiver<Reply>,
    is_open_stream: bool,
}

impl Link {
    /// Call this on the node's runtime.
    pub(crate) fn start(stream: std::net::TcpStream) -> Result<Arc<Link>> {
        let (outbox, mut inbox) = wire::split(stream)?;
        let link = Arc::new(Link {
            outbox,
            next_call: AtomicU64::new(0),
            calls: Mutex::default(),
            writes: Mutex::default(),
        });
        let receiving = Arc::clone(&link);
        tokio::spawn(async move {
            loop {
                let (id, reply): (CallId, Reply) = exit_on_error(inbox.receive().await);
                if matches!(reply, Reply::Written) {
                    let _ = lock(&receiving.writes).remove(&id).map(|write| write.send(()));
                } else if let Some(call) = lock(&receiving.calls).get(&id) {
                    let _ = call.send(reply);
                }
            }
        });
        Ok(link)
    }

    /// Has the peer write to a group that it leads.
    pub(crate) async fn forward(&self, group: usize, value: Value) -> Result<()> {
        let (id, (reply, answer)) = (self.next_call.fetch_add(1, Ordering::Relaxed), oneshot::channel());
        lock(&self.writes).insert(id, reply);
        self.outbox.send(&(id, group, Request::Write(value)));
        answer.await.context("the link has closed")
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, _: &openraft::EmptyNode) -> Client {
        let link = self.links[target as usize].clone().expect("a node does not call itself");
        Client { group: self.group, link, is_pipelined: self.is_pipelined }
    }

    /// A heartbeat is a single request, to which a stream would only add messages.
    async fn new_heartbeat_client(&mut self, target: u64, node: &openraft::EmptyNode) -> Client {
        Client { is_pipelined: false, ..self.new_client(target, node).await }
    }
}

impl Client {
    fn open(&self) -> Call<'_> {
        let (id, (sender, replies)) =
            (self.link.next_call.fetch_add(1, Ordering::Relaxed), unbounded_channel());
        lock(&self.link.calls).insert(id, sender);
        Call { client: self, id, replies, is_open_stream: false }
    }

    async fn call(&self, request: Request) -> Option<Reply> {
        let mut call = self.open();
        call.send(request);
        call.replies.recv().await
    }
}

impl Call<'_> {
    fn send(&mut self, request: Request) {
        self.is_open_stream = matches!(request, Request::StreamItem(_));
        self.client.link.outbox.send(&(self.id, self.client.group, request));
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if self.is_open_stream {
            self.send(Request::StreamEnd);
        }
        lock(&self.client.link.calls).remove(&self.id);
    }
}

fn wrong_reply() -> NetworkError<Types> {
    NetworkError::new(&std::io::Error::other("the reply does not fit the request"))
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<Types>> {
        let Some(Reply::Append(reply)) = self.call(Request::Append(request)).await else {
            Err(wrong_reply())?
        };
        Ok(reply)
    }

    /// Sends each request without waiting for the replies to earlier ones.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<StreamAppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        if !self.is_pipelined {
            return stream_append_sequential(self, input, option);
        }
        let (mut call, mut input) = (self.open(), Some(input));
        let replies = futures_util::stream::poll_fn(move |context| {
            while let Some(Poll::Ready(request)) = input.as_mut().map(|input| input.poll_next_unpin(context))
            {
                if request.is_none() {
                    input = None;
                }
                call.send(request.map_or(Request::StreamEnd, Request::StreamItem));
            }
            call.replies.poll_recv(context).map(|reply| match reply? {
                Reply::StreamItem(result) => Some(Ok(result)),
                Reply::StreamEnd => None,
                _ => Some(Err(wrong_reply().into())),
            })
        });
        Box::pin(std::future::ready(Ok(replies.boxed())))
    }

    async fn vote(&mut self, request: VoteRequest<Types>, _: RPCOption) -> RpcResult<VoteResponse<Types>> {
        let Some(Reply::Vote(reply)) = self.call(Request::Vote(request)).await else { Err(wrong_reply())? };
        Ok(reply)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let request = Request::Snapshot(vote, snapshot.meta, snapshot.snapshot);
        let Some(Reply::Snapshot(reply)) = self.call(request).await else { Err(wrong_reply())? };
        Ok(reply)
    }
}
