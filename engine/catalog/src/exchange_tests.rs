use logdrive_shard::Random;

use super::*;
use crate::bulletin::Overview;
use crate::record::GroupRecord;

fn report(term: u64) -> GroupReport {
    let record =
        GroupRecord { slots: 7..8, voters: vec![1, 2, 3], version: (term, 1), ..GroupRecord::default() };
    GroupReport { record, next: None, is_settled: true, underway: None, merges: false }
}

/// That of the catalog's leader, which leads all groups.
fn bulletin(groups: Range<u64>) -> Bulletin {
    let overview = Overview {
        dynamic_groups: groups.clone().map(|group| (group, 7..8)).collect(),
        under_replicated: groups.clone().step_by(2).collect(),
        ..Overview::default()
    };
    Bulletin {
        leads: groups.map(|group| (group, report(1))).collect(),
        overview: Some(overview),
        ..Bulletin::default()
    }
}

/// Nodes 0 to 2, each with its latest message.
struct Nodes {
    exchanges: [Exchange; 3],
    messages: [Vec<u8>; 3],
    /// The bulletins of node 0, as each node has them.
    whole: [Bulletin; 3],
    epoch: u64,
}

impl Nodes {
    fn new() -> Nodes {
        let (messages, whole) = Default::default();
        let mut nodes = Nodes { exchanges: [0, 1, 2].map(Exchange::new), messages, whole, epoch: 0 };
        (0..3).for_each(|node| nodes.set(node, Bulletin::default()));
        nodes
    }

    fn set(&mut self, node: usize, bulletin: Bulletin) {
        self.epoch += 1;
        self.whole[node] = if node == 0 { bulletin.clone() } else { Bulletin::default() };
        self.exchanges[node].set(self.epoch, bulletin);
    }

    /// Returns the size of the largest new message.
    fn round(&mut self, mut arrives: impl FnMut() -> bool) -> usize {
        let mut largest = 0;
        for (exchange, message) in self.exchanges.iter_mut().zip(&mut self.messages) {
            if let Some(new) = exchange.poll(|_| true) {
                (largest, *message) = (largest.max(new.len()), new);
            }
        }
        for (from, to) in [(0, 1), (0, 2), (1, 0), (2, 0)].into_iter().filter(|_| arrives()) {
            let whole =
                self.exchanges[to].receive(from as u32, Message::decode(&self.messages[from]).unwrap());
            if let Some(whole) = whole.filter(|_| from == 0) {
                self.whole[to] = whole;
            }
        }
        largest
    }

    /// Returns the size of the largest message.
    #[track_caller]
    fn settle(&mut self) -> usize {
        let first = self.round(|| true);
        let largest =
            (0..200).map(|_| self.round(|| true)).take_while(|size| *size > 0).fold(first, Ord::max);
        assert!(self.whole[1] == self.whole[0] && self.whole[2] == self.whole[0]);
        assert!(!self.exchanges.iter().any(Exchange::is_due));
        largest
    }
}

#[test]
fn messages_do_not_grow_with_the_groups() {
    let (mut nodes, mut own) = (Nodes::new(), bulletin(0..4_096));
    assert!(own.encode().len() > 400_000);
    nodes.set(0, own.clone());
    assert!(nodes.settle() < 100_000);
    own.leads.insert(77, report(2));
    own.leads.remove(&78);
    nodes.set(0, own);
    assert!(nodes.round(|| true) < 8_000);
    assert!(nodes.whole[1] == nodes.whole[0], "a small change needs no question");
}

#[test]
fn peers_see_only_whole_bulletins_through_losses_and_restarts() {
    let (mut nodes, mut random, mut history) = (Nodes::new(), Random::new(1), vec![Bulletin::default()]);
    for step in 0..120 {
        let (first, count) = (random.next_u64() % 400, random.next_u64() % 400);
        match random.next_u64() % 12 {
            node @ 0..3 => {
                nodes.exchanges[node as usize] = Exchange::new(node as u32);
                nodes.set(node as usize, Bulletin::default());
            }
            3..6 => nodes.set(0, bulletin(first..first + count)),
            _ => {}
        }
        history.push(nodes.whole[0].clone());
        nodes.round(|| !random.next_u64().is_multiple_of(3));
        assert!(nodes.whole.iter().all(|whole| history.contains(whole)), "step {step}");
        if step % 20 == 19 {
            nodes.settle();
        }
    }
}

#[test]
fn removed_groups_are_forgotten() {
    let mut nodes = Nodes::new();
    (0..60).for_each(|n| nodes.set(0, bulletin(n * 100..n * 100 + 100)));
    assert!(nodes.exchanges[0].journal.before_latest(4_400) == 0);
    nodes.settle();
}
