//! What a connection for requests needs of whoever dials it.

use std::pin::Pin;
use std::time::Duration;

use logdrive_shard::NodeId;

use crate::connection::Connection;
use crate::handshake::HandshakeFailed;
use crate::settings::Settings;
use crate::wire::requests::Message;

/// How long calls wait for a dial before they try other nodes. The dial continues.
pub const DIAL_PATIENCE: Duration = Duration::from_millis(100);

/// A dial in progress. It yields the connection and its frame version.
pub type Dial<'a> = Pin<Box<dyn Future<Output = Result<(Connection, u16), HandshakeFailed>> + 'a>>;

/// The way to one node: from another node, or from a client.
pub trait Dialler {
    fn node(&self) -> NodeId;
    fn settings(&self) -> Settings;
    /// Dials after `failures` failed dials in a row.
    fn dial(&self, failures: usize) -> Dial<'_>;
    fn election_timeout(&self) -> Duration;
    /// Whether new calls need another connection.
    fn is_outdated(&self, connection: &Connection) -> bool;
    /// Takes a message that is neither an answer nor a pulse.
    fn on_message(&self, _message: &Message, _data: &[u8]) -> Result<(), HandshakeFailed> {
        Err(HandshakeFailed::Unexpected)
    }
}
