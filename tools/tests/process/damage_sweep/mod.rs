//! Every kind of file of a node, damaged in every way. `docs/internals/development.md` has the commands.
//!
//! The latest acknowledged writes are only on the *victim* and on an *intact* node that is down. The third node *lags*, so it can form
//! a quorum with a victim that does not know what it has lost.
//!
//! | module | job |
//! |---|---|
//! | `kinds`, `fields` | the files of a data directory, and their metadata; a new kind of file is added there |
//! | `cases` | the damages, and the losses that no node can detect by itself |
//! | `fixture`, `image`, `model` | the three directories that each case starts from, and what was written to them |
//! | `rows` | the nodes and the client of a `logdrive-db` program |
//! | `trial` | one case, and the outcomes that are allowed |

mod cases;
mod fields;
mod fixture;
mod image;
mod kinds;
mod model;
pub(super) mod rows;
mod trial;

use std::collections::BTreeMap;
use std::sync::Mutex;

use logdrive_shard::Random;
use logdrive_testkit_base::wait::now;
use logdrive_testkit_processes::Cluster;

use cases::Case;
use fixture::Fixture;
use kinds::Store;

/// The cases per store of the Redis server in an ordinary test run, whatever `LOGDRIVE_SWEEPS` says.
const SAMPLE: u64 = 12;
/// The same for ordered rows.
const SAMPLE_OF_ROWS: [&str; 4] = [
    "ordered/stopped/nothing/deleted",
    "ordered/stopped/rows-tables-dir/deleted",
    "ordered/stopped/loaded-table/flipped-data.payload",
    "ordered/running/journal/deleted",
];

#[test]
#[ignore = "long"]
fn damaged_node_serves_right_data_or_refuses_to_start() {
    super::library::serve_if_child(rows::server);
    let selection = Selection::from_environment();
    let mut results = Vec::new();
    for store in [Store::Memory, Store::Disk, Store::Ordered] {
        let mut cluster = fixture::start_cluster(store);
        let fixture = Fixture::build(store, &mut cluster);
        let mut cases = cases::all(&fixture);
        let count = cases.len();
        if store == Store::Ordered && selection.is_ordinary {
            cases.retain(|case| SAMPLE_OF_ROWS.contains(&case.name.as_str()));
            assert_eq!(cases.len(), SAMPLE_OF_ROWS.len(), "a case of the sample does not exist");
        }
        let cases = selection.choose(cases);
        println!("running {} of the {count} cases of this store", cases.len());
        results.extend(run(&fixture, &cluster, &cases, selection.jobs));
    }
    assert!(!results.is_empty(), "LOGDRIVE_DAMAGE selects no case");
    results.sort();
    let (mut counts, mut failures) = (BTreeMap::<&str, u32>::new(), String::new());
    for (name, result) in &results {
        *counts.entry(result.as_deref().unwrap_or("FAILED")).or_default() += 1;
        failures.extend(result.as_ref().err().map(|faults| format!("{name}: {faults}\n")));
    }
    println!("{} cases: {counts:#?}", results.len());
    assert!(failures.is_empty(), "to repeat a case, set LOGDRIVE_DAMAGE to its name:\n{failures}");
}

/// Returns each case's name, with its outcome or its faults.
fn run(
    fixture: &Fixture,
    cluster: &Cluster,
    cases: &[Case],
    jobs: u64,
) -> Vec<(String, Result<String, String>)> {
    let (queue, results) = (Mutex::new(cases.iter().zip(1..)), Mutex::new(Vec::new()));
    let next = || queue.lock().unwrap().next();
    let work = |mut cluster: Cluster| {
        while let Some((case, number)) = next() {
            let began = now();
            let result = trial::run(fixture, case, &mut cluster);
            let said = result
                .clone()
                .unwrap_or_else(|faults| format!("FAILED: {faults}\n{}", trial::evidence(&cluster)));
            println!("{number}/{} {} ({:.1?}): {said}", cases.len(), case.name, now() - began);
            results.lock().unwrap().push((case.name.clone(), result));
        }
    };
    std::thread::scope(|threads| {
        for cluster in (0..jobs).map(|_| cluster.prepare_sibling()) {
            threads.spawn(move || work(cluster));
        }
    });
    results.into_inner().unwrap()
}

struct Selection {
    /// `LOGDRIVE_DAMAGE` is not set.
    is_ordinary: bool,
    /// Alternatives, separated by commas. A name matches one if it contains each of its words.
    filter: String,
    sample: u64,
    seed: u64,
    /// The cases are divided into `slices` by their names, and only those of `slice` run. It counts from 1.
    slice: u64,
    slices: u64,
    jobs: u64,
}

impl Selection {
    fn from_environment() -> Selection {
        let number = |name: &str, default: u64| {
            std::env::var(name)
                .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is no number")))
        };
        let filter = std::env::var("LOGDRIVE_DAMAGE").ok();
        // A case mostly waits.
        let cpus = std::thread::available_parallelism().unwrap().get() as u64;
        let (sample, jobs) = if filter.is_some() { (u64::MAX, (6 * cpus).min(32)) } else { (SAMPLE, 3) };
        Selection {
            is_ordinary: filter.is_none(),
            filter: filter.filter(|filter| filter != "all").unwrap_or_default(),
            sample: number("LOGDRIVE_DAMAGE_SAMPLE", sample),
            seed: number("LOGDRIVE_DAMAGE_SEED", 1),
            slice: number("LOGDRIVE_DAMAGE_SLICE", 1),
            slices: number("LOGDRIVE_DAMAGE_SLICES", 1),
            jobs: number("LOGDRIVE_DAMAGE_JOBS", jobs),
        }
    }

    /// A case's rank depends only on its name and the seed, so a new case does not reshuffle the sample.
    fn choose(&self, mut cases: Vec<Case>) -> Vec<Case> {
        cases.retain(|case| {
            self.filter.split(',').any(|words| words.split_whitespace().all(|word| case.name.contains(word)))
        });
        cases.retain(|case| u64::from(crc32c::crc32c(case.name.as_bytes())) % self.slices + 1 == self.slice);
        cases.sort_by_cached_key(|case| {
            let name = u64::from(crc32c::crc32c(case.name.as_bytes()));
            (!case.kinds.is_empty(), Random::new(self.seed.rotate_left(32) ^ name).next_u64())
        });
        cases.truncate(self.sample as usize);
        cases
    }
}
