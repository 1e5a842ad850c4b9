use logdrive_shard::{Append, LogIndex, Term};

use super::*;
use crate::wire::{Address, EntryKind, FrameBuilder, FrameError, FrameView, HEADER_LEN, VERSION_MAX};

const LARGE: usize = LARGE_PAYLOAD_BYTES;

fn payloads(lengths: &[usize]) -> Vec<SharedPayload> {
    let payload = |(seed, &len): (usize, &usize)| {
        let bytes: Vec<u8> = (0..len).map(|n| ((n + seed) * 131 % 251) as u8).collect();
        SharedPayload::new(len, &bytes, Checksum::of(&bytes))
    };
    lengths.iter().enumerate().map(payload).collect()
}

/// A frame with one append, which shares the payloads whose numbers `shares` accepts.
fn builder(payloads: &[SharedPayload], shares: impl Fn(usize) -> bool) -> FrameBuilder {
    let (term, index, count) = (Term(3), LogIndex(9), payloads.len() as u32);
    let append = Append { term, prev_index: index, prev_term: term, entry_term: term, count, commit: index };
    let entries = payloads.iter().map(|payload| (EntryKind::Payload, payload.bytes()));
    let mut builder = FrameBuilder::new();
    builder.append_shared(Address { slot: 4, history: 5 }, &append, entries, |n| {
        shares(n).then(|| &payloads[n])
    });
    builder
}

fn finish(mut builder: FrameBuilder) -> Vec<u8> {
    let mut out = Vec::new();
    builder.finish(1, VERSION_MAX, &mut out);
    out
}

#[test]
fn sharing_changes_no_byte_of_frame() {
    for lengths in [&[LARGE][..], &[LARGE, LARGE + 1], &[0, 70_001, 5, LARGE - 1, LARGE + 3, 0, LARGE, 9]] {
        let payloads = payloads(lengths);
        let copied = finish(builder(&payloads, |_| false));
        assert_eq!(copied[4..8], crc32c::crc32c(&copied[8..]).to_le_bytes());
        for step in [1, 2, 3] {
            let shared = builder(&payloads, |n| n % step == 0);
            assert_eq!(
                shared.bytes(),
                builder(&payloads, |_| false).bytes(),
                "flow control counts shared payloads"
            );
            assert!(finish(shared) == copied, "{lengths:?}, sharing one in {step}");
        }
    }
}

#[test]
fn spliced_frames_copy_no_large_payload() {
    let payloads = payloads(&[LARGE, 10, 3 * LARGE]);
    let (mut out, mut splices) = (Vec::new(), Vec::new());
    for _ in 0..2 {
        builder(&payloads, |_| true).finish_into(1, VERSION_MAX, &mut out, Some(&mut splices));
    }
    assert!(out.len() < 1000, "{} bytes were copied", out.len());
    assert_eq!(splices[3].payload.bytes().as_ptr(), payloads[2].bytes().as_ptr());
    for splice in splices.iter().rev() {
        out.splice(splice.at..splice.at, splice.payload.bytes().iter().copied());
    }
    assert!(out == finish(builder(&payloads, |_| false)).repeat(2));
}

#[test]
fn cleared_frame_releases_its_payloads() {
    let mut payloads = payloads(&[LARGE]);
    let mut builder = builder(&payloads, |_| true);
    builder.clear();
    assert_eq!(builder.bytes(), FrameBuilder::new().bytes());
    assert!(payloads.remove(0).refill(&[], Checksum::of(&[])).is_some());
}

#[test]
fn parsing_finds_checksums_of_large_payloads() {
    let mut checksums = PayloadChecksums::default();
    let mut buffer = Vec::with_capacity(100_000);
    // The second frame has other payloads at the same addresses.
    for lengths in [&[LARGE, 7, 0, 70_001, LARGE - 1, LARGE][..], &[LARGE + 7, 3], &[5]] {
        buffer.clear();
        buffer.extend(finish(builder(&payloads(lengths), |_| false)));
        let frame = FrameView::parse_with_checksums(&buffer, VERSION_MAX, &mut checksums).unwrap();
        for (_, payload) in frame.appends().next().unwrap().2 {
            let expected = (payload.len() >= LARGE).then(|| Checksum::of(payload));
            assert_eq!(checksums.of(payload), expected, "{} bytes", payload.len());
        }
    }
}

#[test]
fn flipped_bit_beside_large_payloads_fails_checksum() {
    let mut frame = finish(builder(&payloads(&[3, LARGE, 2, LARGE + 1]), |_| true));
    let (first_end, second_end) = (HEADER_LEN + 3 + LARGE, HEADER_LEN + 6 + 2 * LARGE);
    // Earlier fields of the header have their own errors.
    let edges = (16..HEADER_LEN + 5).chain(first_end - 2..first_end + 4).chain(second_end - 2..frame.len());
    for at in edges {
        frame[at] ^= 1 << (at % 8);
        let result = FrameView::parse(&frame, VERSION_MAX);
        assert!(matches!(result, Err(FrameError::Crc { .. })), "at {at}: {:?}", result.err());
        frame[at] ^= 1 << (at % 8);
    }
}

#[test]
fn payload_damaged_in_senders_memory_is_refused() {
    let damaged = SharedPayload::new(LARGE, &[1; LARGE], Checksum::of(&[0; LARGE]));
    let frame = finish(builder(&[damaged], |_| true));
    assert!(matches!(FrameView::parse(&frame, VERSION_MAX), Err(FrameError::Crc { .. })));
}
