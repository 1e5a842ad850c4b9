//! The [`Transport`] through which a backup or a recovery questions a world. The world runs while the coordinator waits.

use std::collections::BTreeSet;
use std::time::Duration;

use logdrive::core::maintenance_core;
use logdrive::maintenance::{Transport, TransportError};
use logdrive::wire::maintenance::common::{Adopt, Invite, Memory, Recall};
use logdrive::wire::maintenance::recovery::{Aside, SetAside};
use logdrive::wire::maintenance::{Request, decode, encode};
use logdrive_shard::{GroupId, Moment, NodeId, Random};

use super::event_loop::run_until;
use crate::check::CheckResult;
use crate::clock::{MICROSECOND, MILLISECOND, Nanos};
use crate::cluster::node::CoreAt;
use crate::random::chance;
use crate::world::state::World;

/// The start of 2026, in milliseconds since 1970.
const BEGINNING_MS: u64 = 1_767_225_600_000;
/// The bounds of the time between two looks for replies.
const STEP_MIN: Nanos = 100 * MICROSECOND;
const STEP_MAX: Nanos = 5 * MILLISECOND;

/// A coordinator outside the cluster. It reaches every node that runs, whatever the links between the nodes do.
pub(crate) struct WorldTransport<'w> {
    pub(crate) world: &'w mut World,
    /// Until this time, requests are sometimes lost or held up for long.
    pub(crate) faulty_until: Nanos,
    /// The states that cores have written to files at its request, by group and node.
    pub(crate) set_aside: BTreeSet<(GroupId, usize)>,
    random: Random,
    /// After a violation the world stands still, every request fails, and only the coordinator's clock goes on.
    verdict: CheckResult,
    now: Nanos,
}

enum Call {
    Travelling { arrives: Nanos, request: Vec<u8> },
    Taken { token: u64, boot: u64, request: Vec<u8> },
    Ended(Result<Vec<u8>, TransportError>),
}

impl<'w> WorldTransport<'w> {
    pub(crate) fn new(world: &'w mut World, random: Random) -> WorldTransport<'w> {
        WorldTransport {
            now: world.now(),
            world,
            faulty_until: 0,
            set_aside: BTreeSet::new(),
            random,
            verdict: Ok(()),
        }
    }

    /// The first violation while the coordinator ran. Check it before the coordinator's result.
    pub(crate) fn finish(self) -> CheckResult {
        self.verdict
    }

    fn run_until(&mut self, end: Nanos) {
        self.now = self.now.max(end);
        if self.verdict.is_ok() {
            self.verdict = run_until(self.world, self.now.max(self.world.now()));
        }
    }

    fn begin(&mut self, request: Vec<u8>) -> Call {
        let is_faulty = self.now < self.faulty_until;
        let delay_max = match is_faulty {
            true if chance(&mut self.random, 500) => return Call::Ended(Err("the request was lost".into())),
            true if chance(&mut self.random, 200) => 1_000 * MILLISECOND,
            true if chance(&mut self.random, 8) => 60 * MILLISECOND,
            _ => MILLISECOND,
        };
        Call::Travelling { arrives: self.now + self.random.below(delay_max), request }
    }

    fn advance(&mut self, node: usize, call: &mut Call) {
        let world = &mut *self.world;
        match call {
            Call::Travelling { arrives, .. } if *arrives > self.now => {}
            Call::Travelling { request, .. } => {
                let core = maintenance_core(request).and_then(|core| world.cores_of(node).nth(core.0.into()));
                match core.filter(|at| world.core(*at).is_some()) {
                    Some(at) if world.cluster.stalled_until(at) > self.now => {}
                    Some(at) => {
                        *call = match answer_for_runtime(world, node, request) {
                            Some(reply) => Call::Ended(Ok(reply)),
                            None => Call::Taken {
                                token: deliver(world, at, request),
                                boot: world.boot(node),
                                request: std::mem::take(request),
                            },
                        }
                    }
                    None => *call = Call::Ended(Err("connection refused".into())),
                }
            }
            Call::Taken { token, boot, request } => match world.maintenance.take(*token) {
                Some(reply) => {
                    let written = reply.as_ref().ok().and_then(|reply| groups_set_aside(request, reply));
                    self.set_aside.extend(written.into_iter().flatten().map(|group| (group, node)));
                    world.cluster.disaster.set_aside.extend(&self.set_aside);
                    *call = Call::Ended(reply.map_err(Into::into));
                }
                None if world.is_up(node) && world.boot(node) == *boot => {}
                None => *call = Call::Ended(Err("the connection broke".into())),
            },
            Call::Ended(_) => {}
        }
    }
}

/// The reply to a question about a node's history, which is kept outside its cores.
fn answer_for_runtime(world: &mut World, node: usize, request: &[u8]) -> Option<Vec<u8>> {
    let (request, cluster) = (Request::read(request)?, &mut world.cluster);
    let mut standing = cluster.disaster.standing(node);
    if let Some(Recall) = request.question() {
        let met = cluster.nodes.iter().map(|node| node.id.0).collect();
        let lost = cluster.disaster.lost.iter().filter(|_| cluster.disaster.informed.contains(&node));
        return Some(encode(&Memory {
            level: cluster.nodes[node].level,
            standing,
            met,
            removed: lost.map(|node| node.0).collect(),
            ..Memory::default()
        }));
    }
    let outcome = if let Some(Invite(invitation)) = request.question() {
        standing.invitation = invitation;
        Ok(())
    } else {
        let Adopt(id) = request.question()?;
        standing = standing.adopted(id).unwrap_or(standing);
        (standing.history.id() == id).then_some(()).ok_or_else(|| "it was not invited".to_owned())
    };
    cluster.disaster.standings.insert(node, standing);
    Some(encode(&outcome))
}

fn groups_set_aside(request: &[u8], reply: &[u8]) -> Option<Vec<GroupId>> {
    let SetAside { groups } = Request::read(request)?.question()?;
    let answers = groups.into_iter().zip(decode::<Vec<Aside>>(reply)?);
    Some(
        answers
            .filter(|(_, answer)| matches!(answer, Aside::Done(_)))
            .map(|((group, _), _)| GroupId(group))
            .collect(),
    )
}

fn deliver(world: &mut World, at: CoreAt, request: &[u8]) -> u64 {
    let (now, token) = (world.now(), world.maintenance.next_token());
    let state = &mut world.cluster.cores[at.0];
    state.read_clock = Moment(world.cluster.nodes[state.node].clock.shows(now));
    if let Some(live) = &mut state.live {
        live.core.maintain(state.read_clock, live.port, token, request);
    }
    world.cluster.wake(now, at);
    token
}

impl Transport for WorldTransport<'_> {
    fn nodes(&mut self) -> Result<Vec<NodeId>, TransportError> {
        Ok(self.world.cluster.nodes.iter().map(|node| node.id).collect())
    }

    fn exchange(
        &mut self,
        requests: Vec<(NodeId, Vec<u8>)>,
        patience: Duration,
    ) -> Vec<Result<Vec<u8>, TransportError>> {
        let end = self.now + patience.as_nanos() as Nanos;
        let mut calls: Vec<(usize, Call)> =
            requests.into_iter().map(|(node, request)| (node.0 as usize - 1, self.begin(request))).collect();
        let began = self.now;
        while self.verdict.is_ok()
            && self.now < end
            && calls.iter().any(|call| !matches!(call.1, Call::Ended(_)))
        {
            self.run_until(end.min(self.now + ((self.now - began) / 8).clamp(STEP_MIN, STEP_MAX)));
            for (node, call) in &mut calls {
                if self.verdict.is_ok() {
                    self.advance(*node, call);
                }
            }
        }
        self.run_until(self.now + STEP_MIN);
        self.world.maintenance.clear();
        let reply = |(_, call)| if let Call::Ended(reply) = call { reply } else { Err("timed out".into()) };
        calls.into_iter().map(reply).collect()
    }

    fn sleep(&mut self, time: Duration) {
        self.run_until(self.now + time.as_nanos() as Nanos);
    }

    fn now(&self) -> Moment {
        Moment(self.now)
    }

    fn unix_ms(&self) -> u64 {
        BEGINNING_MS + self.now / MILLISECOND
    }
}
