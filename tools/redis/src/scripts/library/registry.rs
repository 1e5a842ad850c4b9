//! The numbers of the values in Lua's registry.

/// The table of globals behind the read-only view that scripts get.
pub(crate) const GLOBALS: i32 = 1;
/// A table that maps each read-only view to its contents.
pub(super) const CONTENTS: i32 = 2;
/// The operators `<` and `[]`, as functions.
pub(super) const LESS: i32 = 3;
pub(super) const INDEX: i32 = 4;
/// The functions of `coroutine`.
pub(super) const CREATE: i32 = 5;
pub(super) const RESUME: i32 = 6;
/// The first of the compiled scripts.
pub(crate) const SCRIPTS: i32 = 7;
