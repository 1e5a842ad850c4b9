//! Ordered rows: several ranges on one store, in memory and on disk.

mod cluster;
mod costs;
mod damage;
mod discards;
mod ids;
mod jumps;
mod long_bounds;
mod merges;
mod model;
mod moves;
mod node;
mod pauses;
mod ranges;
mod reads;
mod recoveries;
mod spans;
mod writes;
