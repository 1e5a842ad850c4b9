//! The client that the tools use to query running nodes. It speaks the Redis protocol.

pub(crate) mod login;

use std::time::Duration;

use logdrive_server::admin_json::Refusal;
pub(crate) use logdrive_server::admin_json::{CoreReport, NodeReport};
use logdrive_server::diagnosis::CERTIFICATE_REMEDY;
use logdrive_server::diagnosis::report::Report;
use serde::de::DeserializeOwned;

/// Why a request to a node failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    /// The node is unreachable, or the connection closed.
    #[error("{0}")]
    Redis(redis::RedisError),
    /// The node or the network is stalled.
    #[error("timed out")]
    TimedOut,
    /// The node refused, with a reason.
    #[error("{0}")]
    Refused(Box<Refusal>),
    /// TLS or the login failed. The text names the remedy.
    #[error("{0}")]
    Denied(String),
    /// The reply did not come from a known version of logdrive.
    #[error("unexpected reply for a logdrive node: {0}")]
    BadReply(String),
}

impl RequestError {
    pub(crate) fn is_expired_certificate(&self) -> bool {
        matches!(self, RequestError::Denied(reason) if reason == login::EXPIRED)
    }

    /// What to do when the node of `--addr` fails this way.
    pub(crate) fn help(&self) -> &'static str {
        match self {
            _ if self.is_expired_certificate() => CERTIFICATE_REMEDY,
            RequestError::Redis(error) if error.to_string().contains("max number of clients") => {
                "close some of the node's clients or raise its limit, and pass another node with --addr meanwhile"
            }
            RequestError::Denied(_) => "docs/operate/security.md shows how commands log in",
            _ => "pass the client address of a running node with --addr",
        }
    }
}

impl From<redis::RedisError> for RequestError {
    fn from(error: redis::RedisError) -> RequestError {
        if let Some(reason) = login::explain(&error) {
            return RequestError::Denied(reason);
        }
        if error.kind() == redis::ErrorKind::Parse {
            return RequestError::BadReply(
                "this is not a client port; is it the HTTP port for metrics?".to_owned(),
            );
        }
        // The operating system reports a timeout as "resource temporarily unavailable", which would confuse users.
        if error.is_timeout() { RequestError::TimedOut } else { RequestError::Redis(error) }
    }
}

/// Parses an error reply's code and body. Returns `None` if the body is not an admin refusal.
fn parse_refusal(code: &str, rest: &str) -> Option<Refusal> {
    let refusal = match code {
        "NOPERM" => Refusal { message: rest.to_owned(), ..Refusal::default() },
        _ => serde_json::from_str(rest).ok()?,
    };
    // `--json` omits an empty list.
    let held_back_by = refusal.held_back_by.filter(|nodes| !nodes.is_empty());
    Some(Refusal { code: code.to_owned(), held_back_by, ..refusal })
}

fn admin_error(error: redis::RedisError) -> RequestError {
    let refusal = error.code().zip(error.detail()).and_then(|(code, rest)| parse_refusal(code, rest));
    refusal.map_or_else(|| error.into(), |refusal| RequestError::Refused(Box::new(refusal)))
}

/// A connection to one node.
pub(crate) struct Connection {
    inner: redis::Connection,
}

impl Connection {
    /// Connects to a node. `timeout` applies to the connection attempt and to each reply.
    pub(crate) fn open(address: &str, timeout: Duration) -> Result<Connection, RequestError> {
        Ok(Connection { inner: login::connect(address, timeout)? })
    }

    /// Fetches the node's counters.
    pub(crate) fn status(&mut self) -> Result<NodeReport, RequestError> {
        let json: String = redis::cmd("LOGDRIVE").arg("STATUS").query(&mut self.inner)?;
        serde_json::from_str(&json).map_err(|error| RequestError::BadReply(format!("{error} in {json:.200}")))
    }

    /// Fetches the node's report; `None` from a node that does not know the command.
    pub(crate) fn report(&mut self) -> Result<Option<Report>, RequestError> {
        match self.ask(&["REPORT".to_owned()]) {
            Err(RequestError::Redis(error)) if error.code() == Some("ERR") => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// Sends an admin request. `words` are the arguments after `LOGDRIVE`.
    pub(crate) fn ask<T: DeserializeOwned>(&mut self, words: &[String]) -> Result<T, RequestError> {
        let json: String = redis::cmd("LOGDRIVE").arg(words).query(&mut self.inner).map_err(admin_error)?;
        serde_json::from_str(&json).map_err(|error| RequestError::BadReply(format!("{error} in {json:.200}")))
    }

    /// Asks `LOGDRIVE GROUP verb group` for several groups in one round trip. After an error, the connection is of no further use.
    pub(crate) fn ask_groups<T: DeserializeOwned>(
        &mut self,
        verb: &str,
        groups: &[u64],
    ) -> Result<Vec<T>, RequestError> {
        if groups.is_empty() {
            // An empty pipeline is an error.
            return Ok(Vec::new());
        }
        let mut pipeline = redis::pipe();
        for group in groups {
            pipeline.cmd("LOGDRIVE").arg("GROUP").arg(verb).arg(group);
        }
        self.inner.send_packed_command(&pipeline.get_packed_pipeline())?;
        // `Pipeline::query` reads on after an error, and so waits out a timeout for each reply.
        let receive = |_| match self.inner.recv_response()?.extract_error().map_err(admin_error)? {
            redis::Value::BulkString(json) => {
                serde_json::from_slice(&json).map_err(|error| RequestError::BadReply(error.to_string()))
            }
            _ => Err(RequestError::BadReply("not a string".to_owned())),
        };
        groups.iter().map(receive).collect()
    }

    /// Sends `LOGDRIVE MAINTAIN`. The node waits for `patience`, and this call for `timeout`.
    pub(crate) fn maintain(
        &mut self,
        requests: &[&[u8]],
        patience: Duration,
        timeout: Duration,
    ) -> Result<Vec<u8>, RequestError> {
        self.inner.set_read_timeout(Some(timeout))?;
        let mut command = redis::cmd("LOGDRIVE");
        command.arg("MAINTAIN").arg(patience.as_millis() as u64);
        for request in requests {
            command.arg(*request);
        }
        match command.query(&mut self.inner)? {
            redis::Value::BulkString(records) => Ok(records),
            _ => Err(RequestError::BadReply("not a string".to_owned())),
        }
    }

    /// Changes how long requests wait for their answer.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) -> Result<(), RequestError> {
        Ok(self.inner.set_read_timeout(Some(timeout))?)
    }

    /// Whether the node answers on this connection within `timeout`.
    pub(crate) fn is_alive(&mut self, timeout: Duration) -> bool {
        self.inner.set_read_timeout(Some(timeout)).is_ok() && redis::cmd("PING").exec(&mut self.inner).is_ok()
    }

    /// All nodes of the cluster, in the order of the answer.
    pub(crate) fn nodes(&mut self) -> Result<Vec<KnownNode>, RequestError> {
        self.own_id_and_nodes().map(|(_, nodes)| nodes)
    }

    /// The id of the node that answers, and [`Connection::nodes`].
    pub(crate) fn own_id_and_nodes(&mut self) -> Result<(u32, Vec<KnownNode>), RequestError> {
        let text: String = redis::cmd("CLUSTER").arg("NODES").query(&mut self.inner)?;
        let nodes: Option<Vec<KnownNode>> = text.lines().map(KnownNode::parse).collect();
        let own = text.lines().find(|line| line.contains(" myself,")).and_then(KnownNode::parse);
        own.map(|own| own.node).zip(nodes).ok_or(RequestError::BadReply(text))
    }
}

/// An entry in a node's list of cluster members.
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
    fn cluster_nodes_reply_is_parsed() {
        let line = "07c3 127.0.0.1:7001@17001,host myself,master - 0 0 12 connected 0-5460";
        let expected = KnownNode { node: 12, address: "127.0.0.1:7001".to_owned() };
        assert_eq!(KnownNode::parse(line), Some(expected));
        assert_eq!(KnownNode::parse("garbage"), None);
        assert_eq!(KnownNode::parse(""), None);
    }

    #[test]
    fn pipeline_stops_at_its_first_error() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        let info: redis::ConnectionInfo = format!("redis://{address}").parse().expect("it is a URL");
        let info = info.set_redis_settings(redis::RedisConnectionInfo::default().set_skip_set_lib_name());
        let inner = redis::Client::open(info).and_then(|client| client.get_connection()).expect("it listens");
        let (mut connection, (mut server, _)) =
            (Connection { inner }, listener.accept().expect("it has connected"));
        std::io::Write::write_all(&mut server, b"-ERR {\"message\":\"no\"}\r\n:7\r\n:8\r\n")
            .expect("it is open");
        let answer = connection.ask_groups::<u64>("DIGEST", &[1, 2]);
        assert!(matches!(answer, Err(RequestError::Refused(refusal)) if refusal.message == "no"));
        assert_eq!(connection.inner.recv_response().ok(), Some(redis::Value::Int(7)));
    }

    #[test]
    fn socket_timeout_is_reported_as_timeout() {
        let error = std::io::Error::from_raw_os_error(11);
        assert_eq!(RequestError::from(redis::RedisError::from(error)).to_string(), "timed out");
        let error = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        assert!(matches!(RequestError::from(redis::RedisError::from(error)), RequestError::Redis(_)));
    }
}
