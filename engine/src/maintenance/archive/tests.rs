//! Tests of the backup directory.
