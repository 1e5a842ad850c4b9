//! A batch of a change feed has exactly the commands that were executed in its range, on any replica.

use std::collections::BTreeMap;

use logdrive::api::{Change, ChangesError};
use logdrive_shard::{GroupId, LogIndex, Term};

use crate::check::{CheckResult, ensure};
use crate::cluster::node::CoreAt;
use crate::machine::commands::{Applied, is_from_engine};
use crate::workload::ops::counter_of;
use crate::workload::programs::local::FeedBatch;
use crate::world::state::{Observer, World};

const REPLIES: &str = "a feed has the replies that the machine gave";

struct Executed {
    applied: Applied,
    term: Option<Term>,
    /// As a feed first delivered it.
    change: Option<Change>,
}

#[derive(Default)]
pub(super) struct Feeds {
    executed: BTreeMap<(GroupId, LogIndex), Executed>,
}

impl Executed {
    fn check(&mut self, world: &World, change: &Change) -> CheckResult {
        let Change::Write { payload, is_confirmed, term, reply, .. } = change else { return Ok(()) };
        let describe = || format!("{change:?} for {:?} of {:?}", self.applied, self.term);
        let is_same =
            crc32c::crc32c(payload) == self.applied.crc && self.term.is_none_or(|known| known == *term);
        ensure(is_same && *is_confirmed, "a feed's writes are confirmed and unchanged", describe)?;
        let counter = world.setup.shape.feeds_replies.then_some(self.applied.place + 1);
        ensure(reply.as_deref().and_then(counter_of) == counter, REPLIES, describe)?;
        let first = self.change.get_or_insert_with(|| change.clone());
        ensure(first == change, "all replicas feed the same changes", || {
            format!("{first:?}, and now {change:?}")
        })
    }
}

impl Observer for Feeds {
    fn name(&self) -> &'static str {
        "feeds"
    }

    fn applied(&mut self, world: &World, at: CoreAt, applied: &Applied) -> CheckResult {
        self.executed.entry((applied.group, applied.index)).or_insert_with(|| {
            let replica = world.replica(world.node_of(at), applied.group);
            let term = replica.and_then(|(core, slot)| core.term_at(slot, applied.index));
            Executed { applied: *applied, term, change: None }
        });
        Ok(())
    }

    fn fed(&mut self, world: &World, batch: &FeedBatch) -> CheckResult {
        let FeedBatch { group, from, .. } = *batch;
        let (changes, next) = match &batch.result {
            Ok((changes, next)) => (changes, *next),
            Err(error @ ChangesError::Compacted { first, .. }) => {
                return ensure(from < *first, "a feed is compacted only before its first entry", || {
                    error.to_string()
                });
            }
            Err(error @ ChangesError::Merged { group: left, position }) => {
                let successor = world.cluster.directory[group].successor;
                let is_true = successor.is_some_and(|it| (it.0, it.1.next()) == (*left, *position))
                    && self.executed.range((group, from)..=(group, LogIndex(u64::MAX))).next().is_none();
                return ensure(is_true, "a feed leaves a merged group at its end", || {
                    format!("from {from}: {error}")
                });
            }
            Err(_) => return Ok(()),
        };
        let directory = &world.cluster.directory;
        let cuts = directory[group]
            .children
            .iter()
            .filter_map(|cut| Some((directory[cut.child].cut_at?, Some(cut.child))));
        let absorbed = directory[group].joins.iter().map(|join| join.right);
        let cuts =
            cuts.chain(absorbed.filter_map(|right| Some((directory[right].successor?.1, Some(right)))));
        let range = (group, from)..(group, next.max(from));
        let writes = self.executed.range(range).map(|((_, index), _)| (*index, None));
        let mut expected: Vec<_> = cuts.filter(|cut| (from..next).contains(&cut.0)).chain(writes).collect();
        expected.sort_unstable();
        let found = changes.iter().filter_map(|change| match change {
            Change::Write { payload, .. } if is_from_engine(payload) => None,
            Change::Split { index, child: other, .. } | Change::Merge { index, right: other, .. } => {
                Some((*index, Some(*other)))
            }
            change => Some((change.index(), None)),
        });
        let found: Vec<_> = found.collect();
        ensure(found == expected, "a feed has exactly the executed commands", || {
            let only = |these: &[(LogIndex, Option<GroupId>)], not: &[_]| {
                these.iter().filter(|it| !not.contains(*it)).map(|it| it.0.0).collect::<Vec<_>>()
            };
            let (missing, extra) = (only(&expected, &found), only(&found, &expected));
            format!("from {from} to {next}, it lacks {missing:?} and adds {extra:?}")
        })?;
        changes.iter().try_for_each(|change| {
            self.executed
                .get_mut(&(group, change.index()))
                .map_or(Ok(()), |executed| executed.check(world, change))
        })
    }

    fn interrupted(&mut self, world: &World) -> CheckResult {
        self.finished(world)
    }

    /// Compares the replies with those that clients got.
    fn finished(&mut self, world: &World) -> CheckResult {
        for Executed { applied, change, .. } in self.executed.values() {
            let (Some(Change::Write { reply: Some(reply), .. }), Some(attempt)) = (change, applied.attempt)
            else {
                continue;
            };
            let op = world.client_history().op_of(attempt);
            ensure(!matches!(op.answer, Some(Ok(_))) || op.reply == *reply, REPLIES, || {
                format!("at {}, it has {reply:?}, and the client got {:?}", applied.index, op.reply)
            })
            .map_err(|broken| broken.in_group(applied.group))?;
        }
        Ok(())
    }
}
