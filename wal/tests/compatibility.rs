//! Released types that programs can build as literals or match in full. Never change an entry: put additions into a
//! `#[non_exhaustive]` type.

use logdrive_testkit_base::exhaustive;

exhaustive! {
    in logdrive_wal;
    struct Point(a)
    struct Completion { token result buffer }
    struct DiskError { op name offset errno }
    enum Done { Opened { file len } Transferred(a) Listed(a) Ok }
    struct FileId(a)
    enum Op {
        Open { name mode } Close { file } Write { file offset buffer len durable }
        Read { file offset buffer len } Sync { file } Rename { from to } Unlink { name } SyncDir List
    }
    enum OpenMode { CreateNew ReadWrite ReadOnly }
    struct Token(a)
    struct DiskFacts { file_system direct durable registered_buffers buffer_bytes deferred durable_writes }
    enum DurableChoice { Set(a) Probed { chosen dsync_us fsync_us } Unprobed }
    enum DurableWrites { Auto Dsync Fsync }
    struct RingOptions { buffers buffer_bytes queue_entries lock_wait_ms durable_writes background }
    struct Fault { on name_contains durable skip times what }
    enum FaultKind {
        Errno(a) Forgets(a) Short(a) Delay(a) Stall(a) Lost Torn { sectors errno } Flip { at mask }
        Garbage { sector seed } Misdirected { block } Stale Overtakes(a) Lands(a) Keeps { sectors }
        KeepsLength KeepsNames(a)
    }
    enum OpKind {
        Open Close Write Read Sync Rename Unlink SyncDir List Turn Latency Orphan CachedBlock CachedLength
        CachedNames
    }
    struct SimOptions { seed capacity_bytes }
    enum Untrue { NotDurable { at said } Unchained { at follows before } CameBack { at segment end begun } }
    struct Damage { segment offset bytes kind expected_crc found_crc entries states is_exact }
    struct EntryHeader { index tag note }
    enum Health { Running OutOfSpace Poisoned(a) }
    struct LostEntries { stream first last came_back place }
    struct Options {
        segment_bytes writes_in_flight batch_bytes_max batch_bytes_min payload_bytes_max budget_bytes
        segments_ahead segments_ready_max reclaim_bytes_per_s rewrite_bytes_max reclaim_patience_ms
        reads_in_flight scrub_bytes_per_s scrub_interval_s log_id
    }
    struct ReadDone { token result }
    struct Recovered { segments batches records bytes cut damage }
    struct Space { used_bytes budget_bytes }
    struct Stats {
        writes write_bytes records write_nanos segments_created segments_recycled rewrites rewrites_abandoned
        rewrites_refused rewritten_bytes batches_full refused writes_repeated reads marks scrub_bytes
        scrub_mended scrub_passes scrub_damage reads_repeated
    }
    struct StreamId(a)
    struct StreamSlot(a)
    struct Ticket(a)
}

exhaustive! {
    in logdrive_wal::offline;
    enum SegmentUse {
        Prepared Started { incarnation start predecessor durable_end log_id }
        Damaged { expected_crc found_crc } Version(a) Foreign
    }
    struct Record { lsn kind stream index tag note payload }
    struct BadRecord { lsn why }
    struct Summary { segments batches records streams bytes end damage damaged missing in_doubt bad_records }
    struct Damage { segment offset bytes what acknowledged claims }
    struct SegmentSurvey { lsn batches records written_bytes padding_bytes live_bytes }
    struct StreamSurvey { entries compacted entry_bytes state_bytes missing }
    struct Survey { segments streams damages durable_end }
}
