//! Unions, intersections and differences of members. Every set is stored in the same order, so they are merged in one pass.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::iter::Peekable;

use crate::object::{NamedItems, number_of};
use crate::pack::{Item, Items};
use crate::read_context::ReadContext;
use crate::reply::Failure;

use super::limits::{KEYS_BYTES_MAX, LOOKUPS_MAX};

/// A source with this many times more members than are wanted of it is searched for each, and not walked.
pub(crate) const SEARCHED_FROM: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Algebra {
    Union,
    Intersection,
    Difference,
}

/// The sources that have a member, in ascending order, each with the value that it has there.
pub(super) type Holders<'a> = [(usize, &'a [u8])];

/// Checks the total size of `sources` collections.
pub(super) fn check_size(
    context: &ReadContext<'_>,
    sources: usize,
    sizes: impl Iterator<Item = (usize, usize)>,
) -> Result<usize, Failure> {
    let (members, bytes) = sizes.fold((0, 0), |sum: (usize, usize), size| (sum.0 + size.0, sum.1 + size.1));
    let has_too_many = context.is_released && members.saturating_mul(sources - 1) > LOOKUPS_MAX;
    if bytes > KEYS_BYTES_MAX || has_too_many { Err(Failure::KeysTooLarge) } else { Ok(bytes) }
}

/// Passes `take` the packed name of each member of the result, in the order of a set, until it returns false.
pub(super) fn combine<'a>(
    algebra: Algebra,
    sources: &[Option<&'a NamedItems>],
    mut take: impl FnMut(&'a [u8], &Holders<'a>) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let present = || sources.iter().enumerate().filter_map(|(n, source)| Some((n, (*source)?)));
    match (algebra, sources) {
        (Algebra::Union, _) => merge(present(), take),
        (Algebra::Difference, [Some(first), ..]) => {
            let (large, small): (Vec<_>, Vec<_>) = present().partition(|(_, set)| is_searched(set, first));
            let mut left = first.len();
            merge(small.into_iter(), |name, holders| {
                left -= usize::from(holders[0].0 == 0);
                let is_kept =
                    matches!(holders, [(0, _)]) && large.iter().all(|(_, set)| set.find(name).is_none());
                Ok((!is_kept || take(name, holders)?) && left > 0)
            })
        }
        (Algebra::Intersection, _) if sources.iter().all(Option::is_some) => {
            intersect(&present().map(|(_, set)| set).collect::<Vec<_>>(), take)
        }
        _ => Ok(()),
    }
}

fn is_searched(source: &NamedItems, walked: &NamedItems) -> bool {
    source.len() / SEARCHED_FROM > walked.len()
}

/// Visits every member of any source.
fn merge<'a>(
    sources: impl Iterator<Item = (usize, &'a NamedItems)>,
    mut take: impl FnMut(&'a [u8], &Holders<'a>) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let mut walks: Vec<_> = sources.map(|(n, set)| (n, set.0.iter(), &[][..])).collect();
    // The next name of each walk. Its number nearly always decides a comparison.
    let next = |at: usize, (_, items, value): &mut (usize, Items<'a>, &'a [u8])| {
        let item = items.next()?;
        *value = item.value;
        Some(Reverse((number_of(item.name), item.name, at)))
    };
    let mut heads: BinaryHeap<_> =
        walks.iter_mut().enumerate().filter_map(|(at, walk)| next(at, walk)).collect();
    let mut holders = Vec::new();
    while let Some(&Reverse((number, name, _))) = heads.peek() {
        holders.clear();
        while let Some(mut head) = heads.peek_mut().filter(|head| head.0.0 == number && head.0.1 == name) {
            let at = head.0.2;
            holders.push((walks[at].0, walks[at].2));
            match next(at, &mut walks[at]) {
                Some(following) => *head = following,
                None => drop(PeekMut::pop(head)),
            }
        }
        if !take(name, &holders)? {
            break;
        }
    }
    Ok(())
}

/// Walks the smallest source, and looks for each member in the others.
fn intersect<'a>(
    sources: &[&'a NamedItems],
    mut take: impl FnMut(&'a [u8], &Holders<'a>) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let Some(smallest) = sources.iter().min_by_key(|set| set.len()) else { return Ok(()) };
    let walk = |set: &&'a NamedItems| (!is_searched(set, smallest)).then(|| set.0.iter().peekable());
    let (mut walks, mut holders): (Vec<_>, _) = (sources.iter().map(walk).collect(), Vec::new());
    for Item { name, .. } in smallest.0.iter() {
        let values = sources.iter().zip(&mut walks).map_while(|(set, walk)| match walk {
            Some(items) => advance_to(items, name),
            None => set.find(name),
        });
        holders.clear();
        holders.extend(values.enumerate());
        if holders.len() == sources.len() && !take(name, &holders)? {
            break;
        }
    }
    Ok(())
}

/// Skips the items before a packed name, and returns its value.
fn advance_to<'a>(items: &mut Peekable<Items<'a>>, name: &[u8]) -> Option<&'a [u8]> {
    let wanted = (number_of(name), name);
    while items.next_if(|item| (number_of(item.name), item.name) < wanted).is_some() {}
    items.next_if(|item| item.name == name).map(|item| item.value)
}
