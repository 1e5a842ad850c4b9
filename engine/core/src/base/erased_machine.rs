//! A state machine whose type is not part of the core's.

use std::any::Any;
use std::fmt;

use logdrive_shard::GroupId;

use crate::api::{BadSnapshot, StateMachine};

/// A view or a load of the wrapped machine.
pub(crate) type Opaque = Box<dyn Any>;

const SAME_MACHINE: &str = "views and loads return to the type of machine that made them";

trait AnyMachine: StateMachine<View = Opaque, Loading = Opaque> + Any {}

impl<M: StateMachine> AnyMachine for Boxing<M> {}

/// Any state machine.
pub struct ErasedMachine(Box<dyn AnyMachine>);

impl ErasedMachine {
    /// Wraps `machine`.
    pub fn new(machine: impl StateMachine) -> ErasedMachine {
        ErasedMachine(Box::new(Boxing(machine)))
    }

    /// Wraps `machine`, unless it is an `ErasedMachine` already.
    pub(crate) fn erase(machine: impl StateMachine) -> ErasedMachine {
        let mut machine = Some(machine);
        let erased = (&mut machine as &mut dyn Any).downcast_mut().and_then(Option::take);
        erased.or_else(|| machine.map(ErasedMachine::new)).expect("it was taken only if it is erased")
    }

    /// The machine that was passed to [`ErasedMachine::erase`].
    #[inline]
    pub(crate) fn original<M: StateMachine>(&self) -> &M {
        (self as &dyn Any)
            .downcast_ref()
            .or_else(|| self.downcast_ref())
            .expect("a core keeps its type of machine")
    }

    /// The wrapped machine, if it is an `M`.
    pub fn downcast_ref<M: StateMachine>(&self) -> Option<&M> {
        (&*self.0 as &dyn Any).downcast_ref().map(|Boxing(machine)| machine)
    }
}

impl fmt::Debug for ErasedMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ErasedMachine").finish_non_exhaustive()
    }
}

/// Boxes a machine's views and loads.
struct Boxing<M>(M);

#[deny(clippy::missing_trait_methods)]
impl StateMachine for ErasedMachine {
    type View = Opaque;
    type Loading = Opaque;

    crate::api::forward_state_machine! { to 0, except [] }
}

#[deny(clippy::missing_trait_methods)]
impl<M: StateMachine> StateMachine for Boxing<M> {
    type View = Opaque;
    type Loading = Opaque;

    crate::api::forward_state_machine! {
        to 0,
        except [freeze write_view release begin_load load_part finish_load split_in_memory]
    }

    fn freeze(&mut self, slot: u32) -> Opaque {
        Box::new(self.0.freeze(slot))
    }

    fn write_view(&self, view: &mut Opaque, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        self.0.write_view(view.downcast_mut().expect(SAME_MACHINE), bytes_max, out)
    }

    fn release(&mut self, view: Opaque) {
        self.0.release(*view.downcast().expect(SAME_MACHINE));
    }

    fn begin_load(&mut self, slot: u32) -> Opaque {
        Box::new(self.0.begin_load(slot))
    }

    fn load_part(&mut self, loading: &mut Opaque, bytes: &[u8]) -> Result<(), BadSnapshot> {
        self.0.load_part(loading.downcast_mut().expect(SAME_MACHINE), bytes)
    }

    fn finish_load(&mut self, slot: u32, loading: Opaque) -> Result<(), BadSnapshot> {
        self.0.finish_load(slot, *loading.downcast().expect(SAME_MACHINE))
    }

    fn split_in_memory(&mut self, slot: u32, child: GroupId, argument: &[u8]) -> Option<Opaque> {
        Some(Box::new(self.0.split_in_memory(slot, child, argument)?))
    }
}
