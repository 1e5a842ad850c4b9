use std::collections::BTreeMap;

use logdrive_shard::{LogIndex, Random};
use logdrive_wal::StreamSlot;

use super::*;

fn states(count: u32) -> Vec<SlotState> {
    (0..count).map(|n| SlotState::new(StreamSlot(n), 1, LogIndex(0))).collect()
}

fn payload(random: &mut Random) -> Vec<u8> {
    let len = match random.below(20) {
        0 => random.below(100_000),
        1..5 => 0,
        _ => random.below(600),
    };
    let byte = random.next_u64() as u8;
    vec![byte; len as usize]
}

/// The cache agrees with plain maps under any mix of pushing, releasing, truncating and evicting. Eviction removes a prefix of each
/// group.
#[test]
fn agrees_with_plain_maps() {
    for seed in 0..8 {
        let mut random = Random::new(seed);
        let mut states = states(16);
        let mut cache = EntryCache::new(300_000);
        let mut model: Vec<BTreeMap<u64, Vec<u8>>> = vec![BTreeMap::new(); 16];
        let mut last = [0_u64; 16];
        for step in 0..20_000 {
            if step % 500 == 0 {
                cache.free_spare_buffers();
            }
            let slot = random.below(16) as usize;
            let hot = &mut states[slot];
            match random.below(10) {
                0..6 => {
                    last[slot] += 1;
                    let bytes = payload(&mut random);
                    cache.push(&mut hot.window, slot as u32, last[slot], EntryKind::Payload, &bytes);
                    model[slot].insert(last[slot], bytes);
                    if cache.is_over() {
                        cache.evict(&mut states);
                    }
                }
                6..9 => {
                    let done = last[slot].saturating_sub(random.below(8));
                    cache.release(&mut hot.window, done);
                    model[slot].retain(|&index, _| index >= done);
                }
                _ => {
                    let from = last[slot].saturating_sub(random.below(4)) + 1;
                    cache.truncate(&mut hot.window, from);
                    model[slot].retain(|&index, _| index < from);
                    last[slot] = from - 1;
                }
            }
            assert!(cache.bytes() <= 300_000 + 100_000, "the bound, and the newest chunk on top");
            let window = &states[slot].window;
            let first = window.first().unwrap_or(last[slot] + 1);
            model[slot].retain(|&index, _| index >= first);
            assert_eq!(model[slot].len() as u64, last[slot] + 1 - first);
            for (&index, bytes) in &model[slot] {
                let (_, found) = cache.get(window, index).expect("cached");
                assert_eq!(found, bytes);
                assert_eq!(cache.len_of(window, index), Some(bytes.len() as u32));
            }
            assert!(cache.get(window, last[slot] + 1).is_none());
        }
        assert!(cache.evictions() > 0);
    }
}

#[test]
fn early_release_keeps_cache_small() {
    let mut states = states(1024);
    let mut cache = EntryCache::new(64 << 20);
    for index in 1..200 {
        for (slot, hot) in states.iter_mut().enumerate() {
            cache.release(&mut hot.window, index);
            cache.push(&mut hot.window, slot as u32, index, EntryKind::Payload, &[1; 128]);
        }
    }
    assert!(cache.bytes() <= 512 << 10, "{} bytes for 1,024 live entries of 128", cache.bytes());
    assert_eq!(cache.evictions(), 0);
}

#[test]
fn empty_entries_do_not_grow_chunk_without_bound() {
    let mut states = states(2);
    let mut cache = EntryCache::new(1 << 20);
    cache.push(&mut states[0].window, 0, 1, EntryKind::Payload, b"stays");
    for index in 1..100_000 {
        cache.release(&mut states[1].window, index);
        cache.push(&mut states[1].window, 1, index, EntryKind::Empty, &[]);
    }
    assert!(cache.chunks.iter().all(|chunk| chunk.data.len() <= CHUNK_BYTES));
    assert!(cache.chunks.len() <= 3, "chunks are used again: {}", cache.chunks.len());
    assert_eq!(cache.get(&states[0].window, 1), Some((EntryKind::Payload, &b"stays"[..])));
}

#[test]
fn shared_payload_outlives_truncation_and_eviction() {
    let mut states = states(1);
    let mut cache = EntryCache::new(1 << 20);
    let mut in_frames = Vec::new();
    for byte in 0..4 {
        cache.push(&mut states[0].window, 0, 1, EntryKind::Payload, &[byte; LARGE_PAYLOAD_BYTES]);
        assert_eq!(cache.bytes(), LARGE_PAYLOAD_BYTES as u64);
        in_frames.push(cache.shared(&states[0].window, 1).expect("large").clone());
        match byte % 2 {
            0 => cache.truncate(&mut states[0].window, 1),
            _ => cache.evict_oldest(&mut states),
        }
    }
    assert_eq!(cache.bytes(), 0);
    assert!(in_frames.iter().zip(0..).all(|(payload, byte)| payload.bytes() == [byte; LARGE_PAYLOAD_BYTES]));
}

#[test]
fn largest_cache_fills_before_chunk_numbers_run_out() {
    let mut cache = EntryCache::new(u64::MAX);
    cache.push(&mut states(1)[0].window, 0, 1, EntryKind::Payload, &[1; LARGE_PAYLOAD_BYTES]);
    assert!(cache.bytes() * CHUNKS_MAX >= cache.bytes_max());
}

/// Evicting an entry takes all earlier ones of its group along, so a chunk must not be evicted while it gets new entries.
#[test]
fn small_entries_among_large_ones_do_not_empty_full_cache() {
    for (small_bytes, every) in [(10, 20), (3000, 5)] {
        let mut states = states(1);
        let mut cache = EntryCache::new(1 << 20);
        for index in 1..600 {
            let len = if index % every == 0 { small_bytes } else { 2 * LARGE_PAYLOAD_BYTES };
            cache.push(&mut states[0].window, 0, index, EntryKind::Payload, &vec![1; len]);
            cache.evict(&mut states);
            let cached = index + 1 - states[0].window.first().expect("the newest is cached");
            assert!(cached >= index.min(100), "{cached} entries are cached at {index}");
        }
    }
}
