//! Whether groups hold each key exactly once. A *family* is a configured or created group, and all that was split from it.

use std::collections::BTreeMap;

use logdrive_shard::GroupId;

use super::piece::GroupKey;
use crate::wire::maintenance::common::Span;

/// The keys of each group whose machine can say.
pub(crate) type Spans = BTreeMap<GroupId, Span>;

/// A place where two spans do not meet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Misfit {
    /// The keys from where `missing` began have no group. `below` ends there, unless they are the family's first.
    Gap { below: Option<GroupId>, missing: GroupId },
    /// `group` has the first key of `upper`.
    Overlap { group: GroupId, upper: GroupId },
}

/// Checks the families of which all spans are known.
pub(crate) fn misfits<'a>(groups: impl Iterator<Item = &'a GroupKey>, spans: &Spans) -> Vec<Misfit> {
    let mut families = BTreeMap::<GroupId, Vec<_>>::new();
    for key in groups {
        let root = key.decode_origin().map_or(key.group, |origin| origin.root(key.group));
        families.entry(root).or_default().push(spans.get(&key.group).map(|span| (key.group, span)));
    }
    let mut misfits = Vec::new();
    for (root, members) in families {
        let Some(mut members) = members.into_iter().collect::<Option<Vec<_>>>() else { continue };
        members.sort_by_key(|(_, span)| &span.start);
        let (first, span) = members[0];
        // A family of hash slots begins wherever its root does.
        if if span.are_slots { first != root } else { !span.start.is_empty() } {
            misfits.push(Misfit::Gap { below: None, missing: root });
        }
        for (at, &(group, span)) in members.iter().enumerate() {
            match members.get(at + 1) {
                Some((upper, above)) if span.contains(&above.start) => {
                    misfits.push(Misfit::Overlap { group, upper: *upper })
                }
                above if span.end.as_ref() == above.map(|(_, above)| &above.start) => {}
                _ => misfits.push(Misfit::Gap { below: Some(group), missing: GroupId(span.next) }),
            }
        }
    }
    misfits
}
