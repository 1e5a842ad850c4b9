//! Unions, intersections and differences of sorted sets. Sets take part as if each member had the score 1.

use crate::object::{Kind, NamedItems, ORDER_BYTES, SCORE_BYTES, Sorted, Value, pack_score, unpack_score};
use crate::pack::{PackBuilder, packed_len};
use crate::read_context::ReadContext;
use crate::reply::{Failure, check_workspace};
use crate::size_limit::SizeLimit;
use crate::table::Table;

use super::combining::{Algebra, check_size, combine};
use super::options::{count, counted_keys, is, score as read_score};
use super::outcome::{Outcome, reply_integer};
use super::sorted::reply_members;

/// A member after its packed score, so that it sorts as in a sorted set.
type Ranked<'a> = (u64, &'a [u8]);

/// How to combine a member's scores.
#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Lowest,
    Highest,
}

impl Aggregate {
    fn of(self, a: f64, b: f64) -> f64 {
        match self {
            // Infinities of both signs cancel out, as in Redis.
            Aggregate::Sum => Some(a + b).filter(|sum| !sum.is_nan()).unwrap_or(0.0),
            Aggregate::Lowest => a.min(b),
            Aggregate::Highest => a.max(b),
        }
    }
}

/// The parsed arguments of a union, intersection or difference.
struct AlgebraOptions<'a> {
    algebra: Algebra,
    sources: Vec<Option<&'a NamedItems>>,
    values: Vec<Option<&'a Value>>,
    weights: Vec<f64>,
    /// The total size of the sources.
    bytes: usize,
    aggregate: Aggregate,
    with_scores: bool,
    /// The limit of a result that is stored.
    limit: SizeLimit,
}

impl<'a> AlgebraOptions<'a> {
    fn read(
        context: &ReadContext<'a>,
        algebra: Algebra,
        arguments: &[&[u8]],
    ) -> Result<AlgebraOptions<'a>, Failure> {
        let (keys, mut options) = counted_keys(arguments)?;
        let values = keys.iter().map(|key| match context.value(key)? {
            None => Ok(None),
            Some(value @ Value::Set(set)) => Ok(Some((set, value))),
            Some(value @ Value::Sorted(sorted)) => Ok(Some((sorted.members(), value))),
            Some(_) => Err(Failure::WrongType),
        });
        let values = values.collect::<Result<Vec<_>, Failure>>()?;
        let sizes = values.iter().flatten().map(|(members, value)| (members.len(), value.pack().bytes()));
        let mut wanted = AlgebraOptions {
            algebra,
            bytes: check_size(context, keys.len(), sizes)?,
            sources: values.iter().map(|value| value.map(|(members, _)| members)).collect(),
            values: values.iter().map(|value| value.map(|(_, value)| value)).collect(),
            weights: vec![1.0; keys.len()],
            aggregate: Aggregate::Sum,
            with_scores: false,
            limit: SizeLimit::default(),
        };
        while let [option, rest @ ..] = options {
            options = match option.to_ascii_uppercase().as_slice() {
                b"WITHSCORES" => {
                    wanted.with_scores = true;
                    rest
                }
                b"WEIGHTS" if algebra != Algebra::Difference => {
                    let (weights, rest) = rest.split_at_checked(keys.len()).ok_or(Failure::Syntax)?;
                    for (weight, text) in wanted.weights.iter_mut().zip(weights) {
                        *weight = read_score(text).ok_or(Failure::NotAWeight)?;
                    }
                    rest
                }
                b"AGGREGATE" if algebra != Algebra::Difference => {
                    let (word, rest) = rest.split_first().ok_or(Failure::Syntax)?;
                    wanted.aggregate = match word.to_ascii_uppercase().as_slice() {
                        b"SUM" => Aggregate::Sum,
                        b"MIN" => Aggregate::Lowest,
                        b"MAX" => Aggregate::Highest,
                        _ => return Err(Failure::Syntax),
                    };
                    rest
                }
                _ => return Err(Failure::Syntax),
            };
        }
        Ok(wanted)
    }

    /// Passes `take` each member of the result in the order of a set, by its packed name and score, until it returns false.
    fn combine(&self, mut take: impl FnMut(&'a [u8], [u8; SCORE_BYTES]) -> Result<bool, Failure>) -> Outcome {
        let weighted = |&(source, packed): &(usize, &[u8])| {
            let score = if packed.is_empty() { 1.0 } else { unpack_score(packed) };
            // Infinity times zero is NaN, which counts as zero.
            Some(score * self.weights[source]).filter(|score| !score.is_nan()).unwrap_or(0.0)
        };
        let mut bytes = 0;
        combine(self.algebra, &self.sources, |name, holders| {
            bytes += packed_len(name.len() - ORDER_BYTES + SCORE_BYTES, 0);
            self.limit.check_combined(bytes)?;
            let score = holders.iter().map(weighted).reduce(|a, b| self.aggregate.of(a, b));
            take(name, pack_score(score.unwrap_or_default()))
        })
    }

    /// The result in the order of its scores. `note` sees each member before, and returns the memory that it has taken so far.
    fn ranked(&self, mut note: impl FnMut(&[u8], &[u8]) -> usize) -> Result<Vec<Ranked<'a>>, Failure> {
        let mut ranked = Vec::new();
        let members: usize = self.sources.iter().flatten().map(|source| source.len()).sum();
        // The members of a set gain a score, which can double them.
        let workspace_max = members * size_of::<Ranked<'_>>() + 4 * self.bytes;
        self.combine(|name, score| {
            ranked.push((u64::from_be_bytes(score), &name[ORDER_BYTES..]));
            check_workspace(size_of_val(&ranked[..]) + note(name, &score), workspace_max).map(|()| true)
        })?;
        ranked.sort_unstable();
        Ok(ranked)
    }

    /// The members of the sources, in the order in which 5fc7dd0 adds them to the result.
    fn released_order(&self) -> impl Iterator<Item = &'a [u8]> {
        let len = |value: &&Option<&Value>| value.map_or(0, |value| value.pack().len());
        let walked = match self.algebra {
            Algebra::Union => &self.values[..],
            Algebra::Intersection => self.values.iter().min_by_key(len).map_or(&[][..], std::slice::from_ref),
            Algebra::Difference => &self.values[..1],
        };
        let names =
            |value: &'a Value| value.pack().iter().map(|item| &item.name[value.kind().name_bytes_min()..]);
        walked.iter().copied().flatten().flat_map(names)
    }
}

fn tell(context: &ReadContext<'_>, algebra: Algebra, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let wanted = AlgebraOptions::read(context, algebra, arguments)?;
    let members = wanted.ranked(|_, _| 0)?.into_iter();
    reply_members(
        reply,
        members.map(|(score, member)| (member, unpack_score(&score.to_be_bytes()))),
        wanted.with_scores,
    )
}

fn store(group: &mut Table, algebra: Algebra, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let mut wanted = AlgebraOptions::read(&ReadContext::new(group, 0, 0), algebra, &arguments[1..])?;
    wanted.limit = group.size_limit;
    if wanted.with_scores {
        return Err(Failure::Syntax);
    }
    let (mut members, mut scores) = (PackBuilder::default(), PackBuilder::default());
    let ranked = wanted.ranked(|name, score| {
        members.push([name, &[]], score);
        2 * members.bytes()
    })?;
    let (len, looked) = (ranked.len(), wanted.bytes);
    let result = if group.is_limited() {
        ranked.into_iter().for_each(|(score, member)| scores.push([&score.to_be_bytes(), member], &[]));
        Value::from_packs(Kind::Sorted, scores.finish(), Some(members.finish()))
    } else {
        drop(ranked);
        Value::Sorted(Box::new(Sorted::added_in_order(NamedItems(members.finish()), wanted.released_order())))
    };
    group.charge(looked);
    group.put(arguments[0], result);
    reply_integer(reply, len)
}

pub(super) fn union(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    tell(context, Algebra::Union, arguments, reply)
}

pub(super) fn intersection(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    tell(context, Algebra::Intersection, arguments, reply)
}

pub(super) fn difference(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    tell(context, Algebra::Difference, arguments, reply)
}

pub(super) fn store_union(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    store(group, Algebra::Union, arguments, reply)
}

pub(super) fn store_intersection(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    store(group, Algebra::Intersection, arguments, reply)
}

pub(super) fn store_difference(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    store(group, Algebra::Difference, arguments, reply)
}

pub(super) fn intersection_len(
    context: &ReadContext<'_>,
    arguments: &[&[u8]],
    reply: &mut Vec<u8>,
) -> Outcome {
    let (keys, options) = counted_keys(arguments)?;
    let wanted = AlgebraOptions::read(context, Algebra::Intersection, &arguments[..=keys.len()])?;
    let limit = match *options {
        [] => 0,
        [word, limit] if is(word, "limit") => count(limit).map_err(|_| Failure::NegativeLimit)?,
        _ => return Err(Failure::Syntax),
    };
    let mut len = 0;
    // The releases fail if the whole intersection is too large, whatever the limit.
    wanted.combine(|_, _| {
        len += 1;
        Ok(len != limit || context.is_released)
    })?;
    reply_integer(reply, if limit == 0 { len } else { len.min(limit) })
}
