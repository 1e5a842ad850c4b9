//! One node's throughput by its number of cores. Its clients run on those cores, so they take no other CPU.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crossbeam_utils::CachePadded;
use logdrive::api::{PerGroup, ReadPolicy};
use logdrive::runtime::{CoreClient, Engine, NodeSettings, PeerAddress, Service};
use logdrive::{GroupId, NodeId};
use logdrive_catalog::{CatalogService, Options, Policy, RangeClient, WithCatalog};

use super::node::Result;
use super::rows::Rows;

const KEYS: u64 = 50_000;
const VALUE_BYTES: usize = 100;
/// The keys fill at least this many ranges.
const RANGES_MIN: u64 = 16;
const CLIENTS_PER_CORE: u64 = 1_024;
/// How often a client looks whether its load is on again.
const PAUSE: Duration = Duration::from_millis(100);

/// Half of the requests are linearizable reads, and half are writes, of any key.
async fn drive(core: CoreClient, client: RangeClient, number: u64, load: Arc<Load>) {
    let (mut random, served) = (number, &load.served[usize::from(core.core().0)]);
    for turn in (number..).take_while(|_| !core.is_stopping()) {
        if !load.is_on.load(Relaxed) {
            core.sleep(PAUSE).await;
            continue;
        }
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let (key, deadline) =
            (((random >> 24) % KEYS).to_be_bytes(), Instant::now() + Duration::from_secs(10));
        let result = match turn % 2 {
            0 => client.for_key(&key).read_by(ReadPolicy::Linearizable, key.into(), deadline).await,
            _ => client.for_key(&key).propose_by([&key[..], &[7; VALUE_BYTES]].concat(), deadline).await,
        };
        served.fetch_add(result.is_ok().into(), Relaxed);
    }
}

/// Compares one node of one core, one of `cores`, and as many independent nodes of one core. Those show what the machine allows.
/// All of them run from the start, and take turns under load, so that a machine whose speed drifts favours none.
pub(crate) fn compare(cores: u16, rounds: usize, policy: &Policy) -> Result<()> {
    let several = Loaded::start(cores, policy.clone())?;
    let single = (0..cores).map(|_| Loaded::start(1, policy.clone())).collect::<Result<Vec<_>>>()?;
    let mut ratios = [Vec::new(), Vec::new()];
    for _ in 0..rounds {
        let [one, shared, apart] = [&single[..1], std::slice::from_ref(&several), &single[..]].map(rate);
        println!(
            "requests/s: {one:.0} on one core, {shared:.0} on {cores}, {apart:.0} on {cores} independent nodes"
        );
        ratios[0].push(shared / one);
        ratios[1].push(apart / one);
    }
    let [shared, apart] = ratios.map(|mut ratios| {
        ratios.sort_unstable_by(f64::total_cmp);
        ratios[rounds / 2]
    });
    println!(
        "{cores} cores serve {shared:.2} times the requests of one, and independent nodes {apart:.2} times"
    );
    Ok(())
}

/// The requests per second of some nodes that are under load together.
fn rate(nodes: &[Loaded]) -> f64 {
    let served = || nodes.iter().flat_map(|node| &node.load.served).map(|it| it.load(Relaxed)).sum::<u64>();
    nodes.iter().for_each(|node| node.load.is_on.store(true, Relaxed));
    std::thread::sleep(PAUSE * 3);
    let (before, began) = (served(), Instant::now());
    std::thread::sleep(Duration::from_secs(1));
    let rate = (served() - before) as f64 / began.elapsed().as_secs_f64();
    nodes.iter().for_each(|node| node.load.is_on.store(false, Relaxed));
    rate
}

struct Load {
    is_on: AtomicBool,
    /// By core.
    served: Vec<CachePadded<AtomicU64>>,
}

/// A node with its clients.
struct Loaded {
    load: Arc<Load>,
    _engine: Engine,
    _dir: tempfile::TempDir,
}

impl Loaded {
    /// Returns once the ranges have split and spread, with the load off.
    fn start(cores: u16, mut policy: Policy) -> Result<Loaded> {
        let (dir, listener) =
            (tempfile::Builder::new().prefix("ranges-").tempdir_in(".")?, TcpListener::bind("127.0.0.1:0")?);
        let address = listener.local_addr()?;
        let nodes = vec![PeerAddress { node: NodeId(1), peer: address.to_string(), client: String::new() }];
        let mut settings = NodeSettings::new(0x7a26, NodeId(1), dir.path().join("node"), address, nodes, 1);
        (settings.listener, settings.bootstrap, settings.cores) = (Some(Arc::new(listener)), true, cores);
        let mut options = Options::for_key_ranges(&settings);
        policy.range_bytes_max = KEYS * VALUE_BYTES as u64 / RANGES_MIN;
        options.policy = Some(policy);
        let catalog = CatalogService::new(options);
        let load =
            Arc::new(Load { is_on: true.into(), served: (0..cores).map(|_| Default::default()).collect() });
        let shared = load.clone();
        let service: Box<Service> = Box::new(move |core| {
            core.opt_out_of_glommio();
            core.spawn(catalog.service()(core.clone()));
            let (catalog, load) = (catalog.clone(), shared.clone());
            Box::pin(async move {
                while catalog.directory().overview.is_none() && !core.is_stopping() {
                    core.sleep(Duration::from_millis(10)).await;
                }
                let Ok(client) = catalog.client(core.client(GroupId(1))) else { return };
                for number in (0..CLIENTS_PER_CORE).map(|it| it + CLIENTS_PER_CORE * u64::from(core.core().0))
                {
                    core.spawn(drive(core.clone(), client.clone(), number, load.clone()));
                }
            })
        });
        let engine =
            Engine::start(settings, |_| WithCatalog::new(PerGroup::<Rows>::default()), vec![service])?;
        let layout =
            || Vec::from_iter(engine.dynamic_groups().into_iter().map(|it| (it, engine.core_of(it))));
        let mut before = Vec::new();
        while std::mem::replace(&mut before, layout()) != before || (before.len() as u64) < RANGES_MIN {
            std::thread::sleep(Duration::from_secs(4));
        }
        load.is_on.store(false, Relaxed);
        let on = |core| before.iter().filter(|(_, at)| at.is_some_and(|at| at.0 == core)).count();
        println!("a node has {:?} dynamic groups by core", Vec::from_iter((0..cores).map(on)));
        Ok(Loaded { load, _engine: engine, _dir: dir })
    }
}
