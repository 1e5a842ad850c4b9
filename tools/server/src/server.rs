//! The builder, and the command line of a program that uses it.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use clap::{CommandFactory, FromArgMatches, Parser};
use logdrive::api::{DiskMachine, StateMachine};
use logdrive::core::{CoreId, DiskStore};
use logdrive::runtime::{CoreClient, Engine, Service, StartOptions};
use logdrive::wire::program::{Build, Kind, NAME_BYTES_MAX, Name};
use logdrive_catalog::{CatalogService, WithCatalog};
use logdrive_port::service::{self, NeedsAdmin};

use crate::base::failure::{self, EXIT_CODES, Error, Exit, Failure};
use crate::base::output;
use crate::base::product::{Keyspace, Product};
use crate::config::{NodeConfig, Program, StoreEngine};
use crate::dev;
use crate::node::failures::{frontend_failure, start_failure};
use crate::node::running::Node;
use crate::node::store::{self, StoreHooks};
use crate::node::{self, Launch, Launched};

type AnyError = Box<dyn std::error::Error + Send + Sync>;
/// It is made where the machine's type is known, so the engine's generic code is compiled and optimised in the program's own crate.
type StartEngine = Box<dyn FnMut(&NodeConfig, StartOptions) -> Result<Launched, Failure> + Send>;
type MakeService = Box<dyn Fn(CatalogService) -> Box<Service> + Send>;
type OnStart = Box<dyn FnOnce(&Node) -> Result<(), AnyError> + Send>;

/// A program's node, before it runs.
///
/// The machine has [key ranges](logdrive::api::KeyRange) unless [`Server::plain_groups`] is called. Group 1 then starts with all keys,
/// and ranges split, merge and move by themselves, as `[ranges]` in the file says.
#[must_use = "call `run` or `start`"]
pub struct Server {
    build: Build,
    keyspace: Keyspace,
    groups: u64,
    store: StoreEngine,
    start_engine: StartEngine,
    services: Vec<MakeService>,
    on_start: Vec<OnStart>,
    needs_admin: Vec<NeedsAdmin>,
}

/// Runs one node. The `logdrive` command operates the cluster.
#[derive(Debug, Parser)]
#[command(after_help = EXIT_CODES)]
enum Command {
    /// Run one node until SIGTERM or Ctrl-C.
    Serve(node::Args),
    /// Create a node's data directory, once: for a new cluster, or to join an existing one.
    ///
    /// Never run it for a node that has lost its data, unless that node has a new number and you pass --join.
    Init(node::init::Args),
    /// Run a cluster of processes on this machine.
    Dev(dev::Args),
    /// Create a node of a new cluster from a backup. Run it on each node, and then `serve`.
    Restore(node::restore::Args),
}

impl Server {
    /// A node whose state is in memory. `machine` is called on each core, as in [`Engine::start_with_options`].
    pub fn with_machine<M: StateMachine>(machine: impl Fn(CoreId) -> M + Send + Sync + 'static) -> Server {
        let machine = Arc::new(machine);
        let start = move |config: &NodeConfig, options| {
            let machine = machine.clone();
            let machine = move |core| WithCatalog::new(machine(core));
            Ok(Launched {
                engine: Engine::start_with_options(config.engine.clone(), machine, options),
                store: None,
            })
        };
        Server::new::<M>(StoreEngine::Memory, Box::new(start))
    }

    /// A node whose state is on disk. `open` gets the store's directory and the settings of `[store]`.
    ///
    /// It is called before the engine has checked and locked the data directory, so it should leave the files to
    /// [`DiskMachine::verify`] and the calls after that.
    pub fn with_disk_machine<M: DiskMachine>(
        open: impl FnOnce(&Path, logdrive_store::Options) -> Result<M, AnyError> + Send + 'static,
    ) -> Server {
        Server::on_disk(move |dir, options| Ok((open(dir, options)?, None)))
    }

    /// As [`Server::with_disk_machine`], for a store that also tells its room and its metrics, and gives space back.
    pub fn with_store<M: DiskMachine, H: StoreHooks>(
        open: impl FnOnce(&Path, logdrive_store::Options) -> Result<(M, Arc<H>), AnyError> + Send + 'static,
    ) -> Server {
        Server::on_disk(move |dir, options| {
            open(dir, options).map(|(machine, hooks)| (machine, Some(hooks as _)))
        })
    }

    /// Names the program. A cluster that has this name refuses other programs as nodes, on its directories and on its backups. After a
    /// change of name, pass the `former_name` as long as a node or a backup has it.
    ///
    /// # Panics
    /// If a name is empty, or longer than 32 bytes.
    pub fn named(mut self, name: &'static str, former_name: Option<&'static str>) -> Server {
        let declare = |name: &str| {
            assert!(
                (1..=NAME_BYTES_MAX).contains(&name.len()),
                "the name {name:?} must have 1 to {NAME_BYTES_MAX} bytes"
            );
            Name::declared(name)
        };
        let guess = std::mem::replace(&mut self.build.name, declare(name));
        self.build.former_name = former_name.map_or(guess, declare);
        self
    }

    /// For a machine over rows, which describes its program itself.
    #[doc(hidden)]
    pub fn with_build(self, build: Build) -> Server {
        Server { build, ..self }
    }

    /// Changes the engine's options, after the file has set them.
    #[doc(hidden)]
    pub fn with_options(self, edit: impl Fn(&mut StartOptions) + Send + 'static) -> Server {
        let mut start = self.start_engine;
        let start_engine = Box::new(move |config: &NodeConfig, mut options| {
            edit(&mut options);
            start(config, options)
        });
        Server { start_engine, ..self }
    }

    /// Uses numbered groups instead of key ranges: 1 to `count`, unless the file sets `groups`. They move, but never split.
    pub fn plain_groups(self, count: u64) -> Server {
        Server { keyspace: Keyspace::Plain, groups: count, ..self }
    }

    /// Names the payloads that a remote client may propose only with the admin right, such as the machine's
    /// [`correction_entry`](StateMachine::correction_entry). All others need the right to write. It runs on a core, and must not panic.
    ///
    /// Each call adds to the payloads that earlier calls have named.
    pub fn needs_admin(mut self, needs_admin: fn(&[u8]) -> bool) -> Server {
        self.needs_admin.push(needs_admin);
        self
    }

    /// Runs a [service](Service) on every core. It should return once the node is [stopping](CoreClient::stopping).
    pub fn service<F: Future<Output = ()> + 'static>(
        mut self,
        service: impl Fn(CoreClient, CatalogService) -> F + Send + Sync + 'static,
    ) -> Server {
        let service = Arc::new(service);
        self.services.push(Box::new(move |catalog| {
            let service = service.clone();
            Box::new(move |client| Box::pin(service(client, catalog.clone())))
        }));
        self
    }

    /// Calls `hook` once the node runs, to start the program's own threads. An error stops the node again.
    pub fn on_start(mut self, hook: impl FnOnce(&Node) -> Result<(), AnyError> + Send + 'static) -> Server {
        self.on_start.push(Box::new(hook));
        self
    }

    /// The program's `main`: runs `dev`, `init`, `serve` or `restore`, with the flags and exit codes that
    /// `logdrive` has.
    ///
    /// `serve` takes over the process's logging and stop signals, and any panic outside the machine aborts.
    pub fn run(self) -> ExitCode {
        self.run_from(std::env::args_os().collect())
    }

    /// As [`Server::run`], with this command line.
    #[doc(hidden)]
    pub fn run_from(self, arguments: Vec<OsString>) -> ExitCode {
        failure::install_printer();
        let program = self.program(arguments.first());
        let matches = Command::command()
            .name(&*program.name().to_owned().leak())
            .mut_subcommand("dev", |command| dev::fit_flags(command, &program))
            .get_matches_from(&arguments);
        let command = Command::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        logdrive::runtime::abort_on_panics();
        let result = match command {
            Command::Serve(args) => {
                let (launch, on_start) = self.into_parts();
                node::serve(&program, &args, launch, on_start)
            }
            Command::Init(args) => node::init(&program, &args),
            Command::Dev(args) => dev::run(&program, &args, &words_before(&arguments[1..])),
            Command::Restore(args) => node::restore(&program, &args),
        };
        ExitCode::from(result.inspect_err(output::report).unwrap_or_else(|failure| failure.exit))
    }

    /// Creates the data directory of a founder of a new cluster, as the command `init` does.
    pub fn init(&self, config: impl AsRef<Path>) -> Result<(), Error> {
        let args = node::init::Args { config: config.as_ref().to_owned(), join: false };
        Ok(node::init(&self.program(std::env::args_os().next().as_ref()), &args).map(drop)?)
    }

    /// Starts the node of a configuration file, whose directory `init` or `restore` has created.
    ///
    /// The program keeps its own `tracing` subscriber, panic hook and signals. A failure of the log still ends the process.
    pub fn start(self, config: impl AsRef<Path>) -> Result<Node, Error> {
        let program = self.program(std::env::args_os().next().as_ref());
        let (launch, on_start) = self.into_parts();
        Ok(node::start(&program, config.as_ref(), launch, on_start)?)
    }

    fn new<M>(store: StoreEngine, start_engine: StartEngine) -> Server {
        let (services, on_start) = (Vec::new(), Vec::new());
        Server {
            build: Build {
                kind: Kind::Lower,
                name: Name::guessed(std::any::type_name::<M>()),
                ..Build::default()
            },
            keyspace: Keyspace::Ranges,
            groups: 1,
            store,
            start_engine,
            services,
            on_start,
            needs_admin: Vec::new(),
        }
    }

    fn on_disk<M: DiskMachine>(
        open: impl FnOnce(&Path, logdrive_store::Options) -> Result<(M, Option<Arc<dyn StoreHooks>>), AnyError>
        + Send
        + 'static,
    ) -> Server {
        // A second attempt gets the machine of the first.
        let (mut open, mut opened) = (Some(open), None);
        let start = move |config: &NodeConfig, options| {
            if let Some(open) = open.take() {
                if config.has_data() {
                    // The machine may open its files at once.
                    Engine::move_files(&config.engine, &options)
                        .map_err(|error| start_failure(&config.program, &error))?;
                }
                store::limit_huge_pages(crate::memory::available_bytes());
                let dir = &config.store.options.dir;
                let (machine, hooks) = open(dir, store::options(config)).map_err(|error| {
                    Failure::with_help(Exit::Directory, format!("{}: {error}", dir.display()), "")
                })?;
                opened = Some((DiskStore::new(WithCatalog::new(machine)), hooks));
            }
            let (machine, store) =
                opened.take().expect("only an attempt that the engine refused is repeated");
            let engine = Engine::start_on_store(config.engine.clone(), machine.clone(), options);
            opened = engine.is_err().then(|| (machine, store.clone()));
            Ok(Launched { engine, store })
        };
        Server::new::<M>(StoreEngine::Disk, Box::new(start))
    }

    /// `path` is the first word of the command line.
    fn program(&self, path: Option<&OsString>) -> Program {
        let name = path.and_then(|path| Path::new(path).file_name()).map(|name| name.to_string_lossy());
        Program {
            product: Product {
                program: name.unwrap_or("PROGRAM".into()).into_owned(),
                keyspace: self.keyspace,
            },
            build: self.build.clone(),
            commit: "unknown",
            groups: self.groups,
            store: Some(self.store),
            is_guessed: false,
        }
    }

    #[allow(clippy::type_complexity, reason = "the two closures that a start takes")]
    fn into_parts(
        self,
    ) -> (impl FnMut(Launch<'_>) -> Result<Launched, Failure>, impl FnOnce(&Node) -> Result<(), Failure>)
    {
        let Server { mut start_engine, services, on_start, needs_admin, .. } = self;
        let launch = move |Launch { config, security, observer, catalog, mut options }: Launch<'_>| {
            // The address comes first: a second process for this node then never opens its store.
            let port = service::bind(
                config.program.product.clone(),
                &config.frontend,
                &config.resources,
                security,
                observer,
                catalog.clone(),
                needs_admin.clone(),
            );
            options.services.push(node::opted_out(port.map_err(|error| frontend_failure(&error))?));
            options.services.extend(services.iter().map(|make| make(catalog.clone())));
            start_engine(config, options)
        };
        let on_start = move |node: &Node| {
            let result = on_start.into_iter().try_for_each(|hook| hook(node));
            result.map_err(|error| Failure::with_help(Exit::Failed, error.to_string(), ""))
        };
        (launch, on_start)
    }
}

/// The process's arguments before `command`, in a program that has the server as one of its subcommands.
fn words_before(command: &[OsString]) -> Vec<OsString> {
    Vec::from_iter(std::env::args_os().skip(1)).strip_suffix(command).unwrap_or_default().to_vec()
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server")
            .field("keyspace", &self.keyspace)
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}
