//! Telling the keys that have no range from those whose range has not reported yet.

use std::time::Duration;

use logdrive_api::slots::SLOTS;
use logdrive_shard::Moment;

use crate::keys::{Key, Keys};
use crate::options::Options;
use crate::state::Catalog;

/// How long the ranges have to report to a new catalog, or after a split.
const GRACE: Duration = Duration::from_secs(10);

/// The gaps in the index, and since when each is known.
#[derive(Debug, Default)]
pub(super) struct Gaps(Vec<(Keys, Moment)>);

impl Gaps {
    pub(super) fn set(&mut self, gaps: Vec<Keys>) {
        let since = |keys: &Keys| self.0.iter().find(|gap| gap.0 == *keys).map_or(Moment::NEVER, |gap| gap.1);
        self.0 = gaps.iter().map(|keys| (keys.clone(), since(keys))).collect();
    }

    /// Those that count, in words, and when to ask again.
    pub(super) fn unowned(
        &mut self,
        now: Moment,
        catalog: &Catalog,
        options: &Options,
    ) -> (Vec<String>, Moment) {
        let (mut unowned, mut due) = (Vec::new(), Moment::NEVER);
        let has_losses = !catalog.lost.is_empty();
        let is_certain = has_losses && !catalog.under_way().any(|operation| operation.is_split());
        for (keys, since) in &mut self.0 {
            let slots =
                keys.start.slot().unwrap_or(0)..keys.end.as_ref().and_then(Key::slot).unwrap_or(SLOTS);
            let span = if options.has_keys {
                format!("keys {keys}")
            } else if options.has_slots && has_losses && !slots.is_empty() {
                // Until a group with slots is given up, the nodes know it without the index.
                format!("slots {}-{}", slots.start, slots.end - 1)
            } else {
                continue;
            };
            *since = now.min(*since);
            match is_certain || since.after(GRACE) <= now {
                true => unowned.push(span),
                false => due = due.min(since.after(GRACE)),
            }
        }
        (unowned, due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::GroupRecord;

    #[test]
    fn gap_in_the_slots_counts_once_a_group_is_given_up() {
        let (mut catalog, mut gaps) = (Catalog::default(), Gaps::default());
        for (group, slots) in [(1, 0..10), (3, 20..SLOTS)] {
            catalog.set_group(group, Some(GroupRecord { slots, ..GroupRecord::default() }));
        }
        gaps.set(catalog.index().gaps());
        let options = Options { has_slots: true, ..Options::default() };
        assert_eq!(gaps.unowned(Moment(0), &catalog, &options), (vec![], Moment::NEVER));
        catalog.lost.insert(2);
        assert_eq!(gaps.unowned(Moment(0), &catalog, &options).0, ["slots 10-19"]);
    }

    #[test]
    fn gap_counts_once_it_lasts_and_until_a_range_covers_it() {
        let (mut catalog, mut gaps) = (Catalog::default(), Gaps::default());
        let options = Options { has_keys: true, ..Options::default() };
        let mut report = |seconds, group, start: &str, end: Option<&str>| {
            let keys = Keys { start: start.as_bytes().into(), end: end.map(|end| end.as_bytes().into()) };
            catalog.set_group(group, Some(GroupRecord { keys: Some(keys), ..GroupRecord::default() }));
            gaps.set(catalog.index().gaps());
            gaps.unowned(Moment(0).after(Duration::from_secs(seconds)), &catalog, &options).0.join(", ")
        };
        assert_eq!(report(0, 2, "c", Some("f")), "");
        assert_eq!(report(10, 3, "m", Some("t")), r#"keys "".."c""#);
        assert_eq!(report(20, 1, "", Some("d")), r#"keys "f".."m", keys "t".."#);
        assert_eq!(report(20, 2, "d", None), "");
    }
}
