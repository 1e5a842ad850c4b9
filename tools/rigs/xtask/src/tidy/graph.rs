//! A directed graph of names.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[derive(Default)]
pub(super) struct Graph<'a> {
    edges: BTreeMap<&'a str, BTreeSet<&'a str>>,
}

impl<'a> Graph<'a> {
    pub(super) fn new(edges: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut graph = Self::default();
        for (from, to) in edges {
            graph.edges.entry(from).or_default().insert(to);
        }
        graph
    }

    pub(super) fn successors(&self, node: &str) -> impl Iterator<Item = &'a str> {
        self.edges.get(node).into_iter().flatten().copied()
    }

    /// The strongly connected components, each after all that it leads to (Kosaraju's algorithm).
    pub(super) fn components(&self, nodes: impl IntoIterator<Item = &'a str>) -> Vec<BTreeSet<&'a str>> {
        let reversed =
            Self::new(self.edges.iter().flat_map(|(&from, all)| all.iter().map(move |&to| (to, from))));
        let (mut seen, mut order) = (BTreeSet::new(), Vec::new());
        for node in nodes {
            reversed.visit(node, &mut seen, &mut order);
        }
        seen.clear();
        let components = order.into_iter().rev().map(|node| {
            let mut component = Vec::new();
            self.visit(node, &mut seen, &mut component);
            BTreeSet::from_iter(component)
        });
        components.filter(|component| !component.is_empty()).collect()
    }

    /// The nodes of a shortest path, with both ends. Empty if there is none.
    pub(super) fn shortest_path(&self, from: &'a str, to: &'a str) -> Vec<&'a str> {
        let mut reached_from = BTreeMap::from([(from, None)]);
        let mut queue = VecDeque::from([from]);
        while let Some(node) = queue.pop_front() {
            if node == to {
                let mut path: Vec<_> = std::iter::successors(Some(to), |node| reached_from[node]).collect();
                path.reverse();
                return path;
            }
            for next in self.successors(node) {
                reached_from.entry(next).or_insert_with(|| {
                    queue.push_back(next);
                    Some(node)
                });
            }
        }
        Vec::new()
    }

    fn visit(&self, node: &'a str, seen: &mut BTreeSet<&'a str>, finished: &mut Vec<&'a str>) {
        if seen.insert(node) {
            for next in self.successors(node) {
                self.visit(next, seen, finished);
            }
            finished.push(node);
        }
    }
}
