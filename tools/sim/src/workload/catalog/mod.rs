//! The catalog's real service on each node, and the programs that use it. `world::services` polls the services.

mod by_key;
mod clients;
pub(crate) mod host;
mod operator;
mod shared;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use logdrive::api::Error;
use logdrive::runtime::{NodeSettings, ReplySender};
use logdrive_catalog::{CatalogService, Host, Options, Policy};
use logdrive_shard::{GroupId, NodeId};

use self::host::SimHost;
use self::shared::{Handles, SharedRef, handles_of};
use super::programs::state::UserPrograms;
use super::programs::task::{Task, logic};
use crate::plan::inputs::Plan;
use crate::plan::shape::Shape;
use crate::random::{RandomPurpose, stream};

/// The services of all nodes. Without a catalog, there are none.
#[derive(Default)]
pub(crate) struct Services {
    pub(crate) shared: SharedRef,
    /// By node.
    pub(crate) tasks: BTreeMap<usize, Vec<Task>>,
    /// The operations that the cores have yet to answer, by token.
    pub(crate) operations: BTreeMap<u64, ReplySender<Result<(), Error>>>,
    /// Those of them that are moves and began while the cluster was settling, each with the index of its core and the nodes that it names.
    pub(crate) late_moves: BTreeMap<u64, (usize, Vec<NodeId>)>,
    /// When a move between cores was last seen to begin, or to be under way.
    pub(crate) core_move_seen: crate::clock::Nanos,
}

impl Services {
    /// The operators and the clients by key, and the check that ends their run.
    pub(crate) fn programs(&self, shape: &Shape) -> UserPrograms {
        if !shape.has_catalog {
            return UserPrograms::default();
        }
        let [operators, users, auditor] = [(); 3].map(|()| Rc::clone(&self.shared));
        let Shape { has_small_groups, has_rows, .. } = *shape;
        let mut programs = UserPrograms {
            clients: vec![
                logic(move |client| {
                    operator::operate(handles_of(&operators, &client), client, has_small_groups, has_rows)
                }),
                logic(move |client| clients::use_keys(Rc::clone(&users), client)),
            ],
            finally: vec![logic(move |client| clients::read_all(Rc::clone(&auditor), client))],
        };
        if has_rows {
            by_key::add_programs(&mut programs, &self.shared, shape);
        }
        programs
    }

    pub(crate) fn start(&mut self, plan: &Plan, node: usize, host: SimHost) {
        let (service, host) = (CatalogService::new(options(plan, host.node())), Rc::new(host));
        host.spawn(service.run_on(host.clone()));
        let ranges = service.client(host.client(GroupId(1))).ok();
        self.shared.borrow_mut().nodes.insert(node, Handles { host, service, ranges });
    }

    pub(crate) fn stop(&mut self, node: usize) {
        self.tasks.remove(&node);
        if let Some(handles) = self.shared.borrow_mut().nodes.remove(&node) {
            // Those that have not begun hold their host.
            handles.host.take_spawned();
        }
    }

    pub(crate) fn host(&self, node: usize) -> Option<Rc<SimHost>> {
        self.shared.borrow().nodes.get(&node).map(|handles| Rc::clone(&handles.host))
    }
}

/// Two runs in three have a policy, and all with rows. Its limits are so low, and its times so short, that the clients' load splits and merges ranges.
pub(crate) fn options(plan: &Plan, node: NodeId) -> Options {
    let settings = NodeSettings::new(0, node, "", ([0; 4], 0).into(), Vec::new(), plan.groups.into());
    let mut options =
        if plan.has_slots() { Options::new(&settings) } else { Options::for_key_ranges(&settings) };
    let mut random = stream(plan.seed, RandomPurpose::Shape, 31);
    let mut pick = |choices: &[u64]| choices[random.below(choices.len() as u64) as usize];
    let mut policy = Policy::default();
    policy.range_bytes_max = pick(&[16 << 10, 1 << 20, 1 << 20]);
    policy.range_load_max = pick(&[30, 100, u64::MAX]);
    policy.interval = Duration::from_millis(pick(&[100, 300]));
    policy.merge_after = Duration::from_millis(pick(&[0, 500, 3_000]));
    policy.evens_cores = plan.has_core_moves();
    options.policy = (pick(&[0, 1, 1]) == 1 || plan.has_rows()).then_some(policy);
    options.replace_after =
        Some(Duration::from_millis(pick(&[0, 100, 1_000]))).filter(|time| !time.is_zero());
    options.zone = (pick(&[0, 0, 1]) == 1).then(|| (node.0 % 3).to_string());
    options.region = plan.has_regions().then(|| format!("r{}", node.0 % 2));
    options.client_patience = Some(Duration::from_millis(pick(&[40, 300, 5_000])));
    options
}
