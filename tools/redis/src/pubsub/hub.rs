//! What the cores of a node share: how many subscribers each topic has on each core, and their inboxes.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::inbox::{Inbox, Item};
use super::publication::{Kind, Publication, Topic, match_work, matches};

/// What a subscription takes beyond its name, in the tables of its node, core and connection.
pub(crate) const SUBSCRIPTION_BYTES: usize = 384;

/// The work of listing a channel, beyond its bytes.
const LIST_WORK: u64 = 64;

#[derive(Debug)]
pub(crate) struct Hub {
    table: RwLock<Table>,
    inboxes: Vec<Inbox>,
    /// Messages that found an inbox full, or were invalid.
    dropped: AtomicU64,
    /// The engine's count, as of the last tick.
    dropped_between_nodes: AtomicU64,
}

/// Some cores, each with a number that is not 0.
#[derive(Debug, Default)]
struct PerCore(Vec<(usize, u32)>);

#[derive(Debug, Default)]
pub(crate) struct Table {
    topics: BTreeMap<Topic, PerCore>,
    /// The number of topics of each kind.
    counts: [usize; 3],
    /// The subscriptions to any pattern.
    patterns: PerCore,
    /// The memory of all subscriptions.
    bytes: u64,
}

impl logdrive_port::observer::Messages for Hub {
    fn dropped(&self) -> u64 {
        Hub::dropped(self)
    }
}

impl Hub {
    pub(crate) fn new(cores: u16) -> Hub {
        let inboxes = (0..cores).map(|_| Inbox::default()).collect();
        Hub {
            table: RwLock::default(),
            inboxes,
            dropped: AtomicU64::new(0),
            dropped_between_nodes: AtomicU64::new(0),
        }
    }

    pub(crate) fn table(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn table_mut(&self) -> RwLockWriteGuard<'_, Table> {
        self.table.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn inbox(&self, core: usize) -> &Inbox {
        &self.inboxes[core]
    }

    /// Whether some core is behind with its deliveries.
    pub(crate) fn is_crowded(&self) -> bool {
        self.inboxes.iter().any(Inbox::is_crowded)
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed) + self.dropped_between_nodes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_dropped_between_nodes(&self, count: u64) {
        // A write at every tick would take the cache line from all other cores.
        if count > self.dropped_between_nodes.load(Ordering::Relaxed) {
            self.dropped_between_nodes.fetch_max(count, Ordering::Relaxed);
        }
    }

    /// Passes a message to the cores that have its channel, or any pattern. Those match their own patterns.
    pub(crate) fn distribute(&self, table: &Table, publication: &Publication) {
        let direct = table.topics.get(publication.topic());
        let by_pattern = table.patterns.cores().filter(|core| {
            publication.slot().is_none() && !direct.is_some_and(|direct| direct.cores().any(|it| it == *core))
        });
        for core in direct.into_iter().flat_map(PerCore::cores).chain(by_pattern) {
            if !self.inboxes[core].push(Item::Message(publication.clone())) {
                self.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Handles a publication from another node.
    pub(crate) fn on_peer_message(&self, mut payload: &[u8]) {
        match Publication::decode(&mut payload).filter(|it| Kind::Channel.refusal_of(it.channel()).is_none())
        {
            Some(publication) => self.distribute(&self.table(), &publication),
            None => _ = self.dropped.fetch_add(1, Ordering::Relaxed),
        }
    }
}

impl Table {
    /// Counts a new subscription. Returns the table's own copy of the topic, so that all subscribers share one.
    pub(super) fn add(&mut self, core: usize, topic: &Topic) -> Topic {
        let entry = self.topics.entry(topic.clone());
        let shared = entry.key().clone();
        let cores = entry.or_default();
        self.counts[topic.kind() as usize] += usize::from(cores.0.is_empty());
        cores.add(core);
        if topic.kind() == Kind::Pattern {
            self.patterns.add(core);
        }
        self.bytes += (topic.name().len() + SUBSCRIPTION_BYTES) as u64;
        shared
    }

    pub(super) fn remove(&mut self, core: usize, topic: &Topic) {
        let cores = self.topics.get_mut(topic).expect("a core removes only what it has added");
        cores.remove(core);
        if cores.0.is_empty() {
            self.topics.remove(topic);
            self.counts[topic.kind() as usize] -= 1;
        }
        if topic.kind() == Kind::Pattern {
            self.patterns.remove(core);
        }
        self.bytes -= (topic.name().len() + SUBSCRIPTION_BYTES) as u64;
    }

    /// The memory of all subscriptions.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// How many topics of a kind have subscribers.
    pub(crate) fn count(&self, kind: Kind) -> usize {
        self.counts[kind as usize]
    }

    pub(crate) fn subscribers(&self, topic: &[u8]) -> i64 {
        self.topics.get(topic).map_or(0, PerCore::sum)
    }

    /// How many subscriptions a message matches. Leaves out the patterns that would take `work` beyond `work_max`.
    pub(crate) fn receivers(&self, publication: &Publication, work: &mut u64, work_max: u64) -> i64 {
        let mut receivers = self.subscribers(publication.topic());
        for (pattern, cores) in self.of_kind(Kind::Pattern).take_while(|_| publication.slot().is_none()) {
            if *work > work_max {
                break;
            }
            *work += match_work(pattern.name(), publication.channel());
            if matches(pattern.name(), publication.channel()) {
                receivers += cores.sum();
            }
        }
        receivers
    }

    /// The channels of a kind that match a pattern; `None` if that would take `work` beyond `work_max`.
    pub(crate) fn channels(
        &self,
        kind: Kind,
        pattern: Option<&[u8]>,
        work: &mut u64,
        work_max: u64,
    ) -> Option<Vec<Topic>> {
        let mut found = Vec::new();
        for (topic, _) in self.of_kind(kind) {
            let name = topic.name();
            *work += LIST_WORK + pattern.map_or(name.len() as u64, |pattern| match_work(pattern, name));
            if *work > work_max {
                return None;
            }
            if pattern.is_none_or(|pattern| matches(pattern, name)) {
                found.push(topic.clone());
            }
        }
        Some(found)
    }

    fn of_kind(&self, kind: Kind) -> impl Iterator<Item = (&Topic, &PerCore)> {
        self.topics.range::<[u8], _>((Included(&[kind as u8][..]), Excluded(&[kind as u8 + 1][..])))
    }
}

impl PerCore {
    fn cores(&self) -> impl Iterator<Item = usize> {
        self.0.iter().map(|(core, _)| *core)
    }

    fn sum(&self) -> i64 {
        self.0.iter().map(|(_, count)| i64::from(*count)).sum()
    }

    fn add(&mut self, core: usize) {
        match self.0.iter_mut().find(|(known, _)| *known == core) {
            Some((_, count)) => *count += 1,
            None => self.0.push((core, 1)),
        }
    }

    fn remove(&mut self, core: usize) {
        self.0.retain_mut(|(known, count)| {
            *count -= u32::from(*known == core);
            *count > 0
        });
    }
}
