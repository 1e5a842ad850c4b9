//! A node of a database.

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use logdrive::GroupId;
use logdrive::wire::program::Build;
use logdrive_rows::{Error, ErrorKind, Machine, declaration, wire};
use logdrive_store::OrderedStore;

use crate::Client;

/// Makes a program a node of your database, with `node.toml`, TLS, accounts, metrics, probes and a status page.
#[derive(Debug)]
#[must_use = "call `run` or `start`"]
pub struct Server(logdrive_server::Server);

impl Server {
    /// A node that runs `machine` over rows on disk.
    pub fn new(machine: impl Machine) -> Server {
        #[cfg(feature = "mimalloc")]
        logdrive_support::allocator::tune();
        let (build, needs_admin) = (build_of(&machine), needs_admin_of(&machine));
        let server = logdrive_server::Server::with_store(|_, options| {
            let machine = OrderedStore::new(options, machine);
            let hooks = Arc::new(machine.store().clone());
            Ok((machine, hooks))
        });
        let server = server.with_options(|options| options.sampling.describe = Some(wire::describe));
        Server(server.with_build(build).needs_admin(needs_admin))
    }

    /// Calls `hook` once the node runs, to start the program's own threads. An error stops the node again.
    pub fn on_start(
        self,
        hook: impl FnOnce(Client) -> Result<(), Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
    ) -> Server {
        Server(self.0.on_start(|node| hook(client_of(node))))
    }

    /// Adds a counter to the node's `/metrics`, under exactly this name. Each scrape calls `read`. An invalid or repeated name fails the start.
    pub fn counter(
        self,
        name: &'static str,
        help: &'static str,
        read: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> Server {
        Server(self.0.on_start(move |node| Ok(node.add_metric(name, "counter", help, Box::new(read))?)))
    }

    /// Like [`Server::counter`], for a value that may fall.
    pub fn gauge(
        self,
        name: &'static str,
        help: &'static str,
        read: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> Server {
        Server(self.0.on_start(move |node| Ok(node.add_metric(name, "gauge", help, Box::new(read))?)))
    }

    /// The program's `main`: runs `dev`, `init`, `serve` or `restore`, with the flags and exit codes that
    /// `logdrive` has.
    ///
    /// `serve` takes over the process's logging and stop signals, and any panic outside the machine aborts.
    pub fn run(self) -> ExitCode {
        self.0.run()
    }

    /// For a program with its own `main`: creates the data directory of a founder of a new cluster, once.
    pub fn init(&self, config: impl AsRef<Path>) -> Result<(), Error> {
        self.0.init(config).map_err(failed)
    }

    /// For a program with its own `main`: starts the node of a configuration file. The program keeps its logging and signals.
    pub fn start(self, config: impl AsRef<Path>) -> Result<Node, Error> {
        self.0.start(config).map(Node).map_err(failed)
    }

    /// The builder of the lower level, which can add services to the cores.
    pub fn into_lower(self) -> logdrive_server::Server {
        self.0
    }
}

/// A running node, from [`Server::start`]. Dropping it without [`Node::shutdown`] is like a crash.
#[derive(Debug)]
pub struct Node(logdrive_server::Node);

impl Node {
    /// A client that needs no connection or login, and has all rights. Make one, and clone it.
    pub fn client(&self) -> Client {
        client_of(&self.0)
    }

    /// Hands over leadership, answers the requests in progress, and closes the files and ports.
    pub fn shutdown(self) -> Result<(), Error> {
        self.0.shutdown().map_err(failed)
    }

    /// The node of the lower level, with its engine.
    pub fn lower(&self) -> &logdrive_server::Node {
        &self.0
    }
}

fn build_of<M: Machine>(_: &M) -> Build {
    Build::of_rows(&declaration::<M>())
}

fn needs_admin_of<M: Machine>(_: &M) -> fn(&[u8]) -> bool {
    |payload| wire::command_in(payload).map_or_else(|| wire::needs_admin(payload), M::needs_admin)
}

fn client_of(node: &logdrive_server::Node) -> Client {
    let any = node.engine().client(GroupId(1));
    Client::new(node.catalog().client(any.clone()).ok(), any, None)
}

fn failed(error: logdrive_server::Error) -> Error {
    Error::new(ErrorKind::Failed, error)
}
