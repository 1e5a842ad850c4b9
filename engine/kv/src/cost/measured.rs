//! The second estimate of a [measured](crate::limit_entry_at) entry, which counts only what its commands reach.

use super::{Cost, SEARCH_RATIO, STRING_BYTES_PER_WORK, WORK_MAX};
use crate::basic::{CommandView, Condition, QueryView};
use crate::codec::AnyCommandView;
use crate::encoding::Strings;
use crate::expiry::Expiry;
use crate::keyspace::{Keyspace, Step};
use crate::operations::reach::{COMMAND_LOOKS_MAX, Gauge, LOOKUP_BYTES, Reach, value};
use crate::operations::{KEYS_BYTES_MAX, Operation, SEARCHED_FROM};
use crate::query::AnyQueryView;

/// The packed size of an empty member.
const MEMBER_BYTES_MIN: u64 = 6;

impl<'a, K: Keyspace> Cost<'_, 'a, K> {
    /// Charges for a step. One that does not copy its string counts far less, but not nothing: a store on disk reads the whole row.
    pub(super) fn measured_step(&mut self, step: Step<'a>) -> Result<(), K::Error> {
        let (work, built, is_in_place) = (self.work, self.built, self.is_in_place(&step));
        self.string_ratio = if is_in_place { SEARCH_RATIO } else { STRING_BYTES_PER_WORK };
        self.step(step)?;
        if is_in_place {
            self.disk_work += self.work - work;
            self.work += (self.built - built) / STRING_BYTES_PER_WORK;
        }
        Ok(())
    }

    /// Whether a step neither returns nor drops its string, so that repeating it copies nothing.
    fn is_in_place(&self, step: &Step<'_>) -> bool {
        use {AnyCommandView as C, AnyQueryView as Q};
        let clock = self.keys.table().group_clock();
        match step {
            Step::Command(
                C::Basic(CommandView::Set { condition, get, .. }) | C::SetFor { condition, get, .. },
            ) => *condition == Condition::IfAbsent && !get,
            Step::Command(C::Expire { expiry, .. }) => {
                *expiry != Expiry::Never && expiry.on(clock).end(clock.now(), 0) > clock.now()
            }
            Step::Command(C::Append { .. } | C::SetRange { .. } | C::SetManyIfAbsent { .. })
            | Step::Query(
                Q::Basic(QueryView::Exists { .. })
                | Q::Length { .. }
                | Q::Type { .. }
                | Q::End { .. }
                | Q::TimeLeft { .. },
            ) => true,
            _ => false,
        }
    }

    /// Lowers the sizes in `named` to what an operation reads. Returns what it reaches if that was measured: the items that were there
    /// before the entry, and the bytes of those and of the ones added since.
    pub(super) fn narrow(
        &mut self,
        operation: Operation,
        arguments: &Strings<'a>,
        named: &mut [(&'a [u8], u64)],
    ) -> Result<Option<Reach>, K::Error> {
        use Operation::*;
        let Some(looks_left) = self.looks.filter(|_| self.work <= WORK_MAX) else { return Ok(None) };
        let first = usize::from(operation.is_store());
        let end = if matches!(operation, LMove | RPopLPush) { 1 } else { named.len() };
        let Some(sources @ [_, ..]) = named.get_mut(first..end) else { return Ok(None) };
        // A store on disk would leave some of them out.
        if sources.len() > 1 && sources.iter().map(|(_, bytes)| bytes).sum::<u64>() > KEYS_BYTES_MAX as u64 {
            return Ok(None);
        }
        match operation {
            SInter | SInterCard | SInterStore | ZInter | ZInterCard | ZInterStore => {
                self.narrow_searched(sources, sources.len())?
            }
            SDiff | SDiffStore | ZDiff | ZDiffStore => self.narrow_searched(sources, 1)?,
            _ => {}
        }
        let bounds = || sources.iter().map(|(key, _)| &self.bounds[key]);
        let slack = bounds().map(|bound| bound.changed_items).fold(0, u64::saturating_add);
        let added = bounds().map(|bound| bound.added_bytes).sum::<u64>();
        let looks = looks_left.min(COMMAND_LOOKS_MAX);
        let Some(measure) = operation.measure().filter(|_| slack < looks) else { return Ok(None) };
        let (keys, arguments): (Vec<_>, Vec<_>) =
            (sources.iter().map(|(key, _)| *key).collect(), arguments.clone().skip(first).collect());
        let mut gauge = Gauge { looks, slack: slack as usize };
        let reach = self
            .keys
            .with_collections(&keys, |table| measure(&mut gauge, table, operation.name(), &arguments))?;
        self.looks = Some(looks_left - (looks - gauge.looks));
        let reach = reach.map(|reach| Reach { bytes: reach.bytes + added, ..reach });
        Ok(reach.inspect(|reach| sources.iter_mut().for_each(|(_, bytes)| *bytes = reach.bytes.min(*bytes))))
    }

    /// The smallest of the first `candidates` sets is walked. A far larger one counts only for the lookups of those members.
    fn narrow_searched(
        &mut self,
        sources: &mut [(&'a [u8], u64)],
        candidates: usize,
    ) -> Result<(), K::Error> {
        let lens = sources.iter().map(|(key, _)| self.members(key)).collect::<Result<Vec<_>, _>>()?;
        let lookups = lens[..candidates].iter().map(|(_, most)| *most).min().unwrap_or(0);
        let walked = sources[..candidates].iter().zip(&lens).filter(|(_, (least, _))| *least <= lookups);
        let read = lookups * LOOKUP_BYTES + walked.map(|((_, bytes), _)| *bytes).max().unwrap_or(0);
        for ((_, bytes), (least, _)) in sources.iter_mut().zip(lens) {
            if least / SEARCHED_FROM as u64 > lookups {
                *bytes = read.min(*bytes);
            }
        }
        Ok(())
    }

    /// The least and the most members that a set may have by now.
    fn members(&mut self, key: &'a [u8]) -> Result<(u64, u64), K::Error> {
        let bound = self.bounds.entry(key).or_default();
        let len = match bound.len {
            // What the key held before the entry does not matter, and may be a long string to fetch.
            _ if bound.changed_items == u64::MAX || bound.size.collection == 0 => 0,
            Some(len) => len,
            None => self.keys.with_collections(&[key], |table| {
                value(table, key).map_or(0, |value| value.pack().len() as u64)
            })?,
        };
        bound.len = Some(len);
        let most = len.saturating_add(bound.changed_items).min(bound.size.collection / MEMBER_BYTES_MIN);
        Ok((len.saturating_sub(bound.changed_items), most))
    }
}
