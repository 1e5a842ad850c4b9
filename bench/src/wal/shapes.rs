//! The load shapes used to compare logs.

use super::driver::LoadShape;
use crate::cli::ShapeSet;

/// Appends in flight.
const IN_FLIGHT: [u32; 5] = [1, 16, 64, 256, 1024];
/// Entry sizes in bytes.
const PAYLOAD: [u32; 4] = [16, 128, 1024, 16384];
/// Streams that share the log.
const STREAMS: [u64; 4] = [1, 64, 1024, 10_000];
/// The shape from which the default set varies one dimension at a time.
pub(super) const BASE: LoadShape = LoadShape { streams: 1024, payload: 128, in_flight: 256 };

/// The distinct shapes of a set. The default set starts with the base.
pub(super) fn shapes(set: ShapeSet, one: LoadShape) -> Vec<LoadShape> {
    match set {
        ShapeSet::One => vec![one],
        ShapeSet::All => {
            let mut all = Vec::new();
            for streams in STREAMS {
                for payload in PAYLOAD {
                    all.extend(IN_FLIGHT.map(|in_flight| LoadShape { streams, payload, in_flight }));
                }
            }
            all
        }
        ShapeSet::Default => {
            let mut shapes = vec![BASE];
            shapes.extend(IN_FLIGHT.map(|in_flight| LoadShape { in_flight, ..BASE }));
            shapes.extend(PAYLOAD.map(|payload| LoadShape { payload, ..BASE }));
            shapes.extend(STREAMS.map(|streams| LoadShape { streams, ..BASE }));
            let mut number = 0;
            // Each of the three dimensions repeats the base.
            shapes.retain(|shape| {
                number += 1;
                number == 1 || *shape != BASE
            });
            shapes
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_shapes_are_unique() {
        for (set, count) in [(ShapeSet::One, 1), (ShapeSet::Default, 11), (ShapeSet::All, 80)] {
            let shapes = shapes(set, BASE);
            assert_eq!(shapes.len(), count);
            assert!(shapes.iter().enumerate().all(|(n, a)| shapes[..n].iter().all(|b| a != b)), "{shapes:?}");
            assert!(shapes.contains(&BASE));
        }
    }
}
