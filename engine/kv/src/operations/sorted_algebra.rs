//! Unions, intersections and differences of sorted sets. Sets take part as if each member had the score 1.

use crate::object::{NamedItems, Sorted, Value};
use crate::read_context::ReadContext;
use crate::reply::{Failure, check_workspace};
use crate::table::Table;

use super::limits::{KEYS_BYTES_MAX, LOOKUPS_MAX, OBJECT_BYTES_MAX};
use super::options::{count, counted_keys, is, score as read_score};
use super::outcome::{Outcome, reply_integer};
use super::sorted::reply_members;

/// An input collection.
#[derive(Clone, Copy)]
enum Operand<'a> {
    Nothing,
    Set(&'a NamedItems),
    Sorted(&'a Sorted),
}

impl<'a> Operand<'a> {
    fn of(context: &ReadContext<'a>, key: &[u8]) -> Result<Operand<'a>, Failure> {
        match context.value(key)? {
            None => Ok(Operand::Nothing),
            Some(Value::Set(set)) => Ok(Operand::Set(set)),
            Some(Value::Sorted(sorted)) => Ok(Operand::Sorted(sorted)),
            Some(_) => Err(Failure::WrongType),
        }
    }

    fn len(self) -> usize {
        match self {
            Operand::Nothing => 0,
            Operand::Set(set) => set.len(),
            Operand::Sorted(sorted) => sorted.len(),
        }
    }

    fn bytes(self) -> usize {
        match self {
            Operand::Nothing => 0,
            Operand::Set(set) => set.0.bytes(),
            Operand::Sorted(sorted) => sorted.bytes(),
        }
    }

    fn score(self, member: &[u8]) -> Option<f64> {
        match self {
            Operand::Nothing => None,
            Operand::Set(set) => set.contains(member).then_some(1.0),
            Operand::Sorted(sorted) => sorted.score(member),
        }
    }

    fn iter(self) -> Box<dyn Iterator<Item = (&'a [u8], f64)> + 'a> {
        match self {
            Operand::Nothing => Box::new(std::iter::empty()),
            Operand::Set(set) => Box::new(set.iter().map(|(member, _)| (member, 1.0))),
            Operand::Sorted(sorted) => Box::new(sorted.iter_from(0)),
        }
    }
}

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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Algebra {
    Union,
    Intersection,
    Difference,
}

/// The parsed arguments of a union, intersection or difference.
struct AlgebraOptions<'a> {
    sources: Vec<(Operand<'a>, f64)>,
    aggregate: Aggregate,
    with_scores: bool,
}

impl<'a> AlgebraOptions<'a> {
    fn read(
        context: &ReadContext<'a>,
        algebra: Algebra,
        arguments: &[&[u8]],
    ) -> Result<AlgebraOptions<'a>, Failure> {
        let (keys, mut options) = counted_keys(arguments)?;
        let sources = keys.iter().map(|key| Ok((Operand::of(context, key)?, 1.0)));
        let sources = sources.collect::<Result<Vec<_>, Failure>>()?;
        let bytes = sources.iter().map(|(source, _)| source.bytes()).fold(0, usize::saturating_add);
        let members: usize = sources.iter().map(|(source, _)| source.len()).sum();
        if bytes > KEYS_BYTES_MAX || members.saturating_mul(sources.len() - 1) > LOOKUPS_MAX {
            return Err(Failure::KeysTooLarge);
        }
        let mut wanted = AlgebraOptions { sources, aggregate: Aggregate::Sum, with_scores: false };
        while let [option, rest @ ..] = options {
            options = match option.to_ascii_uppercase().as_slice() {
                b"WITHSCORES" => {
                    wanted.with_scores = true;
                    rest
                }
                b"WEIGHTS" if algebra != Algebra::Difference => {
                    let (weights, rest) = rest.split_at_checked(keys.len()).ok_or(Failure::Syntax)?;
                    for ((_, weight), text) in wanted.sources.iter_mut().zip(weights) {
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

    fn result(&self, algebra: Algebra) -> Result<Sorted, Failure> {
        let (mut result, all) =
            (Sorted::default(), self.sources.iter().map(|(source, _)| source.bytes()).sum::<usize>());
        self.combine(algebra, |member, score| {
            result.set(member, score);
            if result.bytes() > OBJECT_BYTES_MAX {
                return Err(Failure::KeyFull);
            }
            // It holds each member twice. The members of a set gain a score, which can double them.
            check_workspace(2 * result.bytes(), 4 * all)
        })?;
        Ok(result)
    }

    /// Passes `add` each member of the result.
    fn combine(&self, algebra: Algebra, mut add: impl FnMut(&[u8], f64) -> Outcome) -> Outcome {
        // Infinity times zero is NaN, which counts as zero.
        let weighted =
            |score: f64, weight: f64| Some(score * weight).filter(|score| !score.is_nan()).unwrap_or(0.0);
        let (first, others) = self.sources.split_first().ok_or(Failure::NoKeys)?;
        match algebra {
            Algebra::Difference => {
                for (member, score) in first.0.iter() {
                    if others.iter().all(|(other, _)| other.score(member).is_none()) {
                        add(member, score)?;
                    }
                }
            }
            Algebra::Intersection => {
                let shortest =
                    self.sources.iter().map(|(source, _)| *source).min_by_key(|source| source.len());
                for (member, _) in shortest.into_iter().flat_map(Operand::iter) {
                    let scores = self
                        .sources
                        .iter()
                        .map(|(source, weight)| source.score(member).map(|score| weighted(score, *weight)));
                    let sum = scores.reduce(|a, b| Some(self.aggregate.of(a?, b?))).flatten();
                    if let Some(sum) = sum {
                        add(member, sum)?;
                    }
                }
            }
            Algebra::Union => {
                for (n, (source, _)) in self.sources.iter().enumerate() {
                    for (member, _) in source.iter() {
                        if self.sources[..n].iter().any(|(earlier, _)| earlier.score(member).is_some()) {
                            continue;
                        }
                        let scores = self.sources.iter().filter_map(|(source, weight)| {
                            source.score(member).map(|score| weighted(score, *weight))
                        });
                        if let Some(sum) = scores.reduce(|a, b| self.aggregate.of(a, b)) {
                            add(member, sum)?;
                        }
                    }
                }
            }
        }
        Ok(())
    }
}

fn tell(context: &ReadContext<'_>, algebra: Algebra, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let wanted = AlgebraOptions::read(context, algebra, arguments)?;
    reply_members(reply, wanted.result(algebra)?.iter_from(0), wanted.with_scores)
}

fn store(group: &mut Table, algebra: Algebra, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let context = ReadContext::new(group, 0, 0);
    let wanted = AlgebraOptions::read(&context, algebra, &arguments[1..])?;
    if wanted.with_scores {
        return Err(Failure::Syntax);
    }
    let result = wanted.result(algebra)?;
    let looked = wanted.sources.iter().map(|(source, _)| source.bytes()).sum();
    group.charge(looked);
    let len = result.len();
    group.put(arguments[0], Value::Sorted(Box::new(result)));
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
    let len = wanted.result(Algebra::Intersection)?.len();
    reply_integer(reply, if limit == 0 { len } else { len.min(limit) })
}
