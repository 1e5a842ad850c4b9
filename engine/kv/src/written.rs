//! Which keys an entry may write, for programs that wait for changes.

use std::convert::Infallible;

use super::codec::{AnyCommandView, COMPRESSED};
use super::keys;
use super::keyspace::Step;
use super::operations::Operation;

/// What an entry may write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written<'a> {
    /// A key, and the operation that names it if there is one.
    Key(&'a [u8], Option<Operation>),
    /// All keys of the group.
    All,
}

impl<'a> Written<'a> {
    /// Visits everything that an encoded command may change, and possibly more.
    pub fn visit(payload: &'a [u8], visit: &mut dyn FnMut(Written<'a>)) {
        match AnyCommandView::decode(payload) {
            Ok(AnyCommandView::Clear) => visit(Written::All),
            Ok(AnyCommandView::Transaction { steps, .. }) => {
                for step in steps.filter_map(Step::decode) {
                    if let Step::Command(command) = step {
                        of_command(command, visit);
                    }
                }
            }
            Ok(command) => of_command(command, visit),
            Err(_) if payload.first() == Some(&COMPRESSED) => visit(Written::All),
            Err(_) => {}
        }
    }
}

fn of_command<'a>(command: AnyCommandView<'a>, visit: &mut dyn FnMut(Written<'a>)) {
    let operation = match command {
        AnyCommandView::Call { operation, .. } if !operation.is_write() => return,
        AnyCommandView::Call { operation, .. } => Some(operation),
        _ => None,
    };
    let Ok(()) = keys::of_command::<Infallible>(command, &mut |key, _| {
        visit(Written::Key(key, operation));
        Ok(())
    });
}
