//! Blocking disk operations, used only while the log opens.

use std::collections::VecDeque;

use super::{CLASS_OPEN, token, token_parts};
use crate::disk::{Completion, Disk, DiskError, Done, FileId, Op};
use crate::format::BLOCK;

/// Bytes of one read.
const PIECE_BYTES: u64 = 1 << 20;
/// Reads in flight.
const PIECES_AHEAD: usize = 6;
/// Attempts at a failing read, first as a whole and then for each block.
const TRIES: u32 = 3;
/// The fill byte that stands in for an unreadable block. No valid header or record looks like it.
const UNREADABLE: u8 = 0xee;

/// Performs one operation and waits for it. No other operation may be in flight.
pub(super) fn perform<D: Disk>(disk: &mut D, op: Op) -> Result<Completion, DiskError> {
    disk.submit(token(CLASS_OPEN, 0), op);
    let mut completions = Vec::new();
    while completions.is_empty() {
        disk.wait(&mut completions);
    }
    let completion = completions.swap_remove(0);
    match completion.result {
        Ok(done) => Ok(Completion { result: Ok(done), ..completion }),
        Err(error) => {
            if let Some(buffer) = completion.buffer {
                disk.recycle(buffer);
            }
            Err(error)
        }
    }
}

/// Reads `offset .. end` of a file and passes the pieces to `each` in order, until it returns false.
pub(super) fn read_pieces<D: Disk>(
    disk: &mut D,
    file: FileId,
    offset: u64,
    end: u64,
    each: &mut dyn FnMut(u64, &[u8]) -> bool,
) -> Result<(), DiskError> {
    let mut next = offset;
    let mut in_flight: VecDeque<(u64, Option<Completion>)> = VecDeque::new();
    let mut base = 0u64;
    let mut failed = None;
    let mut stop = false;
    let mut completions = Vec::new();
    loop {
        while !stop && next < end && in_flight.len() < PIECES_AHEAD {
            let len = PIECE_BYTES.min(end - next);
            let buffer = disk.buffer(len as usize);
            let number = base + in_flight.len() as u64;
            disk.submit(token(CLASS_OPEN, number), Op::Read { file, offset: next, buffer, len: len as u32 });
            in_flight.push_back((next, None));
            next += len;
        }
        if in_flight.is_empty() {
            return failed.map_or(Ok(()), Err);
        }
        match in_flight.front() {
            Some((_, None)) => disk.wait(&mut completions),
            // The next piece is ready, so only submit the new read.
            _ => disk.poll(&mut completions),
        }
        for completion in completions.drain(..) {
            let (_, number) = token_parts(completion.token);
            if let Some(piece) = in_flight.get_mut((number - base) as usize) {
                piece.1 = Some(completion);
            }
        }
        // Process one piece per iteration, so that the next read is submitted first.
        let Some((at, Some(completion))) = in_flight.pop_front_if(|(_, completed)| completed.is_some())
        else {
            continue;
        };
        base += 1;
        match (completion.result, &completion.buffer) {
            (Ok(Done::Transferred(len)), Some(buffer)) if !stop => {
                stop = !each(at, &buffer.as_slice()[..len as usize]);
            }
            (Err(error), _) if !stop && error.is_unreadable() => {
                wait_for_pieces(disk, base, &mut in_flight);
                match read_past_errors(disk, file, at, PIECE_BYTES.min(end - at)) {
                    Ok(bytes) => stop = !each(at, &bytes),
                    Err(error) => (failed, stop) = (Some(error), true),
                }
            }
            (Err(error), _) if !stop => {
                failed = Some(error);
                stop = true;
            }
            _ => {}
        }
        if let Some(buffer) = completion.buffer {
            disk.recycle(buffer);
        }
    }
}

/// Waits for all reads in flight.
fn wait_for_pieces<D: Disk>(disk: &mut D, base: u64, in_flight: &mut VecDeque<(u64, Option<Completion>)>) {
    while in_flight.iter().any(|(_, completion)| completion.is_none()) {
        let mut completions = Vec::new();
        disk.wait(&mut completions);
        for completion in completions {
            let (_, number) = token_parts(completion.token);
            if let Some(piece) = in_flight.get_mut((number - base) as usize) {
                piece.1 = Some(completion);
            }
        }
    }
}

/// Reads a range with retries, first as a whole and then block by block. Blocks with media errors are filled
/// with [`UNREADABLE`]; other errors are returned. No other operation may be in flight.
pub(super) fn read_past_errors<D: Disk>(
    disk: &mut D,
    file: FileId,
    offset: u64,
    len: u64,
) -> Result<Vec<u8>, DiskError> {
    if let Ok(bytes) = read_with_retries(disk, file, offset, len)? {
        return Ok(bytes);
    }
    let mut bytes = Vec::with_capacity(len as usize);
    let mut refused = 0;
    for at in (offset..offset + len).step_by(BLOCK as usize) {
        match read_with_retries(disk, file, at, BLOCK)? {
            Ok(block) => bytes.extend_from_slice(&block),
            Err(error) => {
                if refused == 0 {
                    tracing::error!(%error, "the device cannot read a block");
                }
                refused += 1;
                bytes.resize(bytes.len() + BLOCK as usize, UNREADABLE);
            }
        }
    }
    Ok(bytes)
}

/// The inner error is a persistent media error.
fn read_with_retries<D: Disk>(
    disk: &mut D,
    file: FileId,
    offset: u64,
    len: u64,
) -> Result<Result<Vec<u8>, DiskError>, DiskError> {
    let mut refusal = None;
    for _ in 0..TRIES {
        let buffer = disk.buffer(len as usize);
        match perform(disk, Op::Read { file, offset, buffer, len: len as u32 }) {
            Ok(Completion { result: Ok(Done::Transferred(bytes)), buffer: Some(buffer), .. }) => {
                let read = buffer.as_slice()[..bytes as usize].to_vec();
                disk.recycle(buffer);
                return Ok(Ok(read));
            }
            Ok(done) => unreachable!("a read ended as {:?}", done.result),
            Err(error) if error.is_unreadable() => refusal = Some(error),
            Err(error) => return Err(error),
        }
    }
    let unknown = || DiskError { op: "read", name: String::new(), offset: Some(offset), errno: libc::EIO };
    Ok(Err(refusal.unwrap_or_else(unknown)))
}

/// Whether a block is the placeholder for an unreadable one.
pub(super) fn is_unreadable(block: &[u8]) -> bool {
    !block.is_empty() && block.iter().all(|&byte| byte == UNREADABLE)
}

pub(super) fn write_piece<D: Disk>(
    disk: &mut D,
    file: FileId,
    offset: u64,
    piece: &[u8],
) -> Result<(), DiskError> {
    let mut buffer = disk.buffer(piece.len());
    buffer.as_mut_slice()[..piece.len()].copy_from_slice(piece);
    let len = piece.len() as u32;
    let written = perform(disk, Op::Write { file, offset, buffer, len, durable: true })?;
    let whole = written.written(offset, len);
    if let Some(buffer) = written.buffer {
        disk.recycle(buffer);
    }
    whole
}
