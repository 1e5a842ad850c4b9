//! What the tools ask running nodes, over the same protocol that clients use.

pub(crate) mod login;

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// One node's answer to `LOGDRIVE STATUS`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct NodeReport {
    /// Its id.
    pub(crate) node: u32,
    /// Groups of the cluster.
    pub(crate) groups: u64,
    /// One entry per core.
    pub(crate) cores: Vec<CoreReport>,
    /// One entry per other node.
    #[serde(default)]
    pub(crate) peers: Vec<PeerReport>,
    /// The cluster's level, as far as the node knows; 0 from programs that know none.
    #[serde(default)]
    pub(crate) level: u16,
    /// The highest level that its program knows.
    #[serde(default)]
    pub(crate) level_max: u16,
    /// What the node has found wrong by itself, each with the remedy.
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
}

/// How a node's connections to another one are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct PeerReport {
    /// The other node.
    pub(crate) node: u32,
    /// Connections that are up.
    pub(crate) links: u64,
    /// Why the last handshake was refused, by either side.
    pub(crate) refused: Option<String>,
}

/// One core in a [`NodeReport`]: the counts the tools show. Unknown ones are ignored and missing ones are 0, so that
/// the tools of one version can ask the nodes of another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
#[allow(missing_docs)]
pub(crate) struct CoreReport {
    pub(crate) core: u16,
    pub(crate) groups: u64,
    pub(crate) leaders: u64,
    pub(crate) followers: u64,
    pub(crate) candidates: u64,
    pub(crate) leaderless: u64,
    pub(crate) damaged: u64,
    pub(crate) stopped: u64,
    pub(crate) stopped_at: Vec<String>,
    pub(crate) commit_lag: u64,
    pub(crate) apply_lag: u64,
    pub(crate) applied: u64,
    pub(crate) busy: u64,
    pub(crate) log_used_bytes: u64,
    pub(crate) log_budget_bytes: u64,
    pub(crate) log_out_of_space: bool,
    pub(crate) log_held_by: Option<String>,
    pub(crate) links_alive: u64,
    pub(crate) draining: bool,
    pub(crate) making_way: bool,
    pub(crate) disk_failing: bool,
    pub(crate) snapshots_failing: Option<String>,
}

impl NodeReport {
    /// A count summed over the cores.
    pub(crate) fn sum(&self, of: impl Fn(&CoreReport) -> u64) -> u64 {
        self.cores.iter().map(of).sum()
    }
}

/// Why a node gave no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AskError {
    /// Not reached, or the connection ended.
    #[error("{0}")]
    Redis(redis::RedisError),
    /// It did not answer in time: it stands still, or the network does.
    #[error("no answer in time")]
    Silent,
    /// The node refused, with a reason.
    #[error("{0}")]
    Refused(Box<Refusal>),
    /// TLS or the login failed. The text names the remedy.
    #[error("{0}")]
    Denied(String),
    /// Something answers there, but not a logdrive node of a version we know.
    #[error("not the answer of a logdrive node: {0}")]
    Strange(String),
}

impl AskError {
    /// What to do when the node of `--addr` fails this way.
    pub(crate) fn help(&self) -> &'static str {
        match self {
            AskError::Denied(_) => "docs/security.md shows how commands log in",
            _ => "name the client address of a running node with --addr",
        }
    }
}

impl From<redis::RedisError> for AskError {
    fn from(error: redis::RedisError) -> AskError {
        if let Some(reason) = login::explain(&error) {
            return AskError::Denied(reason);
        }
        if error.kind() == redis::ErrorKind::Parse {
            return AskError::Strange("this is no client port; is it the HTTP port for metrics?".to_owned());
        }
        // The system says that the resource is temporarily unavailable.
        if error.is_timeout() { AskError::Silent } else { AskError::Redis(error) }
    }
}

/// Why a node did not do what an operator asked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, thiserror::Error)]
#[serde(default)]
#[error("{message}")]
pub(crate) struct Refusal {
    /// `NOTLEADER`, `BUSY` and so on.
    pub(crate) code: String,
    /// For people.
    pub(crate) message: String,
    /// The leader, if it is known, and where its clients connect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) leader: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) address: Option<String>,
    /// When to ask again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retry_ms: Option<u64>,
    /// Indexes of configurations: the expected one and the one in force.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expected: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) actual: Option<u64>,
    /// Nodes because of which the cluster cannot be upgraded.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) held_back_by: Vec<Holder>,
}

/// A node that holds an upgrade back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Holder {
    pub(crate) node: u32,
    /// With what to do.
    pub(crate) reason: String,
}

impl Refusal {
    /// From the first word of an error and the rest; `None` if the rest is not what a node says to operators.
    fn parse(code: &str, rest: &str) -> Option<Refusal> {
        let refusal = match code {
            "NOPERM" => Refusal { message: rest.to_owned(), ..Refusal::default() },
            _ => serde_json::from_str(rest).ok()?,
        };
        Some(Refusal { code: code.to_owned(), ..refusal })
    }
}

/// A connection to one node.
pub(crate) struct Connection {
    inner: redis::Connection,
}

impl Connection {
    /// Connects; `timeout` bounds this and every answer.
    pub(crate) fn open(address: &str, timeout: Duration) -> Result<Connection, AskError> {
        Ok(Connection { inner: login::connect(address, timeout)? })
    }

    /// Asks for the node's counts.
    pub(crate) fn status(&mut self) -> Result<NodeReport, AskError> {
        let json: String = redis::cmd("LOGDRIVE").arg("STATUS").query(&mut self.inner)?;
        serde_json::from_str(&json).map_err(|error| AskError::Strange(format!("{error} in {json:.200}")))
    }

    /// Asks what an operator asks: the words after `LOGDRIVE`.
    pub(crate) fn ask<T: DeserializeOwned>(&mut self, words: &[String]) -> Result<T, AskError> {
        let json: String = redis::cmd("LOGDRIVE").arg(words).query(&mut self.inner).map_err(|error| {
            let refusal =
                error.code().zip(error.detail()).and_then(|(code, rest)| Refusal::parse(code, rest));
            refusal.map_or_else(|| error.into(), |refusal| AskError::Refused(Box::new(refusal)))
        })?;
        serde_json::from_str(&json).map_err(|error| AskError::Strange(format!("{error} in {json:.200}")))
    }

    /// Asks `LOGDRIVE GROUP verb group` for several groups in one round trip.
    pub(crate) fn ask_groups<T: DeserializeOwned>(
        &mut self,
        verb: &str,
        groups: &[u64],
    ) -> Result<Vec<T>, AskError> {
        let mut pipeline = redis::pipe();
        for group in groups {
            pipeline.cmd("LOGDRIVE").arg("GROUP").arg(verb).arg(group);
        }
        let answers: Vec<String> =
            if groups.is_empty() { Vec::new() } else { pipeline.query(&mut self.inner)? };
        let parse =
            |json: &String| serde_json::from_str(json).map_err(|error| AskError::Strange(error.to_string()));
        answers.iter().map(parse).collect()
    }

    /// All nodes of the cluster, in the order of the answer.
    pub(crate) fn nodes(&mut self) -> Result<Vec<KnownNode>, AskError> {
        let text: String = redis::cmd("CLUSTER").arg("NODES").query(&mut self.inner)?;
        let nodes: Option<Vec<KnownNode>> = text.lines().map(KnownNode::parse).collect();
        nodes.filter(|all| !all.is_empty()).ok_or(AskError::Strange(text))
    }
}

/// A node as another one knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KnownNode {
    pub(crate) node: u32,
    /// Where its clients connect.
    pub(crate) address: String,
}

impl KnownNode {
    /// From one line of `CLUSTER NODES`: `id host:port@cport[,hostname] flags primary ping pong epoch ...`. The epoch is the node's number.
    fn parse(line: &str) -> Option<KnownNode> {
        let mut fields = line.split(' ');
        let (address, _) = fields.nth(1)?.split_once('@')?;
        Some(KnownNode { node: fields.nth(4)?.parse().ok()?, address: address.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_found_in_cluster_nodes() {
        let line = "07c3 127.0.0.1:7001@17001,host myself,master - 0 0 12 connected 0-5460";
        let expected = KnownNode { node: 12, address: "127.0.0.1:7001".to_owned() };
        assert_eq!(KnownNode::parse(line), Some(expected));
        assert_eq!(KnownNode::parse("garbage"), None);
        assert_eq!(KnownNode::parse(""), None);
    }

    #[test]
    fn a_timeout_is_called_one() {
        let error = std::io::Error::from_raw_os_error(11);
        assert_eq!(AskError::from(redis::RedisError::from(error)).to_string(), "no answer in time");
        let error = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        assert!(matches!(AskError::from(redis::RedisError::from(error)), AskError::Redis(_)));
    }

    #[test]
    fn a_report_tolerates_other_versions() {
        let json =
            r#"{"node":2,"groups":4,"boot":9,"cores":[{"core":0,"leaders":3,"new_count":1},{"leaders":1}]}"#;
        let report: NodeReport = serde_json::from_str(json).expect("it parses");
        assert_eq!((report.node, report.sum(|core| core.leaders)), (2, 4));
    }
}
