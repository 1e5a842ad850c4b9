//! Requests and answers between the cores of one node.
//!
//! A client is connected to one core. Its requests for groups on other cores cross the mesh, and so do the
//! answers. Peer messages do not, because each core has its own connections to other nodes.
//!
//! # Order of calls
//!
//! Each core has a [`Mesh`], which tracks the owners of its ports, and one [`Lane`] from each other core.
//!
//! 1. [`Mesh::ask`] queues or refuses a request for another core. The sender counts its unanswered requests
//!    and their bytes, which bounds the lanes in both directions. Only the state machine limits reply sizes.
//! 2. At the end of a turn, deliver each port's answers to its [`Mesh::owner`]; pass those for another core
//!    to [`Mesh::answered`]. [`Mesh::leave`] then yields one batch per destination core.
//! 3. The destination calls [`Lane::take`] and passes the batch to [`Mesh::take`], which delivers requests to
//!    the core and answers to the clients.
//!
//! A batch consists of arrays and one byte buffer. Batches are swapped rather than sent, so the steady state
//! does not allocate. The more cores there are, the less each batch keeps ([`Mesh::keep_bytes`]).
//!
//! # Deliberately absent
//!
//! Threads, wake-ups and clocks. The driver, either the [`runtime`](crate::runtime) or a simulator, decides
//! which core to wake and when to drain a lane.

#![doc(hidden)]

mod kind;
mod lane;
mod pair;
mod ports;

pub use kind::{Kind, SessionKind};
pub use lane::{Answer, Batch, Lane, Lanes, Request};
pub use pair::Limits;
pub use ports::{Owner, PortKey};

use lane::{KEEP_BYTES, cores_in};
use pair::{Incoming, Outgoing};
use ports::Ports;

use crate::api::{Completions, Error};
use crate::bounded::ResourceUsage;
use crate::core::stages::Trace;
use crate::core::{Event, RequestContext};
use crate::ids::{CoreId, PortId, Slot};

/// This core's state for one other core.
#[derive(Debug)]
struct Pair {
    /// The port on which this core answers the other core's requests.
    port: PortId,
    out: Outgoing,
    asked: Incoming,
}

/// One core's end of the mesh. `C` is the per-client state.
#[derive(Debug)]
pub struct Mesh<C> {
    limits: Limits,
    /// Indexed by core. This core's own element is unused.
    pairs: Vec<Pair>,
    /// A bit for each core for which this turn may have a batch.
    touched: Vec<u64>,
    ports: Ports<C>,
}

impl<C> Mesh<C> {
    /// Creates one core's end of the mesh for a node with `cores` cores. `add_port` should call
    /// [`Core::add_port`](crate::core::Core::add_port), and `embedder` is the embedding program's port.
    pub fn new(
        cores: u16,
        limits: Limits,
        embedder: PortId,
        mut add_port: impl FnMut() -> PortId,
    ) -> Mesh<C> {
        let mut ports = Ports::new();
        ports.set(embedder, Owner::Embedder);
        let pairs = (0..cores)
            .map(|other| {
                let port = add_port();
                ports.set(port, Owner::Core(CoreId(other)));
                Pair { port, out: Outgoing::default(), asked: Incoming::default() }
            })
            .collect();
        Mesh { limits, pairs, touched: vec![0; cores.div_ceil(64).into()], ports }
    }

    fn touch(&mut self, other: CoreId) -> usize {
        let other = usize::from(other.0);
        self.touched[other / 64] |= 1 << (other % 64);
        other
    }

    // -- clients ---------------------------------------------------------------------------------------------------------

    /// Creates the key for a new client on `port`. Without a port (the core is gone), the key never receives
    /// an answer.
    pub fn key(&mut self, port: Option<PortId>) -> PortKey {
        self.ports.key(port)
    }

    /// Registers a client under `key`.
    pub fn open(&mut self, key: PortKey, client: C) {
        self.ports.open(key, client);
    }

    /// Unregisters a client, so later answers are dropped. Returns false if it was not registered. The caller
    /// must also call [`Core::remove_port`](crate::core::Core::remove_port).
    pub fn close(&mut self, key: PortKey) -> bool {
        self.ports.close(key)
    }

    /// The owner of a port.
    pub fn owner(&self, port: PortId) -> &Owner<C> {
        self.ports.owner(port)
    }

    /// Queues a request for a group on another core, to be sent this turn. Fails with `Busy` if too much is
    /// outstanding.
    pub fn ask(
        &mut self,
        to: CoreId,
        slot: Slot,
        from: PortKey,
        token: u64,
        kind: Kind,
        payload: &[u8],
    ) -> Result<(), Error> {
        let to = self.touch(to);
        self.pairs[to].out.ask(self.limits, from, token, slot, kind, payload)
    }

    /// Attaches a context to the request that [`Mesh::ask`] has just queued.
    pub(crate) fn attach(&mut self, to: CoreId, context: RequestContext) {
        self.pairs[usize::from(to.0)].out.batch.attach(context);
    }

    // -- sending and receiving --

    /// Queues answers to the requests from `other`, to be sent this turn.
    pub fn answered(&mut self, other: CoreId, answers: &Completions) {
        let other = self.touch(other);
        let Pair { out, asked, .. } = &mut self.pairs[other];
        for (completion, reply) in answers.iter() {
            asked.answer(completion.token, completion.result, reply, &mut out.batch);
        }
    }

    /// Sends a trace along with its answer. Call it before [`Mesh::answered`].
    pub(crate) fn send_trace(&mut self, other: CoreId, trace: Trace) {
        let Pair { out, asked, .. } = &mut self.pairs[usize::from(other.0)];
        asked.trace(trace, &mut out.batch);
    }

    /// The traces in a batch, each with its client unless that has gone.
    pub(crate) fn traces(&self, batch: &Batch) -> impl Iterator<Item = (Option<&C>, Trace)> {
        batch.traces.iter().map(|(to, trace)| (self.ports.client(*to), *trace))
    }

    /// Flushes this turn's batches. `put` is called once per destination core and must empty the batch.
    pub fn leave(&mut self, mut put: impl FnMut(CoreId, &mut Batch)) {
        let keep_bytes = self.keep_bytes();
        for (word, bits) in self.touched.iter_mut().enumerate() {
            for other in cores_in(word, std::mem::take(bits)) {
                let batch = &mut self.pairs[usize::from(other.0)].out.batch;
                if !batch.is_empty() {
                    put(other, batch);
                    batch.trim(keep_bytes);
                }
            }
        }
    }

    /// Delivers a batch from `other`. `submit` submits a request to this core; if it fails, the error becomes
    /// the answer. `deliver` delivers an answer to its client, which is `None` if the port has closed.
    ///
    /// Returns true if a request was refused. That answer is sent with the next turn.
    pub fn take(
        &mut self,
        other: CoreId,
        batch: &Batch,
        submit: impl FnMut(Event<'_>) -> Result<(), Error>,
        deliver: impl FnMut(Option<&C>, &Answer, &[u8]),
    ) -> bool {
        self.take_with_contexts(other, batch, |_, _, _| {}, submit, deliver)
    }

    /// [`Mesh::take`], which passes the context of a request to `attach` before it submits the request.
    pub(crate) fn take_with_contexts(
        &mut self,
        other: CoreId,
        batch: &Batch,
        attach: impl Fn((PortId, u64), Kind, &RequestContext),
        mut submit: impl FnMut(Event<'_>) -> Result<(), Error>,
        mut deliver: impl FnMut(Option<&C>, &Answer, &[u8]),
    ) -> bool {
        let other = self.touch(other);
        let Pair { port, out, asked } = &mut self.pairs[other];
        let mut refused = false;
        let mut contexts = batch.contexts.iter().peekable();
        for (at, (request, payload)) in batch.requests().enumerate() {
            let token = asked.insert(request.from, request.token, payload.len() as u32);
            if let Some((_, context)) = contexts.next_if(|(position, _)| *position == at) {
                attach((*port, token), request.kind, context);
            }
            if let Err(error) = submit(request.kind.event(*port, token, request.slot, payload)) {
                asked.answer(token, Err(error), &[], &mut out.batch);
                refused = true;
            }
        }
        for (answer, reply) in batch.answers() {
            out.answered(answer);
            deliver(self.ports.client(answer.to), answer, reply);
        }
        refused
    }

    // -- memory --

    /// The most memory that a buffer for one other core keeps between uses. The total for a core does not depend on their number.
    pub fn keep_bytes(&self) -> usize {
        KEEP_BYTES / self.pairs.len().max(1)
    }

    /// Frees the buffers that are not in use.
    pub fn free_buffers(&mut self) {
        for pair in &mut self.pairs {
            pair.out.batch.trim(0);
            if pair.asked.len() == 0 {
                pair.asked = Incoming::default();
            }
        }
    }

    /// All ports that have or had an owner are below this one.
    pub(crate) fn ports_end(&self) -> PortId {
        self.ports.end()
    }

    // -- usage --

    /// The number of unanswered requests to other cores.
    pub fn unanswered(&self) -> u32 {
        self.pairs.iter().map(|pair| pair.out.unanswered().0).sum()
    }

    /// The number of requests from other cores that this core has not answered.
    pub fn asked(&self) -> usize {
        self.pairs.iter().map(|pair| pair.asked.len()).sum()
    }

    /// The usage of each bounded resource, for the pair of cores that uses the most.
    pub fn resource_usage(&self) -> [ResourceUsage; 3] {
        let most = |of: fn(&Pair) -> u64| self.pairs.iter().map(of).max().unwrap_or(0);
        let Limits { requests_max, bytes_max } = self.limits;
        let held = |what, held, at_most| ResourceUsage { what, held, at_most };
        let asks = most(|pair| pair.out.unanswered().0.into());
        // One request may be larger than the bound.
        let bytes = most(|pair| match pair.out.unanswered() {
            (0 | 1, _) => 0,
            (_, bytes) => bytes,
        });
        let asked = most(|pair| pair.asked.len() as u64);
        [
            held("requests to another core", asks, requests_max.into()),
            held("bytes of requests to another core", bytes, bytes_max),
            held("requests of another core", asked, requests_max.into()),
        ]
    }

    /// See [`Self::resource_usage`].
    #[deprecated(note = "renamed to `resource_usage`")]
    pub fn held(&self) -> [ResourceUsage; 3] {
        self.resource_usage()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::sync::Arc;

    use logdrive_shard::Moment;

    use super::*;
    use crate::core::Clients;

    #[test]
    fn contexts_stay_with_their_requests_when_batches_join() {
        let limits = Limits { requests_max: 9, bytes_max: 9 };
        let mut mesh = Mesh::<()>::new(1, limits, PortId(0), || PortId(1));
        let (client, key, lane) = (Arc::<Clients>::default().open(), mesh.key(None), Lane::default());
        for token in 0..4 {
            mesh.ask(CoreId(0), Slot(0), key, token, Kind::Propose, &[]).unwrap();
            if token % 2 == 1 {
                mesh.attach(CoreId(0), client.context(token, Moment(0), Moment(10 * token)));
            }
            mesh.leave(|_, batch| lane.put(batch));
        }
        let (mut batch, attached) = (Batch::default(), RefCell::new(Vec::new()));
        lane.take(&mut batch);
        let attach = |(_, token), _, context: &RequestContext| {
            attached.borrow_mut().push((token, context.deadline().0))
        };
        mesh.take_with_contexts(CoreId(0), &batch, attach, |_| Ok(()), |_, _, _| {});
        assert_eq!(attached.take(), [(1, 10), (3, 30)]);
    }
}
