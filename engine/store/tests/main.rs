//! The store against the machine in memory, and on real files.

#![allow(clippy::unwrap_used, reason = "the helpers of tests fail the test")]

mod damage;
mod entries;
mod equivalence;
mod files;
mod large;
mod metadata;
mod ordered;
mod overwrites;
mod pair;
mod requests;
mod streams;
mod values;
mod watches;

use logdrive_testkit_base::heap;

#[global_allocator]
static ALLOCATOR: heap::Counting = heap::Counting;
