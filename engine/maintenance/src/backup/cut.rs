//! One attempt at a cut: every core holds its proposals, and when all have answered, all are released.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive_shard::GroupId;

use super::api::{BackupError, BackupOptions, MissingGroup, Obstacle};
use super::census::{Nodes, Replicas};
use super::roll::{Roll, call_roll};
use crate::ask::{PATIENCE, Place, ask};
use crate::transport::Transport;
use crate::wire::maintenance::backup::{HOLD_MAX, Hold, Release, Released, Replica};

/// The bounds of the wait for a core's report, during which the other cores pause. It doubles after an attempt that was too slow.
const WAIT_MIN: Duration = Duration::from_millis(80);
const WAIT_MAX: Duration = Duration::from_millis(320);
/// A hold ends by itself after the wait multiplied by this.
const LIMIT_FACTOR: u32 = 3;

pub(super) struct Cutter {
    backup: u64,
    wait: Duration,
    pub(super) pauses: u32,
    pub(super) longest_pause: Duration,
}

impl Cutter {
    pub(super) fn new(backup: u64) -> Cutter {
        Cutter { backup, wait: WAIT_MIN, pauses: 0, longest_pause: Duration::ZERO }
    }

    /// Returns the groups at the cut, and its time of day. The `last` entry of each is committed.
    pub(super) fn attempt(
        &mut self,
        transport: &mut dyn Transport,
        nodes: &mut Nodes,
        options: &BackupOptions,
        is_lenient: bool,
    ) -> Result<(Roll, u64), BackupError> {
        self.pauses += 1;
        let (backup, attempt, limit) = (self.backup, self.pauses, (LIMIT_FACTOR * self.wait).min(HOLD_MAX));
        let hold = Hold { backup, attempt, limit_ms: limit.as_millis() as u32 };
        let holds: Vec<_> = nodes.replicas.keys().map(|place| (*place, hold.clone())).collect();
        let (mut held, mut late) = (Replicas::new(), None);
        let no_cut =
            |place: &Place, cause: &str| BackupError::NoCut { node: place.0, cause: cause.to_owned() };
        for ((place, _), answer) in holds.iter().zip(ask(transport, &holds, self.wait)) {
            match answer {
                Ok(Some(replicas)) => _ = held.insert(*place, replicas),
                Ok(None) => late = Some(no_cut(place, "it takes part in another cut")),
                Err(error) => late = Some(no_cut(place, &error.to_string())),
            }
        }
        // Writes wait for this, so everything else is decided afterwards.
        let terms = leading_terms(&held);
        let release = |(place, _): &(Place, Hold)| {
            let leaders = held.get(place).into_iter().flatten().filter(|replica| replica.leads.is_some());
            let superseded =
                leaders.filter(|leader| leader.term < terms[&(leader.group, &leader.origin[..])]);
            let superseded = superseded.map(|leader| leader.group).collect();
            (*place, Release { backup, attempt, confirms: held.contains_key(place), superseded })
        };
        let releases: Vec<_> = holds.iter().map(release).collect();
        let (mut unsettled, mut broken) = (Vec::new(), None);
        for ((place, release), answer) in releases.iter().zip(ask(transport, &releases, PATIENCE)) {
            match answer {
                Ok(Released::Held { micros }) => self.note_pause(Duration::from_micros(micros)),
                _ if !release.confirms => {}
                Ok(Released::Unsettled { groups, micros }) => {
                    self.note_pause(Duration::from_micros(micros));
                    unsettled.extend(groups);
                }
                Ok(Released::Expired { micros }) => {
                    self.note_pause(micros.map_or(limit, Duration::from_micros));
                    broken = Some(no_cut(place, "its pause ended early"));
                }
                Err(error) => broken = Some(no_cut(place, &error.to_string())),
            }
        }
        let unix_ms = transport.unix_ms();
        nodes.last_seen.extend(held.clone());
        if late.is_some() || broken.is_some() {
            self.wait = (2 * self.wait).min(WAIT_MAX);
        }
        if !unsettled.is_empty() {
            unsettled.sort_unstable();
            unsettled.dedup();
            let name = |group| MissingGroup { group: GroupId(group), obstacle: Obstacle::Unconfirmed };
            let missing = unsettled.into_iter().map(name).collect();
            return Err(BackupError::Incomplete { missing, silent_nodes: nodes.silent_in(&held) });
        }
        broken.map_or(Ok(()), Err)?;
        if !nodes.silent_in(&held).is_empty() {
            // A group may have been created since the survey, on just those nodes.
            nodes.listed_groups = transport.listed_groups();
        }
        // A core that was late counts as silent. The cut holds without it if it leads no group.
        let roll = call_roll(nodes, &held, options, is_lenient && late.is_none());
        Ok((roll.map_err(|error| late.unwrap_or(error))?, unix_ms))
    }

    fn note_pause(&mut self, pause: Duration) {
        self.longest_pause = self.longest_pause.max(pause);
    }
}

/// The highest term in which each group has a leader.
fn leading_terms(held: &Replicas) -> BTreeMap<(u64, &[u8]), u64> {
    let mut terms = BTreeMap::new();
    for Replica { group, origin, term, .. } in
        held.values().flatten().filter(|replica| replica.leads.is_some())
    {
        let highest = terms.entry((*group, &origin[..])).or_insert(0);
        *highest = (*term).max(*highest);
    }
    terms
}
