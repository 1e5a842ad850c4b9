//! Fault injection points, where a simulator can make code do less at once or act early. Such behaviour is
//! legal but rare. Outside a simulator the points never fire.

/// An injection point, named after its effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Point(pub &'static str);

/// A batch of the log is closed before it is full.
pub const CUT_BATCH: Point = Point("log batches cut short");

/// Decides whether injection points fire. It is part of [`Disk`](crate::Disk), because all code with such
/// points has a disk. The default is a compile-time `false`.
pub trait Buggify {
    /// Whether the point fires this time. The log asks only if it is built with the feature `fault-points`.
    #[inline(always)]
    fn strikes(&mut self, point: Point) -> bool {
        let _ = point;
        false
    }
}
