//! Ranges of sorted sets: by position, by score, and by name where all scores are equal.

use std::ops::Range;

use crate::object::{Kind, Sorted, Value, pack_score};
use crate::pack::PackBuilder;
use crate::read_context::ReadContext;
use crate::reply::Failure;
use crate::table::Table;

use super::lists::Side;
use super::options::{number, positions, score as read_score, widened};
use super::outcome::{Outcome, reply_integer};
use super::popping::outermost_first;
use super::sorted::{reply_members, sorted, sorted_mut};

/// The type of a range's bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RangeKind {
    Position,
    Score,
    Name,
}

/// A bound of a score range.
#[derive(Clone, Copy)]
struct ScoreBound {
    score: f64,
    is_open: bool,
}

impl ScoreBound {
    fn read(text: &[u8]) -> Result<ScoreBound, Failure> {
        let (is_open, text) = text.strip_prefix(b"(").map_or((false, text), |text| (true, text));
        Ok(ScoreBound { score: read_score(text).ok_or(Failure::NotAScoreRange)?, is_open })
    }
}

/// A bound of a lexicographic range.
#[derive(Clone, Copy)]
enum NameBound<'a> {
    Lowest,
    Highest,
    Closed(&'a [u8]),
    Open(&'a [u8]),
}

impl<'a> NameBound<'a> {
    fn read(text: &'a [u8]) -> Result<NameBound<'a>, Failure> {
        match *text {
            [b'-'] => Ok(NameBound::Lowest),
            [b'+'] => Ok(NameBound::Highest),
            [b'[', ref name @ ..] => Ok(NameBound::Closed(name)),
            [b'(', ref name @ ..] => Ok(NameBound::Open(name)),
            _ => Err(Failure::NotANameRange),
        }
    }

    /// Whether this lower bound excludes `name`.
    fn is_behind(self, name: &[u8]) -> bool {
        match self {
            NameBound::Lowest => false,
            NameBound::Highest => true,
            NameBound::Closed(end) => name < end,
            NameBound::Open(end) => name <= end,
        }
    }

    /// Whether this upper bound includes `name`.
    fn reaches(self, name: &[u8]) -> bool {
        match self {
            NameBound::Lowest => false,
            NameBound::Highest => true,
            NameBound::Closed(end) => name <= end,
            NameBound::Open(end) => name < end,
        }
    }
}

/// Both bounds of a range.
#[derive(Clone, Copy)]
enum Bounds<'a> {
    Positions(i64, i64),
    Scores(ScoreBound, ScoreBound),
    Names(NameBound<'a>, NameBound<'a>),
    /// The first position within the bounds, and the first beyond them.
    Found(usize, usize),
}

impl<'a> Bounds<'a> {
    fn read(by: RangeKind, low: &'a [u8], high: &'a [u8]) -> Result<Bounds<'a>, Failure> {
        Ok(match by {
            RangeKind::Position => Bounds::Positions(number(low)?, number(high)?),
            RangeKind::Score => Bounds::Scores(ScoreBound::read(low)?, ScoreBound::read(high)?),
            RangeKind::Name => Bounds::Names(NameBound::read(low)?, NameBound::read(high)?),
        })
    }

    /// The positions between them.
    fn positions(self, sorted: Option<&Sorted>) -> Range<usize> {
        let Some(sorted) = sorted else { return 0..0 };
        let (start, end) = match self {
            Bounds::Positions(start, stop) => return positions(start, stop, sorted.len()),
            Bounds::Scores(low, high) => (
                sorted.count_while(|score, _| score < low.score || low.is_open && score == low.score),
                sorted.count_while(|score, _| score < high.score || !high.is_open && score == high.score),
            ),
            Bounds::Names(low, high) => (
                sorted.count_while(|_, name| low.is_behind(name)),
                sorted.count_while(|_, name| high.reaches(name)),
            ),
            Bounds::Found(start, end) => (start, end),
        };
        if start < end { start..end } else { 0..0 }
    }

    /// Where scores differ, names are not in order, and what a search finds depends on how a replica has divided the set into parts.
    /// A limited entry goes through such a set from its start instead, so that all replicas agree.
    fn agreed(self, sorted: Option<&Sorted>, is_limited: bool) -> Bounds<'a> {
        let (Bounds::Names(low, high), Some(sorted), true) = (self, sorted, is_limited) else { return self };
        if has_one_score(sorted) {
            return self;
        }
        let names = || sorted.iter_from(0).map(|(name, _)| name);
        let start = names().take_while(|name| low.is_behind(name)).count();
        Bounds::Found(start, names().take_while(|name| high.reaches(name)).count())
    }

    /// The same for a read, which must not take that long. It bisects the positions, which all replicas agree on.
    fn bisected(self, sorted: Option<&Sorted>, searches_parts: bool) -> Bounds<'a> {
        let (Bounds::Names(low, high), Some(sorted), false) = (self, sorted, searches_parts) else {
            return self;
        };
        if !self.is_ambiguous(sorted) {
            return self;
        }
        Bounds::Found(bisect(sorted, |name| low.is_behind(name)), bisect(sorted, |name| high.reaches(name)))
    }

    /// Whether replicas may find different positions. Even a small set has several parts if it has shrunk.
    fn is_ambiguous(self, sorted: &Sorted) -> bool {
        let is_name = |bound| matches!(bound, NameBound::Closed(_) | NameBound::Open(_));
        matches!(self, Bounds::Names(low, high) if is_name(low) || is_name(high)) && !has_one_score(sorted)
    }
}

/// The parsed arguments of a range command.
struct RangeOptions<'a> {
    ends: Bounds<'a>,
    from_end: bool,
    /// The offset and count of LIMIT.
    limit: Option<(i64, i64)>,
    with_scores: bool,
}

impl<'a> RangeOptions<'a> {
    /// Parses the bounds and options. If the command fixes the range type and direction in `kind`, options
    /// cannot set them.
    fn read(arguments: &[&'a [u8]], kind: Option<(RangeKind, bool)>) -> Result<RangeOptions<'a>, Failure> {
        let [start, stop, ref options @ ..] = *arguments else { return Err(Failure::Syntax) };
        let (mut by, mut from_end) = kind.unwrap_or((RangeKind::Position, false));
        let (mut limit, mut with_scores) = (None, false);
        let mut options = options.iter();
        while let Some(option) = options.next() {
            match option.to_ascii_uppercase().as_slice() {
                b"WITHSCORES" => with_scores = true,
                b"LIMIT" => match (options.next(), options.next()) {
                    (Some(skipped), Some(count)) => limit = Some((number(skipped)?, number(count)?)),
                    _ => return Err(Failure::Syntax),
                },
                b"BYSCORE" if kind.is_none() => by = RangeKind::Score,
                b"BYLEX" if kind.is_none() => by = RangeKind::Name,
                b"REV" if kind.is_none() => from_end = true,
                _ => return Err(Failure::Syntax),
            }
        }
        match by {
            // A count of -1 means no limit.
            RangeKind::Position if limit.is_some_and(|(_, count)| count == -1) => limit = None,
            RangeKind::Position if limit.is_some() => return Err(Failure::LimitOfPositions),
            RangeKind::Name if with_scores => return Err(Failure::ScoresOfNames),
            _ => {}
        }
        // A reversed range gives the higher score or name first.
        let (low, high) = if from_end && by != RangeKind::Position { (stop, start) } else { (start, stop) };
        Ok(RangeOptions { ends: Bounds::read(by, low, high)?, from_end, limit, with_scores })
    }

    /// The selected positions. For a reversed range, the caller returns them backwards.
    fn positions(&self, sorted: Option<&Sorted>) -> Range<usize> {
        let Range { start, end } = match (self.ends, self.ends.positions(sorted)) {
            (Bounds::Positions(..), range) if self.from_end && !range.is_empty() => {
                let len = sorted.map_or(0, Sorted::len);
                len - range.end..len - range.start
            }
            (_, range) => range,
        };
        let Some((skipped, count)) = self.limit else { return start..end };
        let Ok(skipped) = usize::try_from(skipped) else { return 0..0 };
        // A negative number means all.
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let skipped = skipped.min(end - start);
        let count = count.min(end - start - skipped);
        match self.from_end {
            false => start + skipped..start + skipped + count,
            true => end - skipped - count..end - skipped,
        }
    }

    /// The selected members, in reply order.
    fn members<'s>(&self, sorted: Option<&'s Sorted>) -> impl Iterator<Item = (&'s [u8], f64)> + use<'s> {
        let (range, side) = (self.positions(sorted), if self.from_end { Side::Last } else { Side::First });
        sorted
            .into_iter()
            .flat_map(move |sorted| outermost_first(range.clone(), side, |start| sorted.iter_from(start)))
    }
}

fn tell(
    context: &ReadContext<'_>,
    arguments: &[&[u8]],
    kind: Option<(RangeKind, bool)>,
    reply: &mut Vec<u8>,
) -> Outcome {
    let mut wanted = RangeOptions::read(&arguments[1..], kind)?;
    let source = sorted(context, arguments[0])?;
    wanted.ends = wanted.ends.bisected(source, context.searches_parts);
    reply_members(reply, wanted.members(source), wanted.with_scores)
}

pub(super) fn range(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    tell(context, arguments, None, reply)
}

pub(super) fn range_from_end(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    tell(context, arguments, Some((RangeKind::Position, true)), reply)
}

pub(super) fn by_score(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    tell(context, arguments, Some((RangeKind::Score, false)), reply)
}

pub(super) fn by_score_from_end(
    context: &ReadContext<'_>,
    arguments: &[&[u8]],
    reply: &mut Vec<u8>,
) -> Outcome {
    tell(context, arguments, Some((RangeKind::Score, true)), reply)
}

pub(super) fn by_name(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    tell(context, arguments, Some((RangeKind::Name, false)), reply)
}

pub(super) fn by_name_from_end(
    context: &ReadContext<'_>,
    arguments: &[&[u8]],
    reply: &mut Vec<u8>,
) -> Outcome {
    tell(context, arguments, Some((RangeKind::Name, true)), reply)
}

pub(super) fn store(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let mut wanted = RangeOptions::read(&arguments[2..], None)?;
    if wanted.with_scores {
        return Err(Failure::Syntax);
    }
    let source = sorted(&ReadContext::new(group, 0, 0), arguments[1])?;
    wanted.ends = wanted.ends.agreed(source, group.is_limited());
    let is_ambiguous = source.is_some_and(|source| wanted.ends.is_ambiguous(source));
    let result = if group.is_limited() {
        let (range, mut scores) = (wanted.positions(source), PackBuilder::default());
        let members = source.into_iter().flat_map(|source| source.iter_from(range.start)).take(range.len());
        members.for_each(|(member, score)| scores.push([&pack_score(score), member], &[]));
        Value::from_pack(Kind::Sorted, scores.finish())
    } else {
        // A later range of names depends on the parts that this order gives.
        let mut result = Box::<Sorted>::default();
        wanted.members(source).for_each(|(member, score)| _ = result.set(member, score));
        Value::Sorted(result)
    };
    let len = result.pack().len();
    group.is_ambiguous |= is_ambiguous;
    group.put(arguments[0], result);
    reply_integer(reply, len)
}

/// Parses the arguments that follow the key in the command of this name.
fn options_of<'a>(name: &str, arguments: &[&'a [u8]]) -> Result<RangeOptions<'a>, Failure> {
    let by = match name {
        _ if name.ends_with("score") => RangeKind::Score,
        _ if name.ends_with("lex") => RangeKind::Name,
        _ => RangeKind::Position,
    };
    let kind = (!matches!(name, "zrange" | "zrangestore")).then_some((by, name.starts_with("zrev")));
    RangeOptions::read(arguments, kind)
}

/// The positions that a command on a range may select once `slack` members have changed. `None` if it may pass over all others.
pub(super) fn widened_range(
    source: &Sorted,
    name: &str,
    arguments: &[&[u8]],
    slack: usize,
) -> Option<Range<usize>> {
    let mut wanted = options_of(name, arguments).ok()?;
    match &mut wanted.ends {
        Bounds::Positions(start, stop) => (*start, *stop) = widened(*start, *stop, slack),
        Bounds::Names(..) if slack > 0 || !has_one_score(source) => return None,
        _ => {}
    }
    if let Some((skipped @ 0.., count)) = wanted.limit {
        let count = if count < 0 { count } else { count.saturating_add(2 * slack as i64) };
        wanted.limit = Some(((skipped - slack as i64).max(0), count));
    }
    Some(wanted.positions(Some(source)))
}

/// How many members a command on a range goes through. `arguments` follow the key of `source`.
pub(crate) fn range_len(source: &Sorted, name: &str, arguments: &[&[u8]]) -> usize {
    match options_of(name, arguments) {
        Ok(RangeOptions { ends: Bounds::Names(..), .. })
            if matches!(name, "zrangestore" | "zremrangebylex") && !has_one_score(source) =>
        {
            source.len()
        }
        Ok(wanted) => RangeOptions { ends: wanted.ends.bisected(Some(source), false), ..wanted }
            .positions(Some(source))
            .len(),
        Err(_) => 0,
    }
}

/// A position at which `is_before` turns false. Replies in the log depend on which one, so this never changes.
fn bisect(sorted: &Sorted, is_before: impl Fn(&[u8]) -> bool) -> usize {
    let (mut start, mut end) = (0, sorted.len());
    while start < end {
        let middle = start + (end - start) / 2;
        match sorted.iter_from(middle).next() {
            Some((name, _)) if is_before(name) => start = middle + 1,
            _ => end = middle,
        }
    }
    start
}

fn has_one_score(sorted: &Sorted) -> bool {
    let score_at = |position| sorted.iter_from(position).next().map(|(_, score)| score);
    score_at(0) == score_at(sorted.len().saturating_sub(1))
}

/// The number of members that a ZRANGESTORE would take, and the size of their names. `None` if finding that out would take long.
/// The [cost](crate::cost) of an entry depends on this, so it never changes.
pub(crate) fn range_size(group: &Table, arguments: &[&[u8]]) -> Option<(u64, u64)> {
    const MEASURED_MAX: usize = 4_096;
    let wanted = RangeOptions::read(arguments.get(2..)?, None).ok()?;
    let source = sorted(&ReadContext::new(group, 0, 0), arguments[1]).ok()??;
    let is_by_name = matches!(wanted.ends, Bounds::Names(..));
    let range =
        (!is_by_name).then(|| wanted.positions(Some(source))).filter(|range| range.len() <= MEASURED_MAX)?;
    let names = source.iter_from(range.start).take(range.len()).map(|(name, _)| name.len() as u64);
    Some((range.len() as u64, names.sum()))
}

pub(super) fn count(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let ends = Bounds::read(RangeKind::Score, arguments[1], arguments[2])?;
    reply_integer(reply, ends.positions(sorted(context, arguments[0])?).len())
}

pub(super) fn count_names(context: &ReadContext<'_>, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let ends = Bounds::read(RangeKind::Name, arguments[1], arguments[2])?;
    let source = sorted(context, arguments[0])?;
    reply_integer(reply, ends.bisected(source, context.searches_parts).positions(source).len())
}

fn remove_between(group: &mut Table, arguments: &[&[u8]], by: RangeKind, reply: &mut Vec<u8>) -> Outcome {
    let [key, low, high] = *arguments else { return Err(Failure::Syntax) };
    let (ends, is_limited) = (Bounds::read(by, low, high)?, group.is_limited());
    let (removed, is_ambiguous) = group.edit(key, Kind::Sorted, |value| {
        let sorted = sorted_mut(value)?;
        let ends = ends.agreed(Some(sorted), is_limited);
        let (range, is_ambiguous) = (ends.positions(Some(sorted)), ends.is_ambiguous(sorted));
        let removed = range.len();
        sorted.remove_range(range);
        Ok(((removed, is_ambiguous), removed > 0))
    })?;
    group.is_ambiguous |= is_ambiguous;
    reply_integer(reply, removed)
}

pub(super) fn remove(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    remove_between(group, arguments, RangeKind::Position, reply)
}

pub(super) fn remove_by_score(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    remove_between(group, arguments, RangeKind::Score, reply)
}

pub(super) fn remove_by_name(group: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    remove_between(group, arguments, RangeKind::Name, reply)
}
