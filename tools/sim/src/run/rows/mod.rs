//! Rows through a recovery or a restore. The catalog's services go on, and the checks see the cluster as its operator does: by key.

pub(super) mod client;
mod plots;
pub(super) mod recovery;
pub(super) mod restore;
mod rules;
mod sequel;
