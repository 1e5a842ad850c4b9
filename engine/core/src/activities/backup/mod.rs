//! A core's part in a backup. Start reading at `questions`.

pub(crate) mod bases;
pub(crate) mod cut;
mod entries;
pub(crate) mod handler;
pub(crate) mod pins;
mod questions;
mod survey;
