//! Whether a running node does its work, judged when somebody asks.
//!
//! A review may wait for cores and for other nodes, so it has a thread of its own. If it is slow, the probe gets the previous verdict:
//! a peer that hangs must not make this node's probe time out.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use crate::diagnosis::fitness;
use crate::diagnosis::report::{Peer, Report};

/// Half the default timeout of a Kubernetes probe.
const REVIEW_WAIT: Duration = Duration::from_millis(500);
/// For this many reviews in a row, a peer that gives no report may be the one that knows of a lag.
const PARTIAL_REVIEWS_MAX: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct Readiness {
    /// The latest review, and whether another is running.
    state: Mutex<(Review, bool)>,
    reviewed: Condvar,
}

impl Readiness {
    /// Starts a review unless one is running. Only the caller that starts it waits.
    pub(super) fn get(
        self: &Arc<Self>,
        update: impl FnOnce(&mut Review) + Send + 'static,
    ) -> Result<(), String> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if !state.1 {
            let (shared, mut review) = (self.clone(), state.0.clone());
            let run = move || {
                update(&mut review);
                *shared.state.lock().unwrap_or_else(PoisonError::into_inner) = (review, false);
                shared.reviewed.notify_all();
            };
            state.1 = std::thread::Builder::new().name("readiness".to_owned()).spawn(run).is_ok();
            let waited = self.reviewed.wait_timeout_while(state, REVIEW_WAIT, |(_, is_running)| *is_running);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        state.0.verdict.clone()
    }
}

#[derive(Clone, Debug)]
pub(super) struct Review {
    verdict: Result<(), String>,
    /// Each peer's count of lost contacts at the last review, if the node had caught up by then.
    caught_up: Option<BTreeMap<u32, u64>>,
    /// The latest lag, and the reviews since then that lacked a report.
    lag: Option<String>,
    partial_reviews: u32,
}

impl Default for Review {
    fn default() -> Review {
        Review {
            verdict: Err("starting: the node is comparing itself with its peers".to_owned()),
            caught_up: None,
            lag: None,
            partial_reviews: 0,
        }
    }
}

impl Review {
    /// `ask` fetches the reports of the other nodes. Silent cores are left to the monitor's phase.
    pub(super) fn update(&mut self, own: &Report, ask: impl FnOnce() -> Vec<Report>) {
        if own.cores_silent == 0 {
            self.verdict = self.objection(own, ask).map_or(Ok(()), Err);
        }
    }

    /// Lag counts only after a start, a fault or an isolation. Otherwise overload would take all nodes out of service together.
    fn objection(&mut self, own: &Report, ask: impl FnOnce() -> Vec<Report>) -> Option<String> {
        let mut has_caught_up = self.caught_up.take().is_some_and(|losses| {
            let stayed =
                |peer: &Peer| peer.in_contact && losses.get(&peer.node) == Some(&peer.contact_losses);
            own.peers.is_empty() || own.peers.iter().any(stayed)
        });
        if let Some(outage) = fitness::outage(own) {
            return Some(outage);
        }
        let (damage, problem) = (fitness::damage(own), fitness::problem(own));
        let others = if has_caught_up && damage.is_none() && problem.is_none() { Vec::new() } else { ask() };
        // The intact groups must be served somewhere.
        let are_all_damaged = own.peers.is_empty()
            || (!others.is_empty() && others.iter().all(|it| fitness::damage(it).is_some()));
        if damage.is_some() && !are_all_damaged {
            return damage;
        }
        if problem.is_some() && !others.is_empty() && others.iter().all(|it| fitness::problem(it).is_none()) {
            return problem;
        }
        if !has_caught_up {
            if let Some(lag) = fitness::lag(own, &others) {
                (self.lag, self.partial_reviews) = (Some(lag), 0);
                return self.lag.clone();
            }
            let has_reported =
                |peer: &Peer| others.iter().any(|it| it.node == peer.node && it.cores_silent == 0);
            let is_partial = own.peers.iter().any(|peer| peer.in_contact && !has_reported(peer));
            if is_partial && self.partial_reviews < PARTIAL_REVIEWS_MAX {
                self.partial_reviews += 1;
                return self.lag.clone();
            }
            (self.lag, self.partial_reviews) = (None, 0);
            has_caught_up = own.groups.leaderless == 0;
        }
        self.caught_up =
            has_caught_up.then(|| own.peers.iter().map(|it| (it.node, it.contact_losses)).collect());
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::report::Quorum;

    fn report(node: u32) -> Report {
        let peer = |node| Peer { node, connected: true, in_contact: true, ..Peer::default() };
        Report {
            node,
            peers: (1..=3).filter(|other| *other != node).map(peer).collect(),
            ..Report::default()
        }
    }

    fn is_ready(review: &mut Review, own: &Report, other: &Report) -> bool {
        review.update(own, || vec![other.clone(), Report { node: 3, ..other.clone() }]);
        review.verdict.is_ok()
    }

    #[test]
    fn refusal_counts_only_against_the_node_at_fault() {
        let down = |node| Peer { node, ..Peer::default() };
        let refusal = |node, at_fault| Peer { refused: Some("no".to_owned()), at_fault, ..down(node) };
        for (peers, expected) in [
            ([down(2), down(3)], true),
            ([refusal(2, Some(1)), down(3)], false),
            ([refusal(2, None), refusal(3, None)], false),
            ([refusal(2, None), down(3)], true),
            ([refusal(2, Some(2)), refusal(3, Some(3))], true),
            ([refusal(2, Some(1)), Peer { connected: true, ..down(3) }], true),
        ] {
            let own = Report { peers: peers.into(), ..report(1) };
            assert_eq!(is_ready(&mut Review::default(), &own, &report(2)), expected, "{:?}", own.peers);
        }
    }

    #[test]
    fn lag_counts_after_start_and_isolation_only() {
        let (mut review, mut own, mut ahead) = (Review::default(), report(1), report(2));
        ahead.groups.quorums = Some(vec![Quorum { behind: vec![1], ..Quorum::default() }]);
        assert!(!is_ready(&mut review, &own, &ahead));
        assert!(is_ready(&mut review, &own, &report(2)));
        own.peers[0].contact_losses += 1;
        assert!(is_ready(&mut review, &own, &ahead));
        own.peers.iter_mut().for_each(|peer| peer.contact_losses += 1);
        assert!(!is_ready(&mut review, &own, &ahead));
    }

    #[test]
    fn missed_report_does_not_end_a_lag() {
        let (mut review, own, mut ahead) = (Review::default(), report(1), report(2));
        ahead.groups.quorums = Some(vec![Quorum { behind: vec![1], ..Quorum::default() }]);
        assert!(is_ready(&mut review, &own, &report(3)));
        assert!(!is_ready(&mut review, &own, &ahead));
        (0..PARTIAL_REVIEWS_MAX).for_each(|_| assert!(!is_ready(&mut review, &own, &report(3))));
        assert!(is_ready(&mut review, &own, &report(3)));
    }

    #[test]
    fn damaged_node_stays_ready_only_if_no_other_is_intact() {
        let (mut review, mut own, mut other) = (Review::default(), report(1), report(2));
        own.groups.damaged = 1;
        assert!(!is_ready(&mut review, &own, &other));
        other.groups.damaged = 1;
        assert!(is_ready(&mut review, &own, &other));
        review.update(&Report { peers: Vec::new(), ..own }, Vec::new);
        assert_eq!(review.verdict, Ok(()));
    }

    #[test]
    fn entry_that_stops_every_replica_leaves_nodes_ready() {
        let (mut review, mut own, mut other) = (Review::default(), report(1), report(2));
        own.groups.stopped = 1;
        assert!(!is_ready(&mut review, &own, &other));
        other.groups.stopped = 1;
        assert!(is_ready(&mut review, &own, &other));
    }

    #[test]
    fn probe_gets_previous_verdict_while_review_hangs() {
        let state = Mutex::new((Review { verdict: Ok(()), ..Review::default() }, false));
        let readiness = Arc::new(Readiness { state, reviewed: Condvar::new() });
        let (_hangs, end) = std::sync::mpsc::channel::<()>();
        assert_eq!(readiness.get(move |_| _ = end.recv()), Ok(()));
        assert_eq!(readiness.get(|review| *review = Review::default()), Ok(()));
    }
}
