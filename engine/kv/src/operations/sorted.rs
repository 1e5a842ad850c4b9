//! Sorted set operations, except for ranges.

use crate::object::{Kind, SCORE_BYTES, Sorted, Value};
use crate::read_context::{ReadContext, draw};
use crate::reply::{Failure, put_values};
use crate::table::Table;

use super::options::{SampleOptions, Scan, choose, is, score as read_score};
use super::outcome::{Outcome, reply_integer, reply_value, reply_values};

/// The sorted set stored at a key, if any.
pub(super) fn sorted<'a>(context: &ReadContext<'a>, key: &[u8]) -> Result<Option<&'a Sorted>, Failure> {
    Ok(context.object(key, Kind::Sorted)?.and_then(|value| match value {
        Value::Sorted(sorted) => Some(&**sorted),
        _ => None,
    }))
}

pub(super) fn sorted_mut(value: &mut Value) -> Result<&mut Sorted, Failure> {
    match value {
        Value::Sorted(sorted) => Ok(sorted),
        _ => Err(Failure::WrongType),
    }
}

/// Replies with the members, each followed by its score if requested.
pub(super) fn reply_members<'v>(
    reply: &mut Vec<u8>,
    members: impl Iterator<Item = (&'v [u8], f64)>,
    with_scores: bool,
) -> Outcome {
    let both = |(member, score): (_, f64)| [Part::Member(member), Part::Score(score.to_le_bytes())];
    let parts = members.flat_map(|member| both(member).into_iter().take(1 + usize::from(with_scores)));
    put_values(reply, parts.map(Some));
    Ok(())
}

enum Part<'v> {
    Member(&'v [u8]),
    Score([u8; SCORE_BYTES]),
}

impl AsRef<[u8]> for Part<'_> {
    fn as_ref(&self) -> &[u8] {
        match self {
            Part::Member(member) => member,
            Part::Score(score) => score,
        }
    }
}

/// The options of ZADD.
#[derive(Default)]
struct Options {
    if_absent: bool,
    if_present: bool,
    if_greater: bool,
    if_less: bool,
    counts_changes: bool,
    increments: bool,
}

impl Options {
    /// Parses the options before the first score, and also returns their count.
    fn read(arguments: &[&[u8]]) -> Result<(Options, usize), Failure> {
        let (mut options, mut read) = (Options::default(), 0);
        for argument in arguments {
            match argument.to_ascii_uppercase().as_slice() {
                b"NX" => options.if_absent = true,
                b"XX" => options.if_present = true,
                b"GT" => options.if_greater = true,
                b"LT" => options.if_less = true,
                b"CH" => options.counts_changes = true,
                b"INCR" => options.increments = true,
                _ => break,
            }
            read += 1;
        }
        let Options { if_absent, if_present, if_greater, if_less, .. } = options;
        match () {
            _ if if_absent && if_present => Err(Failure::AbsentAndPresent),
            _ if if_greater && if_less || if_absent && (if_greater || if_less) => {
                Err(Failure::GreaterAndLess)
            }
            _ => Ok((options, read)),
        }
    }

    /// The member's new score, or `None` to leave it unchanged.
    fn score(&self, before: Option<f64>, given: f64) -> Result<Option<f64>, Failure> {
        let Some(before) = before else { return Ok((!self.if_present).then_some(given)) };
        let score = if self.increments { before + given } else { given };
        if score.is_nan() {
            return Err(Failure::NotANumber);
        }
        let stays = self.if_absent || self.if_greater && score <= before || self.if_less && score >= before;
        Ok((!stays).then_some(score))
    }
}

pub(super) fn add(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let (options, read) = Options::read(&arguments[1..])?;
    let (pairs, rest) = arguments[1 + read..].as_chunks::<2>();
    if pairs.is_empty() || !rest.is_empty() {
        return Err(Failure::Syntax);
    }
    if options.increments && pairs.len() > 1 {
        return Err(Failure::IncrementsOne);
    }
    let new: Vec<(f64, &[u8])> = pairs
        .iter()
        .map(|[score, member]| Ok((read_score(score).ok_or(Failure::NotADecimal)?, *member)))
        .collect::<Result<_, Failure>>()?;
    let limit = group.size_limit;
    let (added, changed, last) = group.edit(arguments[0], Kind::Sorted, |value| {
        let room = limit.room(value, new.len(), new.iter().map(|(_, member)| member.len()).sum())?;
        let sorted = sorted_mut(value)?;
        room.check(|| !options.if_present && new.iter().any(|(_, member)| sorted.score(member).is_none()))?;
        let (mut added, mut changed, mut last) = (0, 0, None);
        for (score, member) in &new {
            let before = sorted.score(member);
            last = options.score(before, *score)?;
            if let Some(score) = last {
                sorted.set(member, score);
                added += usize::from(before.is_none());
                changed += usize::from(before != Some(score));
            }
        }
        Ok(((added, changed, last), changed > 0))
    })?;
    match options.increments {
        true => reply_value(reply, last.map(f64::to_le_bytes).as_ref().map(|score| &score[..])),
        false => reply_integer(reply, if options.counts_changes { changed } else { added }),
    }
}

pub(super) fn increment(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [key, by, member] = *arguments else { return Err(Failure::Syntax) };
    add(group, &[key, b"INCR", by, member], reply)
}

pub(super) fn remove(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let removed = group.edit(arguments[0], Kind::Sorted, |value| {
        let sorted = sorted_mut(value)?;
        let removed = arguments[1..].iter().filter(|member| sorted.remove(member).is_some()).count();
        Ok((removed, removed > 0))
    })?;
    reply_integer(reply, removed)
}

pub(super) fn score(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let score = sorted(context, arguments[0])?.and_then(|sorted| sorted.score(arguments[1]));
    reply_value(reply, score.map(f64::to_le_bytes).as_ref().map(|score| &score[..]))
}

pub(super) fn scores(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let sorted = sorted(context, arguments[0])?;
    let score = |member: &&[u8]| sorted.and_then(|sorted| sorted.score(member)).map(f64::to_le_bytes);
    let scores: Vec<_> = arguments[1..].iter().map(score).collect();
    put_values(reply, scores.iter().map(|score| score.as_ref().map(|score| &score[..])));
    Ok(())
}

pub(super) fn len(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    reply_integer(reply, sorted(context, arguments[0])?.map_or(0, Sorted::len))
}

/// Replies with a member's rank, counted from either end.
fn rank_from(context: &ReadContext<'_>, arguments: &[&[u8]], from_end: bool, reply: &mut Vec<u8>) -> Outcome {
    let with_score = match arguments[2..] {
        [] => false,
        [option] if is(option, "withscore") => true,
        _ => return Err(Failure::Syntax),
    };
    let found = sorted(context, arguments[0])?.and_then(|sorted| {
        sorted.rank(arguments[1]).map(|(rank, score)| (rank, sorted.len() - 1 - rank, score))
    });
    match found {
        None => reply_value(reply, None),
        Some((before, behind, score)) => {
            let rank = if from_end { behind } else { before };
            match with_score {
                false => reply_integer(reply, rank),
                true => {
                    let (rank, score) = (rank.to_string(), score.to_le_bytes());
                    reply_values(reply, [rank.as_bytes(), &score].into_iter())
                }
            }
        }
    }
}

pub(super) fn rank(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    rank_from(context, arguments, false, reply)
}

pub(super) fn rank_from_end(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    rank_from(context, arguments, true, reply)
}

pub(super) fn random(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let sorted = sorted(context, arguments[0])?;
    let len = sorted.map_or(0, Sorted::len);
    let one = || sorted.and_then(|sorted| sorted.iter_from(draw(&context.random, len)).next());
    let (count, with_scores) = match arguments[1..] {
        [] => return reply_value(reply, one().map(|(member, _)| member)),
        [count] => (count, false),
        [count, option] if is(option, "withscores") => (count, true),
        _ => return Err(Failure::Syntax),
    };
    match (SampleOptions::read(context, count, len)?, sorted) {
        (_, None) => reply_members(reply, std::iter::empty(), with_scores),
        (SampleOptions::Different(count), Some(sorted)) => {
            reply_members(reply, sorted.pick(&choose(&context.random, count, len)).into_iter(), with_scores)
        }
        (SampleOptions::Any(count), Some(_)) => {
            reply_members(reply, (0..count).filter_map(|_| one()), with_scores)
        }
    }
}

pub(super) fn scan(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let scan = Scan::read(&arguments[1..])?;
    let sorted = sorted(context, arguments[0])?;
    let (next, found) = scan.find(sorted.into_iter().flat_map(|sorted| sorted.scan_from(scan.from)))?;
    let next = next.to_string();
    let found: Vec<_> = found.into_iter().map(|(member, score)| (member, score.to_le_bytes())).collect();
    let found = found.iter().flat_map(|(member, score)| [*member, &score[..]]);
    reply_values(reply, std::iter::once(next.as_bytes()).chain(found))
}
