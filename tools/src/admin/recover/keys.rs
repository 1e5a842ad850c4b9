//! The keys in the plan of a recovery.

use std::collections::BTreeMap;

use logdrive::maintenance::RecoveryPlan;
use logdrive_catalog::{Key, Keys};
use serde::Serialize;

/// The most lost spans in the text. The JSON has all.
const SHOWN_MAX: usize = 20;

/// Empty without key ranges.
#[derive(Debug, Default, Serialize)]
pub(super) struct KeyMap {
    /// By group.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    keys: BTreeMap<u64, Keys>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys_without_survivor: Vec<Keys>,
    /// All keys of a cluster that was restored from the file of any range but the first. It can get no others.
    #[serde(skip)]
    pub(super) lone_range: Option<Keys>,
}

impl KeyMap {
    pub(super) fn new(plan: &RecoveryPlan) -> KeyMap {
        let mut map = KeyMap::default();
        for span in &plan.spans {
            let mut keys = Keys::default();
            (keys.start, keys.end) = (span.start[..].into(), span.end.as_deref().map(Key::from));
            // A group may have yet to get its state, or be unable to read it.
            let mut living = plan
                .groups
                .iter()
                .map(|it| &it.group)
                .chain(plan.hindered.iter().map(|it| &it.group))
                .chain(&plan.healthy);
            if !span.has_state
                && (plan.without_survivor.contains(&span.group) || living.all(|it| *it != span.group))
            {
                map.keys_without_survivor.push(keys.clone());
            }
            if span.has_state && span.group.0 == 1 && !keys.start.is_empty() {
                map.lone_range = Some(keys.clone());
            } else if let Some(lone) = map.lone_range.as_mut().filter(|_| span.has_state) {
                // It has been split since.
                lone.end.clone_from(&keys.end);
            }
            map.keys.insert(span.group.0, keys);
        }
        map
    }

    pub(super) fn text(&self, group: u64) -> String {
        self.keys.get(&group).map_or_else(|| "unknown".to_owned(), Keys::to_string)
    }

    pub(super) fn losses_text(&self, has_lost_nodes: bool) -> String {
        if let Some(keys) = &self.lone_range {
            return format!(
                "\nThis cluster was restored from one range's file, and has ONLY THE KEYS {keys}\n"
            );
        }
        let lost = &self.keys_without_survivor;
        let more = if lost.len() > SHOWN_MAX { ", and more; --json lists all" } else { "" };
        match Vec::from_iter(lost.iter().take(SHOWN_MAX).map(Keys::to_string)).join(", ") {
            _ if self.keys.is_empty() && has_lost_nodes => {
                "\nNo survivor has told its keys. The recovery lists those whose data is lost.\n".to_owned()
            }
            _ if lost.is_empty() => String::new(),
            spans => format!("\nNO SURVIVOR has the keys {spans}{more}\n"),
        }
    }
}
