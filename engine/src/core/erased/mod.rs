//! One instantiation of [`Core`] for any disk and any state machine.
//!
//! It is compiled once, in this crate. Every other pair of type arguments compiles the core and its log again.
//! The price is an indirect call per disk operation, batch of entries and proposal.
//!
//! Other crates reuse a generic function only if it is `#[inline(never)]`, so the large entry points of the core and its snapshot store are.

mod disk;
mod machine;

pub use self::disk::ErasedDisk;
pub use self::machine::ErasedMachine;
use super::state::Core;

/// The core that the runtime drives. Programs that drive cores themselves build faster with it than with their own type arguments.
pub type ErasedCore = Core<ErasedDisk, ErasedMachine>;
