//! Connects generator processes to the benchmark's nodes: SET and GET over the Redis protocol, with a listener per core.
//!
//! This is not the node's frontend. It accepts only the benchmark's keys, maps each slot to one group, and never holds a
//! request back to wait for a leader.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum;
use futures_lite::future;
use logdrive::api::{Completions, Error};
use logdrive::runtime::{AsyncSocket, CoreClient, Port};
use logdrive_shard::{GroupId, NodeId};

use super::placement::Placement;
use crate::load::resp::{self, RespValue, put_bulk, put_line};
use crate::load::{KEY_PREFIX, ReadMode};
use crate::machine::{self, MachineKind, Requests};

const READ_BYTES: usize = 64 << 10;
/// A connection stops reading at this many unanswered requests or unsent bytes.
const REQUESTS_MAX: usize = 4096;
const OUTPUT_BYTES_MAX: usize = 1 << 20;
const INPUT_BYTES_MAX: usize = 8 << 20;

/// The gateways' addresses by node and core; set once all nodes run.
pub(crate) type GatewayAddresses = Arc<OnceLock<Vec<Vec<SocketAddr>>>>;

/// Reports this core's address through `bound`, then accepts connections until the node stops.
pub(super) async fn serve(
    core: CoreClient,
    address: IpAddr,
    machine: MachineKind,
    placement: Placement,
    directory: GatewayAddresses,
    bound: Sender<(u16, SocketAddr)>,
) {
    core.opt_out_of_glommio();
    let listening = TcpListener::bind((address, 0))
        .and_then(|listener| Ok((listener.local_addr()?, core.socket(listener))));
    let (address, listener) = match listening {
        Ok(listening) => listening,
        Err(error) => return tracing::error!("the gateway cannot listen: {error}"),
    };
    let _ = bound.send((core.core().0, address));
    let accept = async {
        while let Ok(stream) = poll_fn(|context| listener.poll_accept(context)).await {
            let _ = rustix::net::sockopt::set_tcp_nodelay(&stream, true);
            let mut connection = GatewayConnection {
                stream,
                core: core.clone(),
                port: core.open_port(),
                placement,
                directory: Arc::clone(&directory),
                requests: Requests::new(machine),
                policy: ReadMode::Linearizable,
                scratch: vec![0; READ_BYTES],
                input: Vec::new(),
                output: Vec::new(),
                waiting: VecDeque::new(),
                first_token: 0,
            };
            let mut answers = Completions::default();
            // An error ends the connection, which the generator counts.
            core.spawn(poll_fn(move |context| {
                connection.turn(context, &mut answers).map_or(Poll::Ready(()), |()| Poll::Pending)
            }));
        }
    };
    future::or(core.stopping(), accept).await;
}

enum GatewayReply {
    Pending { group: GroupId, is_read: bool },
    Ok,
    Encoded(Vec<u8>),
}

struct GatewayConnection {
    stream: AsyncSocket,
    core: CoreClient,
    port: Port,
    placement: Placement,
    directory: GatewayAddresses,
    requests: Requests,
    policy: ReadMode,
    scratch: Vec<u8>,
    input: Vec<u8>,
    output: Vec<u8>,
    /// In the order of the requests; the first has `first_token`.
    waiting: VecDeque<GatewayReply>,
    first_token: u64,
}

impl GatewayConnection {
    /// Makes as much progress as possible without blocking, and registers the waker.
    fn turn(&mut self, context: &mut Context<'_>, answers: &mut Completions) -> Result<()> {
        while self.port.poll_answers(context, answers).is_ready() {
            self.on_answers(answers);
        }
        while let Some(reply) =
            self.waiting.pop_front_if(|reply| !matches!(reply, GatewayReply::Pending { .. }))
        {
            self.first_token += 1;
            self.output.extend_from_slice(if let GatewayReply::Encoded(bytes) = &reply {
                bytes
            } else {
                b"+OK\r\n"
            });
        }
        while !self.output.is_empty()
            && let Poll::Ready(written) = self.stream.poll_send(context, &self.output)?
        {
            ensure!(written > 0, "closed");
            self.output.drain(..written);
        }
        if self.waiting.len() < REQUESTS_MAX
            && self.output.len() < OUTPUT_BYTES_MAX
            && let Poll::Ready(read) = self.stream.poll_recv(context, &mut self.scratch)?
        {
            ensure!(read > 0 && self.input.len() < INPUT_BYTES_MAX, "closed");
            let mut input = std::mem::take(&mut self.input);
            input.extend_from_slice(&self.scratch[..read]);
            let mut rest = &input[..];
            while let Some(command) = resp::take(&mut rest)? {
                let reply = self.execute(command.items())?;
                self.waiting.push_back(reply);
            }
            input.drain(..input.len() - rest.len());
            self.input = input;
            context.waker().wake_by_ref();
        }
        Ok(())
    }

    fn execute(&mut self, command: &[RespValue<'_>]) -> Result<GatewayReply> {
        let token = self.first_token + self.waiting.len() as u64;
        let place = |key: &[u8]| {
            let number = str::from_utf8(key)?.strip_prefix(KEY_PREFIX).context("a foreign key")?.parse()?;
            anyhow::Ok(machine::place(number, self.core.groups()))
        };
        Ok(match command {
            [RespValue::Text(b"SET"), RespValue::Text(key), RespValue::Text(value)] => {
                let (group, key) = place(key)?;
                self.port.propose(token, group, self.requests.write(key, value));
                GatewayReply::Pending { group, is_read: false }
            }
            [RespValue::Text(b"GET"), RespValue::Text(key)] => {
                let (group, key) = place(key)?;
                self.port.read(token, group, self.policy.for_engine(), self.requests.read(key));
                GatewayReply::Pending { group, is_read: true }
            }
            [RespValue::Text(b"READPOLICY"), RespValue::Text(name)] => {
                self.policy = ReadMode::from_str(str::from_utf8(name)?, false).map_err(anyhow::Error::msg)?;
                GatewayReply::Ok
            }
            [RespValue::Text(b"CLUSTER"), RespValue::Text(b"SLOTS")] => GatewayReply::Encoded(self.slots()),
            _ => bail!("an unknown command"),
        })
    }

    fn on_answers(&mut self, answers: &Completions) {
        for (answer, bytes) in answers.iter() {
            let index = (answer.token - self.first_token) as usize;
            let GatewayReply::Pending { group, is_read } = self.waiting[index] else { continue };
            let mut out = Vec::new();
            match answer.result {
                Ok(_) if is_read => put_bulk(&mut out, bytes),
                Ok(_) => {}
                Err(error) => put_line(&mut out, format_args!("-{}", self.refusal(group, error))),
            }
            self.waiting[index] = if out.is_empty() { GatewayReply::Ok } else { GatewayReply::Encoded(out) };
        }
    }

    fn refusal(&self, group: GroupId, error: Error) -> String {
        match error {
            _ if !self.placement.holds(self.core.node(), group) => "CLUSTERDOWN".to_owned(),
            Error::NotLeader { leader } => {
                match self.address(leader, group).filter(|_| self.core.hears(leader)) {
                    Some(address) => format!("MOVED {} {address}", group.0 - 1),
                    None => "CLUSTERDOWN".to_owned(),
                }
            }
            Error::Busy { .. } | Error::CommitLagging { .. } => "BUSY".to_owned(),
            Error::OutOfSpace { .. } => "OUTOFSPACE".to_owned(),
            Error::Indeterminate | Error::Timeout => "INDETERMINATE".to_owned(),
            other => format!("ERR {other}"),
        }
    }

    /// All nodes have the same number of cores and the same group placement.
    fn address(&self, node: NodeId, group: GroupId) -> Option<SocketAddr> {
        let cores = self.directory.get()?.get((node.0 as usize).checked_sub(1)?)?;
        cores.get(usize::from(self.core.core_of(group)?.0)).copied()
    }

    fn slots(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut nodes: Vec<NodeId> = self.core.nodes().iter().map(|node| node.node).collect();
        put_line(&mut out, format_args!("*{}", self.core.groups()));
        for slot in 0..self.core.groups() {
            let group = GroupId(slot + 1);
            let leader = self.core.leader_of(group);
            nodes.sort_by_key(|node| *node != leader);
            let members: Vec<SocketAddr> = nodes
                .iter()
                .filter(|&&node| self.placement.holds(node, group))
                .filter_map(|&node| self.address(node, group))
                .collect();
            put_line(&mut out, format_args!("*{}\r\n:{slot}\r\n:{slot}", 2 + members.len()));
            members.iter().for_each(|member| {
                put_line(&mut out, format_args!("*2\r\n+{}\r\n:{}", member.ip(), member.port()))
            });
        }
        out
    }
}
