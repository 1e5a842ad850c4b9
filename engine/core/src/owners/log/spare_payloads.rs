//! The buffers of large payloads that have left the cache. Reusing them keeps a steady load from allocating.

use std::collections::VecDeque;

use logdrive_wal::Checksum;

use crate::wire::SharedPayload;

/// The total capacity that is kept.
const BYTES_MAX: usize = 4 << 20;
/// Capacities are rounded up, so that payloads of similar sizes can use each other's buffers.
const CAPACITIES_PER_DOUBLING: usize = 16;

#[derive(Debug, Default)]
pub(super) struct SparePayloads {
    /// With their capacities, oldest first.
    buffers: VecDeque<(usize, SharedPayload)>,
    bytes: usize,
}

impl SparePayloads {
    /// Copies a large payload into the most recently used buffer of its size, or into a new one.
    pub(super) fn fill(&mut self, payload: &[u8], checksum: Checksum) -> SharedPayload {
        let capacity = payload.len().next_multiple_of((1 << payload.len().ilog2()) / CAPACITIES_PER_DOUBLING);
        let found = self.buffers.iter().rposition(|(spare, _)| *spare == capacity);
        let reused = found.and_then(|at| self.buffers.remove(at)).and_then(|(_, spare)| {
            self.bytes -= capacity;
            spare.refill(payload, checksum)
        });
        reused.unwrap_or_else(|| SharedPayload::new(capacity, payload, checksum))
    }

    /// Keeps a buffer, in place of the oldest ones if necessary.
    pub(super) fn put(&mut self, buffer: SharedPayload) {
        self.bytes += buffer.capacity();
        self.buffers.push_back((buffer.capacity(), buffer));
        while self.bytes > BYTES_MAX
            && let Some((capacity, _)) = self.buffers.pop_front()
        {
            self.bytes -= capacity;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(spares: &mut SparePayloads, payload: &[u8]) -> SharedPayload {
        spares.fill(payload, Checksum::of(payload))
    }

    #[test]
    fn buffer_is_reused_for_similar_size() {
        let mut spares = SparePayloads::default();
        let first = fill(&mut spares, &[1; 5000]);
        let address = first.bytes().as_ptr();
        spares.put(first);
        let (larger, similar) = (fill(&mut spares, &[2; 9000]), fill(&mut spares, &[3; 5100]));
        assert_eq!((larger.bytes(), similar.bytes()), (&[2; 9000][..], &[3; 5100][..]));
        assert_eq!((similar.bytes().as_ptr(), spares.bytes), (address, 0));
    }

    #[test]
    fn buffer_in_a_frame_is_not_overwritten() {
        let mut spares = SparePayloads::default();
        let in_frame = fill(&mut spares, &[1; 5000]);
        spares.put(in_frame.clone());
        assert_eq!(fill(&mut spares, &[2; 5000]).bytes(), [2; 5000]);
        assert_eq!(in_frame.bytes(), [1; 5000]);
    }

    #[test]
    fn spare_capacity_is_bounded() {
        let mut spares = SparePayloads::default();
        for capacity in [1 << 20, 3 << 20, 5000, 5 << 20, 2 << 20] {
            spares.put(SharedPayload::new(capacity, &[], Checksum::of(&[])));
            assert!(spares.buffers.iter().map(|(_, spare)| spare.capacity()).sum::<usize>() <= BYTES_MAX);
        }
        assert_eq!(spares.bytes, 2 << 20);
    }
}
