//! The outcome of a run and the totals of many, as text and JSON.

pub(crate) mod outcome;
pub mod sequence_diagram;
pub mod summary;
pub(crate) mod text;

pub use self::text::{COMMIT, failure, json, list, minimised, state_on, success};
