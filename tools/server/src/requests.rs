//! The connections of clients that speak logdrive's own frames.

use std::rc::Rc;

use logdrive::runtime::CoreClient;

use crate::connection::Connection;

/// Serves a connection whose first bytes, `received`, begin with the magic of a handshake. It closes once the last reference is dropped.
///
/// No frame is served yet.
pub(crate) async fn serve(_client: CoreClient, _connection: Rc<Connection>, _received: Vec<u8>) {}
