//! The operator's client. The world runs while it waits.

use std::fmt::Debug;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use logdrive::api::ReadPolicy;
use logdrive::runtime::GroupClient;
use logdrive_catalog::{Host, Keys, RangeClient};
use logdrive_shard::GroupId;

use crate::check::Violation;
use crate::clock::MILLISECOND;
use crate::machine::journal::lock;
use crate::machine::keys::ordered_name;
use crate::machine::rows::{Versions, decode_version, version_query};
use crate::run::event_loop::run_for;
use crate::workload::programs::builtin::LONG;
use crate::world::programs::poll_programs;
use crate::world::state::World;

pub(crate) type Checked<T> = Result<T, Box<Violation>>;

pub(crate) struct Client {
    pub(crate) ranges: RangeClient,
    pub(super) any: GroupClient,
}

impl Client {
    /// A client on the first node that runs.
    pub(crate) fn new(world: &World) -> Checked<Client> {
        let shared = world.services.shared.borrow();
        let client = shared.nodes.values().find_map(|handles| {
            Some(Client { ranges: handles.ranges.clone()?, any: handles.host.client(GroupId(1)) })
        });
        client.ok_or_else(|| Violation::new("a survivor runs", String::new()))
    }

    pub(crate) fn deadline(&self, patience: Duration) -> Instant {
        self.any.now() + patience
    }

    pub(super) fn versions(&self, world: &mut World) -> Checked<Versions> {
        let mut versions = Versions::default();
        for (key, version) in (0..).zip(&mut versions) {
            let name = ordered_name(key);
            let read = self.ranges.for_key(&name).read_by(
                ReadPolicy::Linearizable,
                version_query(key),
                self.deadline(LONG),
            );
            let answer = wait(world, read)?.map_err(unserved)?;
            *version = decode_version(answer.reply).map_err(unserved)?;
        }
        Ok(versions)
    }

    /// The ranges in order, by their own account. They end early if one does not answer.
    pub(super) fn walk(&self, world: &mut World) -> Checked<Vec<(GroupId, Keys)>> {
        let (mut scan, mut found) = (self.ranges.scan(&[]), Vec::new());
        let deadline = self.deadline(Duration::from_secs(5));
        while let Ok(Some(part)) =
            wait(world, scan.next_by(ReadPolicy::Linearizable, |_| Vec::new(), deadline))?
        {
            found.push((part.answer.group, part.keys));
        }
        Ok(found)
    }

    /// The ranges in order, by the catalog's account; none if it does not answer.
    pub(super) fn list(&self, world: &mut World) -> Checked<Vec<(GroupId, Keys)>> {
        let listed = wait(world, self.ranges.list_by(&[], self.deadline(Duration::from_secs(1))))?;
        Ok(listed.into_iter().flatten().filter_map(|it| Some((GroupId(it.group), it.keys?))).collect())
    }
}

fn unserved(error: impl Debug) -> Box<Violation> {
    Violation::new("every key is served", format!("{error:?}"))
}

/// Runs the world until a future is ready. It must have a deadline of its own.
pub(crate) fn wait<T>(world: &mut World, future: impl Future<Output = T>) -> Checked<T> {
    Ok(wait_for_all(world, [future], Duration::MAX)?.remove(0))
}

/// The outputs of the futures that are ready in time.
pub(super) fn wait_for_all<F: Future>(
    world: &mut World,
    futures: impl IntoIterator<Item = F>,
    patience: Duration,
) -> Checked<Vec<F::Output>> {
    let (mut open, mut outputs, began) =
        (Vec::from_iter(futures.into_iter().map(Box::pin)), Vec::new(), world.now());
    while !open.is_empty() && Duration::from_nanos(world.now() - began) < patience {
        lock(&world.programs.mailbox).now = world.now();
        for mut future in std::mem::take(&mut open) {
            match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(output) => outputs.push(output),
                Poll::Pending => open.push(future),
            }
        }
        poll_programs(world)?;
        run_for(world, MILLISECOND)?;
    }
    Ok(outputs)
}
