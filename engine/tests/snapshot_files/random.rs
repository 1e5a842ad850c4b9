//! Random work on a disk that corrupts, loses and misdirects writes, and crashes. A read that completes
//! always returns what was written.

use logdrive::snapshot::{Compression, SnapshotFileSettings};
use logdrive_shard::{GroupId, Random};
use logdrive_testkit_base::sweep::sweep;
use logdrive_wal::{Fault, FaultKind, OpKind, SimDisk};

use super::common::{Bench, meta, settings, sim, state};

fn fault(random: &mut Random) -> Fault {
    let (at, number) = (random.below(5000) as u32, random.below(8) as u32);
    let kinds = [OpKind::Write, OpKind::Read];
    let (on, what) = match random.below(10) {
        0 => (OpKind::Write, FaultKind::Lost),
        1 => (OpKind::Write, FaultKind::Torn { sectors: random.below(u64::MAX), errno: 0 }),
        2 => (kinds[number as usize % 2], FaultKind::Flip { at, mask: 1 << number }),
        3 => (kinds[number as usize % 2], FaultKind::Garbage { sector: number, seed: at }),
        4 => (kinds[number as usize % 2], FaultKind::Misdirected { block: number }),
        5 => (OpKind::Read, FaultKind::Stale),
        6 => (OpKind::Sync, FaultKind::Forgets(libc::EIO)),
        7 => (kinds[number as usize % 2], FaultKind::Short(512 * number)),
        8 => (OpKind::Rename, FaultKind::Errno(libc::EIO)),
        _ => (OpKind::Read, FaultKind::Errno(libc::EIO)),
    };
    Fault::at(on, random.below(12) as u32, what)
}

/// Loads and checks a group's newest loadable snapshot.
fn load(bench: &mut Bench<SimDisk>, group: u64, place: &str) -> bool {
    while let Ok(Some(header)) = bench.store.newest(GroupId(group), 0) {
        let header = header.clone();
        let index = header.index.0;
        if let Ok(read) = bench.read(header.id) {
            let content = state(group, index, (index * 997 % 20_000) as usize);
            assert!(read == (meta(group, index).sessions, content), "{place}: group {group} index {index}");
            return true;
        }
    }
    false
}

#[test]
fn random_disk_faults_never_load_wrong_data() {
    let seeds =
        std::env::var("LOGDRIVE_SNAPSHOT_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(sweep(150));
    let (mut loaded, mut refused) = (0, 0);
    for seed in 0..seeds {
        let mut random = Random::new(seed);
        let compression = [Compression::Off, Compression::Lz4][seed as usize % 2];
        let settings = SnapshotFileSettings { compression, id_seed: seed, ..settings() };
        let mut bench = Bench::open(sim(seed), settings.clone());
        for step in 1..=12 {
            let place = format!("seed {seed}, step {step}");
            let device = bench.store.disk().device();
            if random.below(3) == 0 {
                device.inject(fault(&mut random));
            }
            let (group, index) = (1 + random.below(2), step * 10);
            let content = state(group, index, (index * 997 % 20_000) as usize);
            let written = bench.write(meta(group, index), &content);
            if random.below(3) == 0
                && let Ok(id) = written
                && bench.store.header(id).is_some()
            {
                bench.read(id).ok();
            }
            if random.below(4) == 0 {
                drop(bench);
                if random.below(2) == 0 {
                    device.power_loss();
                }
                device.clear_faults();
                let settings = SnapshotFileSettings { id_seed: seed << 8 | step, ..settings.clone() };
                bench = Bench::open(device.open().unwrap(), settings);
                let left = device.list();
                assert!(left.iter().all(|(name, _)| name.ends_with(".snapshot")), "{place}: {left:?}");
            }
            for group in [1, 2] {
                *(if load(&mut bench, group, &place) { &mut loaded } else { &mut refused }) += 1;
            }
        }
    }
    assert!(loaded > 4 * refused, "{loaded} loaded, {refused} not");
}
