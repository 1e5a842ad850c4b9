//! Reads and digests of a machine on disk.

use logdrive_shard::{Group, LogIndex};

use crate::activities::lifecycle::hosting::resolve;
use crate::activities::machine::time::{repeat_after_time, time_to_read};
use crate::activities::requests::refusals::refuse_reads_if_frozen;
use crate::api::{Busy, Error, ReadPolicy, StateMachine};
use crate::base::digest::GroupDigest;
use crate::base::erased_machine::ErasedMachine;
use crate::base::errors::busy;
use crate::base::slot::SlotFlags;
use crate::host::Host;
use crate::ids::{PortId, Slot};
use crate::owners::apply::Backend;
use crate::owners::apply::disk::worker::job::{Read, ReadKind};
use crate::owners::groups::Groups;
use crate::owners::machine::clocks::Clocks;
use crate::owners::machine::sessions::Sessions;
use crate::parts::Parts;

/// The most requests that wait for the digest of one group.
const DIGESTS_MAX: usize = 16;

pub(crate) fn request_digest(
    rafts: &[Group],
    groups: &Groups,
    machine: &ErasedMachine,
    backend: &mut Backend,
    sessions: &Sessions,
    slot: Slot,
    reply: impl FnOnce(Result<GroupDigest, Error>) + Send + 'static,
) {
    let Some(slot) = resolve(groups, slot).filter(|slot| (slot.0 as usize) < rafts.len()) else {
        return reply(Err(Error::NoSuchGroup));
    };
    let Some(disk) = &mut backend.disk else {
        return reply(Ok(group_digest(groups, machine, sessions, slot)));
    };
    let digests = &mut disk.groups[slot.0 as usize].digests;
    if digests.len() >= DIGESTS_MAX {
        return reply(Err(busy(Busy::GroupReads)));
    }
    digests.push(Box::new(|result| reply(result.map(|(applied, digest)| GroupDigest { applied, digest }))));
    disk.wake(slot.0);
}

/// Takes the place of serving reads: queues those that are ready for the group's next job.
pub(crate) fn queue_ready_reads(
    parts: &mut Parts,
    rafts: &[Group],
    clocks: &Clocks,
    machine: &ErasedMachine,
    backend: &mut Backend,
) {
    while let Some(slot) = parts.groups.pop_reads() {
        refuse_reads_if_frozen(parts, rafts, slot);
        let (now, applied) =
            (time_to_read(rafts, clocks, machine, parts.me, parts.now, slot), parts.groups[slot].applied);
        while let Some((at, _)) = parts.requests.pop_ready_read(slot, applied) {
            let read = parts.requests.take_read(at);
            let (time, kind) =
                if read.time > 0 { (read.time, ReadKind::Repeated) } else { (now, ReadKind::Linearizable) };
            queue_disk_read(parts, backend, slot, (read.port, read.token), read.request, time, kind);
        }
        while let Some(read) = parts.requests.pop_ready_local_read(slot, applied) {
            queue_disk_read(
                parts,
                backend,
                slot,
                (read.port, read.token),
                read.request,
                now,
                ReadKind::Local { age: read.age },
            );
        }
        parts.requests.update_has_reads(&mut parts.groups, slot);
    }
}

/// Admits a local read whose index is applied.
pub(crate) fn read_local_on_disk(
    host: &mut Host,
    machine: &ErasedMachine,
    backend: &mut Backend,
    slot: u32,
    from: (PortId, u64),
    request: &[u8],
) -> Result<(), Error> {
    host.parts.requests.check_limits(request.len())?;
    host.parts.requests.begin(from.0, request.len());
    host.parts.counters.reads += 1;
    let time = time_to_read(&host.rafts, &host.clocks, machine, host.parts.me, host.parts.now, slot);
    queue_disk_read(
        &mut host.parts,
        backend,
        slot,
        from,
        request.to_vec(),
        time,
        ReadKind::Local { age: None },
    );
    Ok(())
}

fn queue_disk_read(
    parts: &mut Parts,
    backend: &mut Backend,
    slot: u32,
    from: (PortId, u64),
    request: Vec<u8>,
    time: u64,
    kind: ReadKind,
) {
    if parts.problems.is_restoring(slot) && !crate::mutant::READ_DURING_LOAD.on() {
        // A load can take minutes.
        return parts.requests.finish(from, request.len(), Err(busy(Busy::ApplyQueue)), &[]);
    }
    if backend.group(slot).reads.len() >= parts.settings.group_reads_max as usize {
        parts.counters.busy += 1;
        return parts.requests.finish(from, request.len(), Err(busy(Busy::GroupReads)), &[]);
    }
    backend.group(slot).reads.push(Read {
        from,
        request,
        time,
        kind,
        result: Err(Error::QueryFailed),
        reply: Vec::new(),
    });
    backend.on_disk().wake(slot);
}

pub(super) fn answer_disk_read(
    host: &mut Host,
    machine: &ErasedMachine,
    slot: u32,
    applied: LogIndex,
    mut read: Read,
) {
    if let ReadKind::Local { age } = read.kind {
        ReadPolicy::append_age(age.filter(|_| read.result.is_ok()), &mut read.reply);
    } else if read.result == Ok(true) {
        repeat_after_time(
            host,
            machine,
            slot,
            read.from,
            &read.request,
            read.time,
            read.kind == ReadKind::Repeated,
        );
        host.parts.groups[slot].flags.set(SlotFlags::HAS_READS);
        return host.parts.groups.queue_reads(slot);
    }
    host.parts.requests.finish(read.from, read.request.len(), read.result.map(|_| applied), &read.reply);
}

/// The digest of a group's state.
pub(crate) fn group_digest(
    groups: &Groups,
    machine: &ErasedMachine,
    sessions: &Sessions,
    slot: Slot,
) -> GroupDigest {
    let applied = groups[slot.0].applied;
    GroupDigest { applied, digest: machine.digest(slot.0) ^ sessions.digest(slot.0) }
}
