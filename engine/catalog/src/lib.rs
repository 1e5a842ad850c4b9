//! The catalog of a cluster: its nodes, its groups and the operations on them.
