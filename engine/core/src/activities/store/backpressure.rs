//! Refusing the requests that a machine on disk cannot take.

use super::damage::faults_of;
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::owners::apply::Backend;
use crate::owners::requests::Requests;

/// Checks that the store has room for the requests that are already waiting.
#[inline]
pub(crate) fn admit_to_store(requests: &Requests, backend: &Backend) -> Result<(), Error> {
    match faults_of(backend) {
        Some(faults) if requests.bytes() > faults.pending_bytes_max => Err(busy(Busy::ApplyQueue)),
        _ => Ok(()),
    }
}

/// Fails the reads of a group that have not begun, and drops its view and its cached rows.
pub(crate) fn fail_disk_reads(requests: &mut Requests, backend: &mut Backend, slot: u32, error: Error) {
    let concurrent = backend.on_disk().reading.refuse(slot, error).into_iter().map(|read| read.read);
    for read in std::mem::take(&mut backend.group(slot).reads).into_iter().chain(concurrent) {
        requests.finish(read.from, read.request.len(), Err(error), &[]);
    }
}
