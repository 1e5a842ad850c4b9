//! A simulation of a user's state machine, and its failures.

use std::fmt;
use std::marker::PhantomData;
use std::rc::Rc;

use logdrive::api::{DiskMachine, StateMachine, TimingPreset};
use logdrive::core::ErasedMachine;
use logdrive_rows::{Machine, MemoryStore, RowMachine, wire};
use logdrive_shard::Random;

use crate::check::Violation;
use crate::clock::MILLISECOND;
use crate::machine::blocking::Blocking;
use crate::machine::journal::{StoreFactory, store_factory};
use crate::oracle;
use crate::oracle::replay::{Invariant, Replay};
use crate::plan::inputs::{GROUPS_MAX, MachineKind, Plan, Profile};
use crate::plan::shape::Shape;
use crate::report::outcome::Outcome;
use crate::report::summary::Summary;
use crate::report::text::evidence;
use crate::run::minimise::minimise;
use crate::run::single::run_world;
use crate::trace::Trace;
use crate::workload::programs::client::SimClient;
use crate::workload::programs::state::UserPrograms;
use crate::workload::programs::task::{ClientResult, logic};
use crate::workload::user::{Generators, UserRun};
use crate::world::state::World;

/// Runs your state machine in a simulated cluster, under crashes, power losses, partitions, failing disks and membership changes.
///
/// Each replica's replies and digests, and each read, must match a sequential replay of the committed log. So must a machine that
/// continues from a snapshot. The seed determines the cluster, the faults and the workload.
///
/// ```no_run
/// use logdrive::kv::{AnyCommand, Command, KvMachine};
/// use logdrive_sim::Simulation;
///
/// let simulation = Simulation::new(KvMachine::new, |random| {
///     let mut command = Vec::new();
///     AnyCommand::Basic(Command::Increment { key: &[random.below(8) as u8], by: 1 }).encode(&mut command);
///     command
/// });
/// simulation.run_seeds(0..100).unwrap();
/// ```
#[must_use]
pub struct Simulation<M> {
    scenario: Scenario,
    machine: PhantomData<fn() -> M>,
}

/// A simulation without its machine's type, so that it is compiled only once.
struct Scenario {
    machine: Rc<dyn Fn() -> ErasedMachine>,
    store: Option<StoreFactory>,
    generators: Generators,
    programs: UserPrograms,
    invariants: Vec<Invariant>,
    groups: u32,
    ticks: u64,
    has_shortages: bool,
}

impl<D: DiskMachine> Simulation<Blocking<D>> {
    /// Like [`Simulation::new`], for a machine on disk. Each call of `machine` must return a new, **empty** store.
    ///
    /// After a crash, a node gets a new store, to which the calls that survived are repeated. So this tests your machine, but not how
    /// its store recovers its own files.
    pub fn on_disk(
        machine: impl Fn() -> D + 'static,
        commands: impl Fn(&mut Random) -> Vec<u8> + 'static,
    ) -> Self {
        let machine = Rc::new(machine);
        let for_nodes = Rc::clone(&machine);
        let mut simulation = Simulation::new(move || Blocking::new(machine()), commands);
        simulation.scenario.store = Some(store_factory(move || for_nodes()));
        simulation
    }
}

impl<M: Machine> Simulation<Blocking<RowMachine<M, MemoryStore>>> {
    /// Like [`Simulation::new`], for a `logdrive_db::Machine`. `commands` draws a key and a command for it.
    ///
    /// The run begins with one range, which is split at the partitions of such keys, and moved. It fails if the writes, the reply or
    /// the error of `apply` depend on anything but its arguments.
    ///
    /// ```no_run
    /// # use logdrive_sim::Simulation;
    /// # fn test<Carts: logdrive_rows::Machine + Default>() {
    /// Simulation::on_rows(Carts::default, |random| (format!("user{}/cart", random.below(20)), "apple"))
    ///     .run_seeds(0..20)
    ///     .unwrap();
    /// # }
    /// ```
    pub fn on_rows<K: AsRef<[u8]>, C: AsRef<[u8]>>(
        machine: impl Fn() -> M + 'static,
        commands: impl Fn(&mut Random) -> (K, C) + 'static,
    ) -> Self {
        let (sample, commands) = (machine(), Rc::new(commands));
        let keys = Rc::clone(&commands);
        let encoded = move |random: &mut Random| {
            let (key, command) = commands(random);
            wire::encode_command(key.as_ref(), 0, None, command.as_ref())
        };
        Simulation::on_disk(move || RowMachine::new(MemoryStore::default(), machine()), encoded)
            .splits(move |random| sample.partition(keys(random).0.as_ref()).to_vec())
            .groups(1)
    }

    /// Draws a key and a query for it. Without this, the machine gets no queries.
    pub fn row_queries<K: AsRef<[u8]>, Q: AsRef<[u8]>>(
        self,
        queries: impl Fn(&mut Random) -> (K, Q) + 'static,
    ) -> Self {
        self.queries(move |random| {
            let (key, query) = queries(random);
            wire::encode_query(key.as_ref(), 0, query.as_ref())
        })
    }
}

impl<M: StateMachine> Simulation<M> {
    /// `machine` returns a new, empty machine. `commands` draws a payload of at most 8,000 bytes, and must use no other randomness.
    pub fn new(
        machine: impl Fn() -> M + 'static,
        commands: impl Fn(&mut Random) -> Vec<u8> + 'static,
    ) -> Self {
        let scenario = Scenario {
            machine: Rc::new(move || ErasedMachine::new(machine())),
            store: None,
            generators: Generators { commands: Rc::new(commands), queries: None, splits: None },
            programs: UserPrograms::default(),
            invariants: Vec::new(),
            groups: 3,
            ticks: 3_000,
            has_shortages: false,
        };
        Simulation { scenario, machine: PhantomData }
    }

    /// Draws the requests of reads. Without this, the machine gets no queries.
    pub fn queries(mut self, queries: impl Fn(&mut Random) -> Vec<u8> + 'static) -> Self {
        self.scenario.generators.queries = Some(Rc::new(queries));
        self
    }

    /// Draws the arguments of splits. An operator then splits and moves groups during the faults.
    ///
    /// It offers each argument to a random group, so `accepts_split` must refuse those that do not fit. Commands and queries start at a
    /// configured group, and follow `Moved`.
    pub fn splits(mut self, splits: impl Fn(&mut Random) -> Vec<u8> + 'static) -> Self {
        self.scenario.generators.splits = Some(Rc::new(splits));
        self
    }

    /// Adds client logic, such as a transaction coordinator. An error is a violation, so handle the calls that fail.
    ///
    /// Three clients run it, each again and again. Half of these runs are dropped at a random time, as if their process had died, and
    /// requests that they have sent may still arrive. The logic may write, read, and use sessions and pipelines. It must take its time
    /// and randomness from the [`SimClient`]. State that it captures outlives a seed, which then may not repeat.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use logdrive::api::{Caller, Request};
    /// # fn add(simulation: logdrive_sim::Simulation<logdrive::kv::KvMachine>, command: &'static [u8]) {
    /// let simulation = simulation.client(move |client| async move {
    ///     match client.call(Request::write(command.to_vec()), Duration::from_secs(1)).await {
    ///         Ok(answer) if answer.reply.is_empty() => Err("the reply is empty".into()),
    ///         _ => Ok(()),
    ///     }
    /// });
    /// # }
    /// ```
    pub fn client<F: Future<Output = ClientResult> + 'static>(
        mut self,
        run: impl Fn(SimClient) -> F + 'static,
    ) -> Self {
        self.scenario.programs.clients.push(logic(run));
        self
    }

    /// Adds a check that runs once and alone, when the cluster has healed and all other clients are gone. An error is a violation.
    ///
    /// It is skipped in the rare runs whose faults leave a group without a quorum for good.
    pub fn finally<F: Future<Output = ClientResult> + 'static>(
        mut self,
        check: impl Fn(SimClient) -> F + 'static,
    ) -> Self {
        self.scenario.programs.finally.push(logic(check));
        self
    }

    /// Adds a check of the group in a slot. It runs after each command of the replay, and for both halves of a split.
    ///
    /// The machine has all groups, in consecutive slots from 0: first the configured ones, then the children.
    pub fn invariant(mut self, check: impl Fn(&M, u32) -> Result<(), String> + 'static) -> Self {
        self.scenario.invariants.push(Rc::new(move |machine, slot| {
            check(machine.downcast_ref().expect("the scenario makes machines of this type"), slot)
        }));
        self
    }

    /// The number of groups, kept within 1 to 1,000. Default: 3.
    pub fn groups(mut self, groups: u32) -> Self {
        self.scenario.groups = groups.clamp(1, GROUPS_MAX);
        self
    }

    /// How long faults are injected, in simulated milliseconds. Default: 3,000.
    pub fn ticks(mut self, ticks: u32) -> Self {
        self.scenario.ticks = ticks.into();
        self
    }

    /// Lets nodes run short of memory and disk during the faults, and asks the machine for its own `shortage`. Leaders then refuse the
    /// commands for which `may_grow` is true, with `Error::NoRoom`.
    pub fn shortages(mut self) -> Self {
        self.scenario.has_shortages = true;
        self
    }

    /// Runs one seed.
    pub fn run(&self, seed: u64) -> Result<Outcome, Failure> {
        self.scenario.run(seed)
    }

    /// Runs seeds until one fails. The summary counts the faults that struck.
    pub fn run_seeds(&self, seeds: impl IntoIterator<Item = u64>) -> Result<Summary, Failure> {
        let mut summary = Summary::default();
        for seed in seeds {
            summary.add(&self.run(seed)?);
        }
        Ok(summary)
    }

    /// Shrinks a failure's time, faults and cluster while the same assertion fails.
    pub fn minimise(&self, failure: Failure) -> Failure {
        self.scenario.minimise(failure)
    }
}

impl Scenario {
    fn run(&self, seed: u64) -> Result<Outcome, Failure> {
        let outcome = self.run_plan(&self.plan(seed));
        Failure::of(&outcome).map_or(Ok(outcome), Err)
    }

    fn minimise(&self, failure: Failure) -> Failure {
        let small = minimise(&failure.outcome, &mut |plan| self.run_plan(plan), &mut |_, _| {});
        small.and_then(|small| Failure::of(&small.outcome)).unwrap_or(failure)
    }

    fn plan(&self, seed: u64) -> Plan {
        // The seeds for which `disk` means heavy load get another profile.
        use Profile::{Default, Disk, Membership, Network, Swarm};
        let profile = [Default, Disk, Network, Membership, Disk, Swarm, Default][(seed % 7) as usize];
        let nodes = if profile == Membership { 5 } else { 3 + (seed % 2) as u32 };
        let (groups, ticks, machine) = (self.groups, self.ticks, MachineKind::Register);
        let new = if self.generators.splits.is_some() { Plan::with_dynamic_groups } else { Plan::new };
        let plan = Plan { nodes, cores: 1, groups, clients: 6, ticks, machine, ..new(profile, seed) };
        if self.has_shortages { plan.with_shortages() } else { plan }
    }

    fn run_plan(&self, plan: &Plan) -> Outcome {
        let machine = Rc::clone(&self.machine);
        let user = UserRun::new(plan.seed, machine, self.generators.clone(), self.programs.clone());
        let trace = Trace::new(plan.groups as usize, None);
        let mut world = World::with_machine(plan.clone(), shape(plan), trace, self.store.clone(), Some(user));
        world.observe(Box::new(Replay::new(Rc::clone(&self.machine), self.invariants.clone(), plan)));
        run_world(world, oracle::all(plan).into_iter().chain(oracle::for_programs()).collect())
    }
}

/// Short timeouts, and snapshots that are fast enough for states of unknown size.
fn shape(plan: &Plan) -> Shape {
    let mut shape = Shape::of(plan);
    shape.preset = TimingPreset::Lan;
    (shape.think, shape.calm, shape.patience) =
        (80 * MILLISECOND, 200 * MILLISECOND, 10 * shape.election_base());
    (shape.filler_bytes, shape.has_whims) = (0, false);
    shape.snapshots.slice_bytes = shape.snapshots.slice_bytes.max(4 << 10);
    shape.snapshots.transfer_bytes_per_s = 0;
    shape
}

/// A run that broke an assertion. `Display` and `Debug` both print the report, so `unwrap` shows it.
#[derive(Clone)]
#[non_exhaustive]
pub struct Failure {
    /// [`Simulation::run`] repeats the failure from this seed.
    pub seed: u64,
    /// The assertion and the evidence.
    pub violation: Box<Violation>,
    /// The run, with its faults and last events.
    pub outcome: Box<Outcome>,
}

impl Failure {
    fn of(outcome: &Outcome) -> Option<Failure> {
        Some(Failure {
            seed: outcome.plan.seed,
            violation: outcome.broken.clone()?,
            outcome: Box::new(outcome.clone()),
        })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}  repeat with:   simulation.run({})", evidence(&self.outcome), self.seed)
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}
