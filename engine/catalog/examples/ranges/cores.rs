//! One node's throughput by its number of cores. Its clients run on those cores, so they take no other CPU.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crossbeam_utils::CachePadded;
use logdrive::GroupId;
use logdrive::api::{PerGroup, ReadPolicy};
use logdrive::runtime::{CoreClient, Engine, Service, StartOptions};
use logdrive_catalog::{CatalogService, Options, Policy, RangeClient, WithCatalog};
use logdrive_rows::{Error, Machine, RowsMut, wire};
use logdrive_shard::Random;
use logdrive_store::OrderedStore;
use logdrive_testkit::launcher::lone_node;

use super::node::Result;
use super::rows::Rows;

const KEYS: u64 = 50_000;
const VALUE_BYTES: usize = 100;
/// The keys fill at least this many ranges.
const RANGES_MIN: u64 = 16;
const CLIENTS_PER_CORE: u64 = 1_024;
/// How often a client looks whether its load is on again.
const PAUSE: Duration = Duration::from_millis(100);

/// The same requests over ordered rows.
struct OnDisk;

impl Machine for OnDisk {
    fn apply(&self, key: &[u8], value: &[u8], rows: &mut RowsMut<'_>) -> std::result::Result<Vec<u8>, Error> {
        rows.put(key, value).map(|()| Vec::new())
    }

    fn query(
        &self,
        key: &[u8],
        _: &[u8],
        rows: &logdrive_rows::Rows<'_>,
    ) -> std::result::Result<Vec<u8>, Error> {
        Ok(rows.get(key)?.map_or(0, |value| value.len()).to_le_bytes().into())
    }
}

/// Half of the requests are linearizable reads, and half are writes, of any key.
async fn drive(core: CoreClient, client: RangeClient, number: u64, load: Arc<Load>) {
    let (mut random, served) = (Random::new(number), &load.served[usize::from(core.core().0)]);
    for turn in (number..).take_while(|_| !core.is_stopping()) {
        if !load.is_on.load(Relaxed) {
            core.sleep(PAUSE).await;
            continue;
        }
        let (key, deadline) = (random.below(KEYS).to_be_bytes(), Instant::now() + Duration::from_secs(10));
        let (is_read, value) = (turn % 2 == 0, [7; VALUE_BYTES]);
        let request = match (is_read, load.is_on_disk) {
            (true, false) => key.into(),
            (true, true) => wire::encode_query(&key, 0, &[]),
            (false, false) => [&key[..], &value].concat(),
            (false, true) => wire::encode_command(&key, 0, None, &value),
        };
        let result = match is_read {
            true => client.for_key(&key).read_by(ReadPolicy::Linearizable, request, deadline).await,
            false => client.for_key(&key).propose_by(request, deadline).await,
        };
        served.fetch_add(result.is_ok().into(), Relaxed);
    }
}

/// Compares one node of one core, one of `cores`, and as many independent nodes of one core. Those show what the machine allows.
/// All of them run from the start, and take turns under load, so that a machine whose speed drifts favours none.
pub(crate) fn compare(cores: u16, rounds: usize, is_on_disk: bool, policy: &Policy) -> Result<()> {
    let several = Loaded::start(cores, is_on_disk, policy.clone())?;
    let single =
        (0..cores).map(|_| Loaded::start(1, is_on_disk, policy.clone())).collect::<Result<Vec<_>>>()?;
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
    is_on_disk: bool,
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
    fn start(cores: u16, is_on_disk: bool, mut policy: Policy) -> Result<Loaded> {
        let dir = tempfile::TempDir::with_prefix_in("ranges-", ".")?;
        let mut settings = lone_node(dir.path(), 1)?;
        settings.cores = cores;
        let mut options = Options::for_key_ranges(&settings);
        policy.range_bytes_max = KEYS * VALUE_BYTES as u64 / RANGES_MIN;
        options.policy = Some(policy);
        let catalog = CatalogService::new(options);
        let load = Arc::new(Load {
            is_on: true.into(),
            is_on_disk,
            served: (0..cores).map(|_| Default::default()).collect(),
        });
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
        let mut start = StartOptions::default();
        start.services.push(service);
        let engine = if is_on_disk {
            let store = OrderedStore::new(logdrive_store::Options::new(dir.path().join("store")), OnDisk);
            Engine::start_on_disk_with_options(settings, WithCatalog::new(store), start)?
        } else {
            Engine::start_with_options(settings, |_| WithCatalog::new(PerGroup::<Rows>::default()), start)?
        };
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
