//! One node's throughput by its number of cores. Its clients run on those cores, so they take no other CPU.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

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

/// Half of the requests are linearizable reads, and half are writes, of any key.
async fn drive(core: CoreClient, client: RangeClient, number: u64, served: Arc<AtomicU64>) {
    let mut random = number;
    for turn in (number..).take_while(|_| !core.is_stopping()) {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let (key, deadline) =
            (((random >> 24) % KEYS).to_be_bytes(), Instant::now() + Duration::from_secs(10));
        let result = match turn % 2 {
            0 => client.for_key(&key).read_by(ReadPolicy::Linearizable, key.into(), deadline).await,
            _ => client.for_key(&key).propose_by([&key[..], &[7; VALUE_BYTES]].concat(), deadline).await,
        };
        served.fetch_add(result.is_ok().into(), Ordering::Relaxed);
    }
}

/// The requests per second once the ranges have split and spread: the median of `seconds` seconds.
pub(crate) fn throughput(cores: u16, seconds: usize, mut policy: Policy) -> Result<u64> {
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
    let counts = Vec::from_iter((0..cores).map(|_| Arc::new(AtomicU64::new(0))));
    let served = counts.clone();
    let service: Box<Service> = Box::new(move |core| {
        core.opt_out_of_glommio();
        core.spawn(catalog.service()(core.clone()));
        let (catalog, served) = (catalog.clone(), served[usize::from(core.core().0)].clone());
        Box::pin(async move {
            while catalog.directory().overview.is_none() && !core.is_stopping() {
                core.sleep(Duration::from_millis(10)).await;
            }
            let Ok(client) = catalog.client(core.client(GroupId(1))) else { return };
            for number in (0..CLIENTS_PER_CORE).map(|it| it + CLIENTS_PER_CORE * u64::from(core.core().0)) {
                core.spawn(drive(core.clone(), client.clone(), number, served.clone()));
            }
        })
    });
    let engine = Engine::start(settings, |_| WithCatalog::new(PerGroup::<Rows>::default()), vec![service])?;
    let layout = || Vec::from_iter(engine.dynamic_groups().into_iter().map(|it| (it, engine.core_of(it))));
    let mut before = Vec::new();
    while std::mem::replace(&mut before, layout()) != before || (before.len() as u64) < RANGES_MIN {
        std::thread::sleep(Duration::from_secs(4));
    }
    let total = || counts.iter().map(|count| count.load(Ordering::Relaxed)).sum::<u64>();
    let mut rates = Vec::from_iter((0..seconds).map(|_| {
        let (earlier, began) = (total(), Instant::now());
        std::thread::sleep(Duration::from_secs(1));
        ((total() - earlier) as f64 / began.elapsed().as_secs_f64()) as u64
    }));
    rates.sort_unstable();
    let on = |core| before.iter().filter(|(_, at)| at.is_some_and(|at| at.0 == core)).count();
    println!(
        "{cores} cores with {:?} dynamic groups: {rates:?} requests/s",
        Vec::from_iter((0..cores).map(on))
    );
    Ok(rates[seconds / 2])
}
