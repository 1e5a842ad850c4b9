//! Polls the leader distribution of a local cluster and decides when to report it.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::mpsc::Sender;
use std::time::Duration;

use super::Event;
use crate::admin_json::NodeReport;
use crate::base::product::Keyspace;

/// How often the nodes are polled.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// After this many identical polls the distribution counts as settled, even if it is uneven.
const SETTLED_POLLS: u32 = 6;

type Connection = BufReader<TcpStream>;

/// Polls all nodes on a dedicated thread.
pub(super) fn start(addresses: Vec<String>, events: Sender<Event>) -> std::io::Result<()> {
    let watch = move || {
        let mut connections: Vec<Option<Connection>> = addresses.iter().map(|_| None).collect();
        loop {
            let mut reports = Vec::new();
            for (address, connection) in addresses.iter().zip(&mut connections) {
                reports.push(ask(address, connection));
            }
            if events.send(Event::Polled(reports)).is_err() {
                return;
            }
            std::thread::sleep(STATUS_INTERVAL);
        }
    };
    std::thread::Builder::new().name("watch".to_owned()).spawn(watch)?;
    Ok(())
}

/// Polls one node. A failed connection is reopened on the next poll.
fn ask(address: &str, kept: &mut Option<Connection>) -> Option<NodeReport> {
    let mut connection = kept.take().or_else(|| connect(address))?;
    connection.get_mut().write_all(b"LOGDRIVE STATUS\r\n").ok()?;
    let (mut header, mut json) = (String::new(), Vec::new());
    connection.read_line(&mut header).ok()?;
    let bytes: u32 = header.strip_prefix('$')?.trim_end().parse().ok()?;
    // The string ends with CR LF.
    connection.by_ref().take(u64::from(bytes) + 2).read_to_end(&mut json).ok()?;
    let report = serde_json::from_slice(&json).ok()?;
    *kept = Some(connection);
    Some(report)
}

fn connect(address: &str) -> Option<Connection> {
    let stream = TcpStream::connect_timeout(&address.parse().ok()?, STATUS_TIMEOUT).ok()?;
    stream.set_read_timeout(Some(STATUS_TIMEOUT)).ok()?;
    Some(BufReader::new(stream))
}

/// How many groups each node leads; `None` for an unreachable node.
pub(super) type LeaderCounts = Vec<Option<u64>>;

/// The results of recent polls.
#[derive(Debug)]
pub(super) struct LeaderWatch {
    groups: u64,
    /// The latest distribution, and how often it has repeated.
    last: LeaderCounts,
    repeats: u32,
    /// The last distribution that was reported.
    reported: Option<LeaderCounts>,
}

impl LeaderWatch {
    /// Starts with no observations.
    pub(super) fn new(groups: u64) -> LeaderWatch {
        LeaderWatch { groups, last: Vec::new(), repeats: 0, reported: None }
    }

    /// Records a poll. Returns the distribution if it has settled and differs from the last one reported.
    pub(super) fn observe(&mut self, reports: &[Option<NodeReport>]) -> Option<&LeaderCounts> {
        let spread: LeaderCounts = reports
            .iter()
            .map(|report| report.as_ref().map(|report| report.sum(|core| core.leaders)))
            .collect();
        self.repeats = if spread == self.last { self.repeats + 1 } else { 0 };
        self.last = spread;
        self.groups = reports.iter().flatten().map(|report| report.groups).max().unwrap_or(self.groups);
        let settled = self.is_even() || self.repeats >= SETTLED_POLLS;
        if !settled || !self.is_serving(reports) || self.reported.as_ref() == Some(&self.last) {
            return None;
        }
        self.reported = Some(self.last.clone());
        self.reported.as_ref()
    }

    /// The number of groups in the cluster. Splits and merges change it.
    pub(super) fn groups(&self) -> u64 {
        self.groups
    }

    /// The number of groups led by reachable nodes.
    pub(super) fn led(&self) -> u64 {
        self.last.iter().flatten().sum()
    }

    /// The number of nodes that answered the last poll.
    pub(super) fn reached(&self) -> usize {
        self.last.iter().flatten().count()
    }

    /// Makes the next settled distribution count as new. Call this when a node exits or restarts.
    pub(super) fn report_next(&mut self) {
        self.reported = None;
        self.repeats = 0;
    }

    /// Whether all groups have a leader, and clients can find it.
    fn is_serving(&self, reports: &[Option<NodeReport>]) -> bool {
        let routes = |it: &NodeReport| it.product.keyspace != Keyspace::Ranges || it.placement.is_some();
        // A node that was added by hand is not polled, and may lead some.
        let follows_added =
            |it: &NodeReport| it.peers.len() >= reports.len() && it.sum(|core| core.leaderless) == 0;
        reports.iter().flatten().all(routes)
            && (self.led() == self.groups || reports.iter().all(|it| it.as_ref().is_some_and(follows_added)))
    }

    /// Whether all nodes respond and their leader counts differ by at most one.
    fn is_even(&self) -> bool {
        let all = self.reached() == self.last.len() && !self.last.is_empty();
        let most = self.last.iter().flatten().max();
        let least = self.last.iter().flatten().min();
        all && matches!((most, least), (Some(most), Some(least)) if most - least <= 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin_json::CoreReport;

    fn reports(leaders: [Option<u64>; 3]) -> Vec<Option<NodeReport>> {
        let report = |leaders: u64| NodeReport {
            groups: 8,
            cores: vec![CoreReport { leaders, ..CoreReport::default() }],
            ..NodeReport::default()
        };
        leaders.map(|leaders| leaders.map(report)).to_vec()
    }

    #[test]
    fn even_spread_is_reported_immediately_and_only_once() {
        let mut watch = LeaderWatch::new(8);
        assert_eq!(watch.observe(&reports([Some(5), Some(0), None])), None);
        assert_eq!(
            watch.observe(&reports([Some(3), Some(3), Some(2)])),
            Some(&vec![Some(3), Some(3), Some(2)])
        );
        assert_eq!(watch.observe(&reports([Some(3), Some(3), Some(2)])), None);
    }

    #[test]
    fn uneven_spread_is_reported_after_settling() {
        let mut watch = LeaderWatch::new(8);
        let uneven = reports([Some(4), Some(4), None]);
        let reported = (0..20).filter(|_| watch.observe(&uneven).is_some()).count();
        assert_eq!(reported, 1);
        // Nothing is reported while a group has no leader.
        assert!((0..20).all(|_| watch.observe(&reports([Some(4), Some(3), None])).is_none()));
    }

    #[test]
    fn added_node_may_lead_the_other_groups() {
        let (mut watch, mut reports) = (LeaderWatch::new(8), reports([Some(2); 3]));
        for (peers, leaderless, is_reported) in [(2, 0, false), (3, 1, false), (3, 0, true)] {
            for report in reports.iter_mut().flatten() {
                (report.peers, report.cores[0].leaderless) = (vec![Default::default(); peers], leaderless);
            }
            assert_eq!(watch.observe(&reports).is_some(), is_reported);
        }
    }

    #[test]
    fn same_spread_is_reported_again_after_event() {
        let mut watch = LeaderWatch::new(8);
        let even = reports([Some(3), Some(3), Some(2)]);
        assert!(watch.observe(&even).is_some());
        watch.report_next();
        assert!(watch.observe(&even).is_some());
    }
}
