//! All integration tests in one binary, because each extra binary would link everything again.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod brim;
mod common;
mod compatibility;
mod corruption;
mod crash;
mod disk;
mod faults;
mod fixture;
mod full_disk;
mod full_open;
mod fuzz;
mod holes;
mod kill;
mod known_bugs;
mod known_bugs_writes;
mod log;
mod losses;
mod lost_headers;
mod mend;
mod model;
mod news;
mod offline;
mod open;
mod parts;
mod random_faults;
mod read;
mod reclaim;
mod reclaim_crash;
mod reclaim_damage;
mod repairs;
mod scrub;
mod space;
mod stalls;
mod steady;
mod unreadable;
