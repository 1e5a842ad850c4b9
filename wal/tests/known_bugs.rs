//! Bugs that logs and disks have shipped before.

use crate::common::logs::{Log, append_each, finish_read, new_log, reopen, reopen_told, seeded_log, tick};
use crate::common::{batches, header, payload, settle, small};
use logdrive_wal::{
    AppendError, DamageKind, Fault, FaultKind, Health, OpKind, Options, ReadError, SimDisk, StreamId,
    StreamSlot, Ticket, Wal,
};

fn put(wal: &mut Log, slot: StreamSlot, index: u64, len: usize) -> Ticket {
    wal.append(slot, header(index), &payload(0, index, len)).unwrap()
}

#[test]
fn nothing_is_acknowledged_after_failed_write() {
    let (mut wal, device) = new_log(small());
    let model = append_each(&mut wal, 1, 1..=3, 100, &mut 0);
    device.inject(Fault::next(OpKind::Write, FaultKind::Errno(libc::EIO)));
    let slot = wal.stream(StreamId(1));
    let acknowledged = wal.durable();
    put(&mut wal, slot, 4, 100);
    wal.submit(1);
    wal.poll(1);
    assert!(matches!(wal.health(), Health::Poisoned(error) if error.errno == libc::EIO));
    for now in 2..10 {
        assert!(matches!(wal.append(slot, header(5), b"later"), Err(AppendError::Poisoned(_))));
        assert!(matches!(wal.put_state(slot, b"later"), Err(AppendError::Poisoned(_))));
        assert!(matches!(wal.admit(1), Err(AppendError::Poisoned(_))));
        wal.submit(now);
        wal.poll(now);
    }
    assert_eq!(wal.durable(), acknowledged);
    drop(wal);
    assert_eq!(reopen(&device, small()).1, model);
}

#[test]
fn failed_sync_of_new_segment_is_not_retried() {
    let (mut wal, device) = new_log(small());
    device.inject(Fault::next(OpKind::Sync, FaultKind::Errno(libc::EIO)));
    let slot = wal.stream(StreamId(1));
    let mut now = 0;
    for index in 1.. {
        // Crossing into the segment that was ready starts to prepare another one.
        if wal.append(slot, header(index), &[7; 4000]).is_err() {
            break;
        }
        tick(&mut wal, &mut now, 1000);
        assert!(index < 100);
    }
    assert!(matches!(wal.health(), Health::Poisoned(error) if error.op == "sync"));
}

#[test]
fn failed_write_poisons_log_even_if_next_write_completed() {
    let (mut wal, device) = new_log(small());
    let slot = wal.stream(StreamId(1));
    wal.disk().hold();
    device.inject(Fault::next(OpKind::Write, FaultKind::Errno(libc::EIO)));
    for index in 1..=2 {
        put(&mut wal, slot, index, 10);
        wal.submit(1);
    }
    // The second completes first, then the first fails.
    assert!(wal.disk().run_at(1) && wal.disk().run_at(0));
    wal.poll(2);
    assert_eq!(wal.durable(), Ticket(0));
    assert!(matches!(wal.health(), Health::Poisoned(_)));
}

#[test]
fn new_segment_is_durable_only_after_old_segment_and_header() {
    let (mut wal, device) = new_log(small());
    let slot = wal.stream(StreamId(1));
    // Fill the segment until one more batch crosses into the next.
    let mut index = 0;
    let mut now = 0;
    let first = device.list()[0].0.clone();
    while batches(&device).iter().map(|(_, offset, _)| *offset).max().unwrap_or(0) < (64 << 10) - 3 * 4096 {
        index += 1;
        put(&mut wal, slot, index, 4000);
        settle(&mut wal, &mut now);
    }
    wal.disk().release();
    wal.disk().run();
    wal.poll(now);
    let before = wal.durable();
    wal.disk().hold();
    for step in 1..=3 {
        put(&mut wal, slot, index + step, 4000);
        wal.submit(now);
    }
    let log_writes = |wal: &mut Log| -> Vec<(usize, String, Option<u64>)> {
        let list = wal.disk().under_way().into_iter().enumerate();
        let list = list.filter(|(_, (kind, name, _))| *kind == OpKind::Write && name.ends_with(".seg"));
        list.map(|(place, (_, name, offset))| (place, name, offset)).collect()
    };
    let writes = log_writes(&mut wal);
    assert!(writes.iter().any(|(_, name, _)| *name == first), "{writes:?}");
    let header_at = writes.iter().position(|(_, name, offset)| *name != first && *offset == Some(0)).unwrap();
    assert!(writes.len() > header_at + 1, "a batch follows the header: {writes:?}");
    // The batch behind the header first, then the header, last the batches of the old segment.
    for _ in 0..writes.len() - header_at - 1 {
        let last = log_writes(&mut wal).last().unwrap().0;
        wal.disk().run_at(last);
        wal.poll(now);
        assert_eq!(wal.durable(), before);
    }
    let place = log_writes(&mut wal).last().unwrap().0;
    wal.disk().run_at(place);
    wal.poll(now);
    assert_eq!(wal.durable(), before, "the old segment is not durable yet");
    wal.disk().run();
    wal.poll(now);
    assert_eq!(wal.durable(), wal.last_ticket());
    // What was acknowledged includes the new name in the directory.
    drop(wal.into_disk().power_loss());
    assert_eq!(reopen(&device, small()).1.entries[&1].len() as u64, index + 3);
}

#[test]
fn old_batches_in_recycled_segment_are_not_replayed() {
    let (mut wal, device) = new_log(small());
    let slot = wal.stream(StreamId(1));
    append_each(&mut wal, 1, 1..=60, 3900, &mut 0);
    wal.compact(slot, 60).unwrap();
    let mut now = 1_000_000_000;
    for index in 61..=106 {
        put(&mut wal, slot, index, 3900);
        now += 20_000_000;
        settle(&mut wal, &mut now);
        wal.submit(now);
        wal.poll(now);
    }
    assert!(wal.stats().segments_recycled > 0);
    let current = batches(&device).pop().unwrap();
    let bytes = device.read_file(&current.0).unwrap();
    let stale = bytes[current.1 as usize + 8192..].chunks(4096).any(|block| block.starts_with(b"LDB2"));
    assert!(stale, "the segment holds batches of its former life behind the new ones");
    drop(wal.into_disk().power_loss());
    let (_, found) = reopen(&device, small());
    assert_eq!(found.entries[&1].keys().copied().collect::<Vec<_>>(), (61..=106).collect::<Vec<_>>());
}

#[test]
fn bit_flip_in_acknowledged_data_is_reported_without_truncation() {
    let (mut wal, device) = new_log(small());
    let model = append_each(&mut wal, 1, 1..=30, 5000, &mut 0);
    wal.close(1).unwrap();
    let places = batches(&device);
    assert_eq!(places.len(), 30);
    // The last one as well: the mark knows of it.
    for (number, (name, offset, len)) in places.iter().enumerate() {
        for at in [0u64, 5, 9, 17, 33, 37, 49, 66, 100, u64::from(*len) / 2, u64::from(*len) - 1] {
            let copy = device.copy(number as u64);
            copy.flip(name, offset + at, 0x10);
            let (mut wal, told) = reopen_told(&copy, small());
            let what = format!("batch {number}, byte {at}");
            let index = number as u64 + 1;
            // A flipped bit of the header or of the repeated directory alone costs nothing.
            let lost = at >= 100;
            assert_eq!(told.missing(&model, &what), usize::from(lost), "{what}");
            let expected: &[(u64, u64, u64)] = if lost { &[(1, index, index)] } else { &[] };
            assert_eq!(told.damaged, expected, "{what}");
            assert!(told.in_doubt.is_empty() && !told.unknown, "{what}");
            let damage = &wal.recovered().damage;
            assert_eq!((damage.len(), &damage[0].segment, damage[0].offset), (1, name, *offset), "{what}");
            assert!(damage[0].is_exact, "{what}");
            let slot = wal.stream(StreamId(1));
            assert_eq!(wal.entries(slot), Some((1, 30)), "{what}");
        }
    }
    assert_eq!(reopen(&device, small()).1, model);
}

#[test]
fn damaged_segment_header_is_reported_and_loses_nothing() {
    let (mut wal, device) = new_log(small());
    let model = append_each(&mut wal, 1, 1..=40, 3900, &mut 0);
    wal.close(1).unwrap();
    for number in [0, 20, 39] {
        let name = batches(&device)[number].0.clone();
        for damage in ["checksum", "magic", "zeros"] {
            let copy = device.copy(number as u64);
            let _ = match damage {
                "checksum" => copy.flip(&name, 41, 1),
                "magic" => copy.flip(&name, 0, 1),
                _ => copy.overwrite(&name, 0, &[0; 4096]),
            };
            let (wal, told) = reopen_told(&copy, small());
            assert_eq!(told.streams, model, "{name}, {damage}");
            assert!(told.is_calm());
            let found = &wal.recovered().damage;
            assert_eq!((found.len(), &found[0].segment, found[0].kind), (1, &name, DamageKind::Header));
        }
    }
}

#[test]
fn read_of_damaged_bytes_fails_and_log_keeps_running() {
    let (mut wal, device) = new_log(small());
    append_each(&mut wal, 1, 1..=10, 3000, &mut 0);
    let (name, offset, _) = batches(&device)[4].clone();
    device.flip(&name, offset + 1000, 2);
    let slot = wal.stream(StreamId(1));
    let mut read = |first, last| {
        wal.read(9, slot, first, last, u32::MAX);
        finish_read(&mut wal, 1).result
    };
    assert_eq!(read(1, 4).unwrap().len(), 4);
    match read(1, 10) {
        Err(ReadError::Corrupt { segment, expected_crc, found_crc, .. }) => {
            assert_eq!(segment, name);
            assert_ne!(expected_crc, found_crc);
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(read(6, 10).unwrap().len(), 5);
    assert_eq!(*wal.health(), Health::Running);
}

#[test]
fn misplaced_batch_is_reported_as_misdirected_write() {
    let (mut wal, device) = new_log(small());
    append_each(&mut wal, 1, 1..=12, 3000, &mut 0);
    let places = batches(&device);
    let bytes = device.read_file(&places[2].0).unwrap();
    let batch = bytes[places[2].1 as usize..places[2].1 as usize + 4096].to_vec();
    let (name, offset, _) = places[7].clone();
    device.overwrite(&name, offset, &batch);
    // A reader of the single record notices, too: the record is valid, and belongs elsewhere.
    let slot = wal.stream(StreamId(1));
    wal.read(1, slot, 8, 8, 4096);
    let done = finish_read(&mut wal, 1);
    assert!(matches!(done.result, Err(ReadError::Corrupt { .. })), "{done:?}");
    let mut now = 1;
    append_each(&mut wal, 1, 13..=13, 100, &mut now);
    drop(wal);
    let (wal, told) = reopen_told(&device, small());
    assert_eq!(told.damaged, [(1, 8, 8)]);
    let damage = &wal.recovered().damage;
    assert_eq!((damage[0].offset, damage[0].kind), (offset, DamageKind::Misdirected));
}

#[test]
fn concurrent_writes_are_acknowledged_in_order() {
    let (mut wal, _) = new_log(Options { writes_in_flight: 4, ..small() });
    let slot = wal.stream(StreamId(1));
    wal.disk().hold();
    let mut tickets = Vec::new();
    for index in 1..=6 {
        tickets.push(put(&mut wal, slot, index, 10));
        wal.submit(index);
    }
    // Four are under way; the rest share a batch that goes on growing.
    assert_eq!(wal.disk().in_flight(), 4);
    assert_eq!(tickets[4], tickets[5]);
    assert!(wal.backlog_bytes() > 0);
    for place in [3, 2, 1] {
        wal.disk().run_at(place);
        wal.poll(10);
        assert_eq!(wal.durable(), Ticket(0));
    }
    wal.disk().run_at(0);
    wal.poll(11);
    assert_eq!(wal.durable(), tickets[3]);
    assert_eq!(wal.oldest_write_nanos(), None);
    wal.submit(12);
    assert_eq!(wal.oldest_write_nanos(), Some(12));
    wal.disk().run();
    wal.poll(13);
    assert_eq!((wal.durable(), wal.last_write_nanos()), (tickets[5], Some(13)));
}

#[test]
fn entry_takes_few_bytes_of_memory() {
    let options = Options { budget_bytes: 512 << 20, segment_bytes: 8 << 20, ..small() };
    let (mut wal, _) = new_log(options);
    let slots: Vec<StreamSlot> = (0..1024).map(|id| wal.stream(StreamId(id))).collect();
    let mut now = 0;
    let count = 600;
    for index in 1..=count {
        for slot in &slots {
            wal.append(*slot, header(index), &[1; 16]).unwrap();
        }
        settle(&mut wal, &mut now);
    }
    let per_entry = wal.index_bytes() as f64 / (count * 1024) as f64;
    assert!(per_entry <= 7.0, "{per_entry} bytes per entry");
}

#[test]
fn stale_batch_after_truncated_tail_is_not_replayed() {
    let (mut wal, device) = new_log(small());
    let mut model = append_each(&mut wal, 1, 1..=3, 100, &mut 0);
    let slot = wal.stream(StreamId(1));
    wal.disk().hold();
    for index in 4..=5 {
        put(&mut wal, slot, index, 100);
        wal.submit(1);
    }
    // Batch n is under way and never lands; n + 1 behind it is complete.
    assert!(wal.disk().run_at(1));
    let disk = wal.into_disk();
    drop(disk.power_loss());
    // Whatever became of batch n, it is not there now.
    let torn = batches(&device).iter().find(|(_, offset, _)| *offset == 4096 * 4).cloned();
    if let Some((name, offset, _)) = torn {
        device.overwrite(&name, offset, &[0; 4096]);
    }
    let (mut wal, found) = reopen(&device, small());
    assert_eq!(found, model);
    // A new batch n of the same size.
    let slot = wal.stream(StreamId(1));
    let new = payload(9, 4, 100);
    wal.append(slot, header(4), &new).unwrap();
    model.append(1, header(4), &new);
    let mut now = 2;
    settle(&mut wal, &mut now);
    drop(wal.into_disk().power_loss());
    assert_eq!(reopen(&device, small()).1, model);
}

#[test]
fn batch_with_wrong_predecessor_ends_log() {
    // Two runs that differ in one batch with the same segment, offset and size.
    let life = |text: &[u8]| {
        let (mut wal, device) = new_log(small());
        let slot = wal.stream(StreamId(1));
        let mut now = 0;
        for (index, payload) in [b"one".as_slice(), text, b"three"].into_iter().enumerate() {
            wal.append(slot, header(index as u64 + 1), payload).unwrap();
            settle(&mut wal, &mut now);
        }
        drop(wal);
        device
    };
    let (old, new) = (life(b"old"), life(b"new"));
    let (name, offset, _) = batches(&old)[2].clone();
    let stale = old.read_file(&name).unwrap()[offset as usize..offset as usize + 4096].to_vec();
    new.overwrite(&name, offset, &stale);
    let (wal, found) = reopen(&new, small());
    let payloads: Vec<_> = found.entries[&1].values().map(|(_, _, p)| p.as_slice()).collect();
    assert_eq!(payloads, [b"one".as_slice(), b"new"]);
    assert_eq!(wal.recovered().cut, Some((name, offset)));
}

#[test]
fn late_write_from_killed_process_changes_nothing() {
    for seed in 0..200 {
        let (mut wal, device) = seeded_log(seed, small());
        let base = append_each(&mut wal, 1, 1..=3, 100, &mut 0);
        let slot = wal.stream(StreamId(1));
        wal.disk().hold();
        for index in 4..=6 {
            put(&mut wal, slot, index, 100);
            wal.submit(1);
        }
        // Three writes are under way when the process dies; they land at once, later, or never.
        drop(wal.into_disk().crash_kill());
        let (mut wal, found) = reopen(&device, small());
        let recovered = found.entries[&1].len() as u64;
        assert!((3..=6).contains(&recovered));
        let mut model = base;
        for index in 4..=recovered {
            model.append(1, header(index), &payload(0, index, 100));
        }
        assert_eq!(found, model);
        let slot = wal.stream(StreamId(1));
        for index in recovered + 1..=recovered + 4 {
            let new = payload(77, index, 100);
            wal.append(slot, header(index), &new).unwrap();
            model.append(1, header(index), &new);
            let mut now = 2;
            settle(&mut wal, &mut now);
        }
        drop(wal.into_disk().power_loss());
        assert_eq!(reopen(&device, small()).1, model, "seed {seed}");
    }
}

#[test]
fn recovery_flushes_cached_data_before_using_it() {
    let mut unacknowledged_came_back = 0;
    for seed in 0..100 {
        let (mut wal, device) = seeded_log(seed, small());
        append_each(&mut wal, 1, 1..=2, 100, &mut 0);
        let slot = wal.stream(StreamId(1));
        wal.disk().hold();
        put(&mut wal, slot, 3, 100);
        wal.submit(1);
        drop(wal.into_disk().crash_kill());
        // The write may have reached the device's cache, where recovery sees it.
        let (wal, found) = reopen(&device, small());
        unacknowledged_came_back += u32::from(found.entries[&1].len() == 3);
        drop(wal.into_disk().power_loss());
        assert_eq!(reopen(&device, small()).1, found, "seed {seed}");
    }
    assert!(unacknowledged_came_back > 0);
}

#[test]
fn small_batch_lingers_during_write_if_configured() {
    let (mut wal, _) = new_log(Options { batch_bytes_min: 8 << 10, segment_bytes: 1 << 20, ..small() });
    let slot = wal.stream(StreamId(1));
    // Writes take 160 us here.
    let mut now = 0;
    for index in 1..=64 {
        wal.disk().hold();
        put(&mut wal, slot, index, 10);
        wal.submit(now);
        assert_eq!(wal.disk().in_flight(), 1, "nothing is under way: it goes at once");
        now += 160_000;
        wal.disk().run();
        wal.poll(now);
    }
    put(&mut wal, slot, 65, 10);
    wal.submit(now);
    put(&mut wal, slot, 66, 10);
    wal.submit(now + 20_000);
    assert_eq!(wal.disk().in_flight(), 1, "the second waits");
    wal.submit(now + 100_000);
    assert_eq!(wal.disk().in_flight(), 2, "half a write later it goes");
    for index in 67..=80 {
        put(&mut wal, slot, index, 700);
    }
    wal.submit(now + 110_000);
    assert_eq!(wal.disk().in_flight(), 3, "a large one goes at once");
}

#[test]
fn long_turn_submits_early_to_keep_disk_busy() {
    let options = Options { segment_bytes: 2 << 20, batch_bytes_max: 256 << 10, ..small() };
    let (mut wal, _) = new_log(options);
    let slot = wal.stream(StreamId(1));
    let (mut index, mut now) = (0, 0);
    // Returns the number of early submits in a turn, and the writes in flight at its end.
    let mut turn = |wal: &mut Wal<SimDisk>, entries: u64| {
        let mut asked = 0;
        wal.disk().hold();
        for _ in 0..entries {
            index += 1;
            now += 1_000;
            put(wal, slot, index, 1000);
            if wal.wants_submit() {
                asked += 1;
                wal.submit(now);
            }
        }
        wal.submit(now);
        let in_flight = wal.disk().in_flight();
        while wal.durable() < wal.last_ticket() {
            wal.disk().run();
            wal.poll(now);
            wal.submit(now);
        }
        (asked, in_flight)
    };
    assert_eq!(turn(&mut wal, 40), (0, 1), "nobody knows yet how long turns are");
    for _ in 0..5 {
        assert_eq!(turn(&mut wal, 40), (1, 2));
    }
    assert_eq!(turn(&mut wal, 5), (0, 1), "a small one is no two writes");
    // A share of that would be too small for a write.
    assert_eq!(turn(&mut wal, 7), (0, 1));
    // A long turn submits early to the idle disk; after that, one write at a time keeps up.
    turn(&mut wal, 250);
    assert_eq!(turn(&mut wal, 250), (1, 2));
}

#[test]
fn disk_bound_log_overlaps_writes() {
    let options = Options { segment_bytes: 4 << 20, batch_bytes_max: 256 << 10, ..small() };
    let (mut wal, _) = new_log(options);
    let slot = wal.stream(StreamId(1));
    let (mut index, mut now) = (0, 0);
    // A write takes two turns, so two are always in flight.
    wal.disk().set_latency(190_000..190_001);
    for _ in 0..300 {
        for _ in 0..20 {
            index += 1;
            put(&mut wal, slot, index, 1000);
        }
        wal.submit(now);
        now += 100_000;
        wal.disk().advance(now);
        wal.poll(now);
    }
    assert!(wal.durable() < wal.last_ticket());
    for _ in 0..60 {
        index += 1;
        put(&mut wal, slot, index, 1000);
        assert!(!wal.wants_submit(), "not worth a write yet");
    }
    for _ in 0..10 {
        index += 1;
        put(&mut wal, slot, index, 1000);
    }
    assert!(wal.wants_submit(), "64 KiB, while another is under way");
}

#[test]
fn full_batch_is_submitted_as_soon_as_a_write_completes() {
    let options =
        Options { segment_bytes: 1 << 20, batch_bytes_max: 16 << 10, writes_in_flight: 2, ..small() };
    let (mut wal, _) = new_log(options);
    let slot = wal.stream(StreamId(1));
    wal.disk().hold();
    for index in 1..=100 {
        put(&mut wal, slot, index, 1000);
    }
    wal.submit(0);
    assert_eq!(wal.disk().in_flight(), 2);
    let waiting = wal.backlog_bytes();
    wal.disk().run();
    wal.disk().hold();
    // Between two turns, while the owner does something else.
    wal.poll(0);
    assert_eq!(wal.disk().in_flight(), 2, "two more");
    assert!(wal.backlog_bytes() < waiting, "{} of {waiting}", wal.backlog_bytes());
    for _ in 0..4 {
        wal.disk().run();
        wal.poll(0);
    }
    assert!(wal.durable() < wal.last_ticket() && wal.disk().in_flight() == 0, "the open one may still grow");
    wal.submit(0);
    wal.disk().run();
    wal.poll(0);
    assert_eq!(wal.durable(), wal.last_ticket());
}
