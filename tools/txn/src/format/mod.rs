//! What is stored and sent. `FORMAT.md` describes it.

pub(crate) mod codec;
pub(crate) mod id;
pub(crate) mod keys;
pub(crate) mod requests;
pub(crate) mod rows;
