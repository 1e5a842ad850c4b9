//! Request accounting. Every request that waits passes through [`Admission::begin`] once and [`Admission::finish`] or
//! [`Admission::withdraw`] once.

use logdrive_shard::LogIndex;

use super::ports::Ports;
use super::proposal_queue::PendingProposal;
use super::tracer::Tracer;
use crate::api::{Busy, CoreSettings, Error, Page};
use crate::base::errors::busy;
use crate::base::stages::Stamps;
use crate::ids::PortId;

/// The number and size of the requests that wait, and the ports that their answers go to.
#[derive(Debug)]
pub(super) struct Admission {
    pub(super) ports: Ports,
    pub(super) tracer: Tracer,
    count: u32,
    bytes: u64,
    count_max: u32,
    bytes_max: u64,
}

impl Admission {
    pub(super) fn new(settings: &CoreSettings) -> Admission {
        Admission {
            ports: Ports::default(),
            tracer: Tracer::default(),
            count: 0,
            bytes: 0,
            count_max: settings.requests_max,
            bytes_max: settings.request_bytes_max,
        }
    }

    #[inline]
    pub(super) fn check(&self, bytes: usize) -> Result<(), Error> {
        if self.count >= self.count_max {
            return Err(busy(Busy::CoreRequests));
        }
        if self.bytes + bytes as u64 > self.bytes_max {
            return Err(busy(Busy::CoreBytes));
        }
        Ok(())
    }

    #[inline]
    pub(super) fn begin(&mut self, port: PortId, bytes: usize) {
        self.ports.expect(port);
        self.count += 1;
        self.bytes += bytes as u64;
    }

    /// Answers a request and releases the `bytes` that it began with.
    #[inline(always)]
    pub(super) fn finish(
        &mut self,
        (port, token): (PortId, u64),
        bytes: usize,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        self.count -= 1;
        self.bytes -= bytes as u64;
        self.ports.answer(port, token, result, reply);
    }

    pub(super) fn finish_with_page(
        &mut self,
        from: (PortId, u64),
        bytes: usize,
        index: LogIndex,
        page: Page,
    ) {
        self.count -= 1;
        self.bytes -= bytes as u64;
        self.ports.answer_with_page(from, index, page);
    }

    #[inline(always)]
    pub(super) fn finish_write(
        &mut self,
        write: &PendingProposal,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        self.tracer.on_write((write.port, write.token), &write.stamps, write.index, result.as_ref().err());
        self.finish((write.port, write.token), write.bytes as usize, result, reply);
    }

    #[inline(always)]
    pub(super) fn finish_read(
        &mut self,
        from: (PortId, u64),
        (request, stamps): (&[u8], &Stamps),
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        self.tracer.on_read(from, stamps, request, result.as_ref().err());
        self.finish(from, request.len(), result, reply);
    }

    /// Stops counting a request that began without bytes. Its port's id stays reserved until [`Ports::forget`].
    pub(super) fn withdraw(&mut self) {
        self.count -= 1;
    }

    #[inline]
    pub(super) fn count(&self) -> u32 {
        self.count
    }

    #[inline]
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}
