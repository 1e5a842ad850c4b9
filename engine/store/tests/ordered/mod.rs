//! Ordered rows: several ranges on one store, in memory and on disk.

mod cluster;
mod damage;
mod discards;
mod ids;
mod merges;
mod model;
mod node;
mod ranges;
mod recoveries;
