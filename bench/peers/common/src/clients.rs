//! One node's share of the clients: what they write, and how long they wait.

use std::time::Instant;

use hdrhistogram::Histogram;

use crate::digest::mix;
use crate::load::{Load, NODES, Window};

/// Values are slices of a random pool, which has this size plus one value.
const POOL_BYTES: usize = 1 << 20;

/// The clients of one node. As in `logdrive-bench run`, they write to the groups that their node leads.
pub struct Clients {
    count: usize,
    node: usize,
    led_groups: usize,
    value_bytes: usize,
    pool: Vec<u8>,
    draws: u64,
    window: Window,
    /// In nanoseconds, of the writes that were answered inside the window or waited across its end.
    pub(crate) latencies: Histogram<u64>,
    /// Inside the window.
    pub(crate) completed: u64,
    /// In the whole run.
    pub(crate) acknowledged: u64,
}

impl Clients {
    /// The share of `node`, which counts from 0.
    pub fn new(load: &Load, node: usize, window: Window) -> Clients {
        let share = |total: usize| total.saturating_sub(node).div_ceil(NODES);
        let first_draw = (node as u64) << 48;
        let words = (POOL_BYTES + load.value).div_ceil(8) as u64;
        Clients {
            count: share(load.clients),
            node,
            led_groups: share(load.groups),
            value_bytes: load.value,
            pool: (0..words).flat_map(|word| mix(!(first_draw + word)).to_le_bytes()).collect(),
            draws: first_draw,
            window,
            latencies: Histogram::new_with_max(1 << 40, 3).expect("the bounds are valid"),
            completed: 0,
            acknowledged: 0,
        }
    }

    /// The number of writes to keep in flight.
    pub fn count(&self) -> usize {
        self.count
    }

    /// A uniformly random number below `bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        self.draws += 1;
        ((u128::from(mix(self.draws)) * bound as u128) >> 64) as usize
    }

    /// A random group that this node leads.
    pub fn group(&mut self) -> usize {
        self.below(self.led_groups) * NODES + self.node
    }

    /// A unique, incompressible value.
    pub fn value(&mut self) -> &[u8] {
        let at = self.below(POOL_BYTES);
        let value = &mut self.pool[at..at + self.value_bytes];
        value[..8].copy_from_slice(&mix(self.draws).to_le_bytes());
        value
    }

    /// Records an acknowledged write. Returns whether its client should send another.
    pub fn on_answer(&mut self, sent: Instant, now: Instant) -> bool {
        self.acknowledged += 1;
        if now >= self.window.start {
            self.latencies.saturating_record((now - sent).as_nanos() as u64);
            self.completed += u64::from(now < self.window.end);
        }
        now < self.window.end
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;
    use crate::load::leader_of;

    const SECOND: Duration = Duration::from_secs(1);

    fn load() -> Load {
        Load { dir: "unused".into(), groups: 7, clients: 5, value: 8, warmup: SECOND, seconds: SECOND }
    }

    #[test]
    fn nodes_share_clients_and_groups() {
        let (mut count, mut groups, mut values) = (0, BTreeSet::new(), BTreeSet::new());
        for node in 0..NODES {
            let mut clients = Clients::new(&load(), node, Window::open(&load()));
            count += clients.count();
            for _ in 0..100 {
                let group = clients.group();
                assert_eq!(leader_of(group), node);
                groups.insert(group);
                values.insert(clients.value().to_vec());
            }
        }
        assert_eq!((count, groups, values.len()), (5, (0..7).collect(), 300));
    }

    #[test]
    fn warmup_is_not_counted_and_a_final_stall_is() {
        let window = Window::open(&load());
        let mut clients = Clients::new(&load(), 0, window);
        let sent = window.start - SECOND;
        let continues = [sent, window.start, window.end].map(|now| clients.on_answer(sent, now));
        assert_eq!(continues, [true, true, false]);
        assert_eq!((clients.acknowledged, clients.completed, clients.latencies.len()), (3, 1, 2));
    }
}
