//! The connections of clients that speak logdrive's own frames: their logins, and which request needs which right.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::rc::Rc;
use std::time::Duration;

use logdrive::api::{Action, DiskFault, Error, GroupOperation, SYSTEM_GROUPS, Shortage};
use logdrive::panics::contained;
use logdrive::runtime::{Duplex, Gatekeeper, IoFuture};
use logdrive_catalog::CatalogService;
use logdrive_shard::{GroupId, NodeId};

use crate::connection::{Charge, Connection, Denied, NeedsAdmin};
use crate::product::Keyspace;
use crate::security::Right;

/// A connection may always hold this much. The rest comes from the memory that all clients share.
const OWN_BYTES: usize = 64 << 10;

struct Remote {
    connection: Rc<Connection>,
    charge: RefCell<Charge>,
}

/// Serves a connection whose first bytes, `received`, begin with the magic of a handshake.
pub(crate) async fn serve(connection: Rc<Connection>, received: Vec<u8>) {
    let remote =
        Remote { connection: connection.clone(), charge: connection.shared().memory.charge().into() };
    let error = connection.client().serve_client(&*connection, received, Rc::new(remote)).await;
    if error.kind() == io::ErrorKind::InvalidData {
        connection.note_refusal(&error.to_string());
    }
}

/// What an account needs for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    /// The right to read, or to administer.
    Either,
    Right(Right),
    /// Only nodes may send it.
    Peer,
}

fn need(group: GroupId, action: &Action, payload: &[u8], has_keys: bool, needs_admin: &[NeedsAdmin]) -> Need {
    let needs_admin = |payload| needs_admin.iter().any(|names| contained(|| names(payload)).unwrap_or(true));
    let right = match action {
        Action::Read { .. } if CatalogService::is_look_up(group, payload) => return Need::Either,
        Action::Read { .. } if SYSTEM_GROUPS.contains(&group.0) => Right::Admin,
        Action::Propose if SYSTEM_GROUPS.contains(&group.0) && CatalogService::is_operators(payload) => {
            Right::Admin
        }
        _ if SYSTEM_GROUPS.contains(&group.0) => return Need::Peer,
        Action::Read { .. } | Action::Changes { .. } => Right::Read,
        Action::Propose | Action::ProposeInTerm { .. } | Action::Command { .. } if needs_admin(payload) => {
            Right::Admin
        }
        Action::Propose | Action::ProposeInTerm { .. } | Action::Command { .. } => Right::Write,
        Action::OpenSession | Action::KeepSession { .. } | Action::CloseSession { .. } => Right::Write,
        Action::Transfer { .. } | Action::Operate { operation: GroupOperation::PreferLeader { .. } } => {
            Right::Admin
        }
        // The catalog orders all changes of ranges.
        Action::Operate { .. } | Action::Change { .. } if !has_keys => Right::Admin,
        Action::Operate { .. } | Action::Change { .. } | Action::Maintain { .. } => return Need::Peer,
    };
    Need::Right(right)
}

impl Gatekeeper for Remote {
    fn log_in<'a>(&'a self, user: &'a [u8], password: &'a [u8]) -> IoFuture<'a, ()> {
        Box::pin(async move {
            let user = String::from_utf8_lossy(user);
            let reason =
                match self.connection.log_in(Some((&*user, password)).filter(|_| !user.is_empty())).await {
                    // Clients can get their accounts before the nodes do.
                    Ok(_) | Err(Denied::NoAccounts) => return Ok(()),
                    Err(Denied::NoTls) => "this node requires TLS: give the client the cluster's CA",
                    Err(Denied::NoLogin) => "this node requires a login: give the client an account",
                    Err(Denied::WrongPassword) => "wrong user or password",
                    Err(Denied::Throttled) => {
                        return Err(io::Error::other(
                            "too many logins have failed or are waiting: try again later",
                        ));
                    }
                };
            Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
        })
    }

    fn login_timeout(&self) -> Duration {
        self.connection.shared().security.policy().login_timeout
    }

    fn is_admitted(&self) -> bool {
        self.connection.rights().is_some()
    }

    fn permits(&self, group: GroupId, action: &Action, payload: &[u8]) -> bool {
        let need = need(group, action, payload, self.has_keys(), &self.connection.shared().needs_admin);
        let is_permitted = self.connection.rights().is_some_and(|rights| match need {
            Need::Either => rights.has(Right::Read) || rights.has(Right::Admin),
            Need::Right(right) => rights.has(right),
            Need::Peer => false,
        });
        if !is_permitted {
            self.connection.count_denied();
        }
        is_permitted
    }

    fn on_answer(&self, is_read: bool, result: Result<Duration, Error>) {
        let counters = self.connection.counters();
        counters.commands.add(1);
        match result {
            Ok(took) if is_read => counters.read_latencies.record(took),
            Ok(took) => counters.write_latencies.record(took),
            Err(Error::Busy { .. }) => counters.busy.add(1),
            Err(Error::NoRoom { shortage: Shortage::Memory, .. }) => counters.out_of_memory.add(1),
            Err(Error::NoRoom { .. } | Error::OutOfSpace { .. }) => counters.out_of_space.add(1),
            Err(Error::ApplyFailed(failure)) if failure.disk_fault() == Some(DiskFault::Full) => {
                counters.out_of_space.add(1)
            }
            Err(error) if error == Error::STORE_FULL => counters.out_of_space.add(1),
            Err(Error::Indeterminate) => counters.indeterminate.add(1),
            Err(_) => {}
        }
    }

    fn hold(&self, bytes: usize) -> bool {
        self.charge.borrow_mut().set(bytes.saturating_sub(OWN_BYTES) as u64)
    }

    fn catalog(&self) -> Option<GroupId> {
        self.connection.shared().catalog.directory().catalog.map(GroupId)
    }

    fn reach(&self) -> [Vec<NodeId>; 2] {
        let directory = self.connection.shared().catalog.directory();
        [&directory.near, &directory.unheard].map(|nodes| nodes.iter().copied().map(NodeId).collect())
    }

    fn has_room(&self) -> bool {
        self.connection.has_room()
    }

    fn has_keys(&self) -> bool {
        self.connection.shared().product.keyspace == Keyspace::Ranges
    }
}

impl Duplex for Connection {
    fn read<'a>(&'a self, buffer: &'a mut [u8]) -> IoFuture<'a, usize> {
        Box::pin(Connection::read(self, buffer))
    }

    fn write_all(&self, bytes: Vec<u8>) -> IoFuture<'_, ()> {
        Box::pin(async move { Connection::write_all(self, &bytes).await })
    }

    fn write_from<'a>(&'a self, bytes: &'a mut Vec<u8>) -> IoFuture<'a, ()> {
        Box::pin(Connection::write_all(self, bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.is_plain()
    }

    fn write_vectored<'a>(&'a self, slices: &'a [IoSlice<'a>]) -> IoFuture<'a, usize> {
        Box::pin(self.write_plain(slices))
    }
}
