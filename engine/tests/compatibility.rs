//! Released types that programs can build as literals or match in full. Never change an entry: put additions into a
//! `#[non_exhaustive]` type.

use logdrive_testkit_base::exhaustive;

exhaustive! {
    in logdrive::api;
    struct ApplyEntry { slot group index payload }
    struct SessionCall { session sequence answered_below }
    struct CoreSettings {
        shard wal payload_bytes_max requests_max request_bytes_max group_reads_max cache_bytes_max
        peer_inflight_bytes_max outbox_bytes_max apply_bytes_per_turn log_backlog_bytes_max commit_delay
        session_expiry balance_leaders priorities snapshots disk_stall
    }
    struct SnapshotSettings {
        every_entries every_bytes keep_trailing_entries keep_trailing_bytes at_once group_log_bytes_max
        slice_bytes slice_time slice_interval loads_at_once transfers_max transfer_bytes_per_s
        transfer_window_bytes transfer_bytes_per_turn files
    }
    enum TimingPreset { Default Lan CrossZone Wan }
}

exhaustive! {
    in logdrive::core;
    struct Held { what held at_most }
    struct Disks<D> { log snapshots }
    enum Offered { Receive(a) Here Unneeded Refused }
    struct SnapshotCounters {
        begun written failed logs_cut installed fast_forwards installs_failed logs_full
    }
    struct SnapshotStatus { index file_bytes nanos_ago log_bytes log_first is_busy failure }
    struct TransferCounters {
        begun ended failed relayed refused superseded resumed offers_sent parts_sent bytes_sent waited
        parts_taken bytes_taken parts_refused parts_dropped
    }
    struct TransferStatus { peer outgoing step index bytes bytes_total }
    enum TransferStep { Waiting Asking Moving Installing Broken Relayed Refused }
    struct Counters {
        steps applied proposals reads lease_reads busy frames_in frames_out ignored dropped held_back
        appends_refused cold_entries log_pressure healed retired reads_given_up
    }
    struct CoreId(a)
    struct CoreOptions { node core cluster boot seed groups settings }
    struct CoreStatus {
        core groups leaders followers candidates leaderless damaged apply_lag commit_lag applied proposals
        reads busy log_used_bytes log_budget_bytes log_out_of_space log_writes log_write_bytes log_records
        cache_bytes frames_in frames_out links_alive draining disk_failing snapshots snapshot_bytes
        snapshots_written snapshots_failed snapshots_installed transfer_bytes_sent transfer_bytes_taken
        transfers_resumed transfers_relayed transfers_refused group_logs_full
    }
    enum Event {
        Frame { link bytes } LinkUp { hello } LinkDown { link } Propose { port token slot payload }
        Session { port token slot op } Read { port token slot policy request } Disk SnapshotDisk
        Transfer { port token slot to } CancelTransfer { port token slot } Change { port token slot change }
        Snapshot { port token slot } Campaign { slot } Drain(a) HandOver
    }
    struct GroupDigest { applied digest }
    struct GroupSetup { id founders preferred_leader }
    struct GroupStatus {
        id raft applied unreadable sessions snapshot transfers preferred_leader heard_nanos_ago history
    }
    struct GroupSummary { id role term leader commit applied last durable }
    struct LinkId(a)
    struct PortId(a)
    struct Slot(a)
}

exhaustive! {
    in logdrive::kv;
    enum Command { Set { key value condition get } Delete { keys } Increment { key by } SetMany { pairs } }
    enum CommandView {
        Set { key value condition get } Delete { keys } Increment { key by } SetMany { pairs }
    }
    enum Condition { Always IfAbsent IfPresent }
    struct Malformed {}
    enum Query { Get { key } GetMany { keys } Exists { keys } Count Digest }
    enum QueryView { Get { key } GetMany { keys } Exists { keys } Count Digest }
    enum Reply { Ok Nil Integer(a) Value(a) Values(a) Failed(a) }
}

exhaustive! {
    in logdrive::mesh;
    struct Limits { requests_max bytes_max }
    enum Kind { Propose Session(a) Read(a) }
    enum SessionKind { Open Close(a) KeepAlive(a) Command(a) }
    enum Owner<C> { Nobody Client(a) Core(a) Embedder }
}

exhaustive! {
    in logdrive::node;
    struct Identity { cluster node incarnation boot names }
    struct Start { cluster node cores groups bootstrap founders incarnation boot_name occupied }
    enum Remember { Unchanged Later Now }
    struct Roster { founders added }
    struct Accepted { version }
    struct Own { cluster node incarnation boot names cores durable_end members dialled }
}

exhaustive! {
    in logdrive::runtime;
    struct PeerStatus { node cores links refused }
    struct RuntimeCounters {
        connections_accepted handshakes_failed handshakes_over_limit frames_refused dials_failed
        writes_blocked reads_paused executors_roused
    }
    struct Hooks { on_fatal on_progress }
    struct NodeSettings {
        cluster node dir listen listener nodes groups cores pin_from spin_us bootstrap join core runtime hooks
    }
    struct PeerAddress { node peer client }
    struct RuntimeSettings {
        connect_timeout handshake_timeout dial_backoff_min dial_backoff_max socket_buffer_bytes handshakes_max
        mesh_requests_max mesh_bytes_max queue_requests_max queue_bytes_max hand_over_max services_stop_max
        drain_max io_memory_bytes durable_writes preempt_timer wake_interval
    }
}

exhaustive! {
    in logdrive::snapshot;
    struct Damage { file offset kind }
    struct NoGoodSnapshot { group life damages }
    struct UnknownId(a)
    struct SnapshotHeader {
        id group life index term membership_index membership sessions_bytes content_bytes content_crc
        compression stored_bytes chunks_crc chunk_bytes
    }
    enum Compression { Off Lz4 }
    struct Opened { snapshots half_written half_received damaged }
    struct Progress { snapshot next here chunks }
    enum ReadPart { Sessions(a) State(a) End }
    enum Received { Taken Duplicate Full }
    struct SnapshotFileSettings {
        chunk_bytes compression snapshots_kept snapshot_bytes_per_s space_reserve_bytes writes_max
        receives_max reads_max id_seed
    }
    struct SnapshotId(a)
    struct SnapshotMeta { group life index term membership_index membership sessions }
    enum StoreEvent {
        Durable { write snapshot } WriteFailed { write failure } Writable { write } Readable { read }
        Chunk { read number bytes } ReadFailed { read snapshot failure }
    }
    struct StoreStats {
        written_bytes read_bytes durable failed removed damaged chunks_refused too_many full resumed paced
        files file_bytes
    }
}

exhaustive! {
    in logdrive::snapshot::offline;
    struct Found { files half_written }
    enum Depth { Header All }
    struct Examined { path bytes header membership sessions damages }
}

exhaustive! {
    in logdrive::wire;
    struct PeerHello { node core boot groups }
    struct HelloGroup { id slot history }
    struct BootName(a)
    struct Address { slot history }
    enum EntryKind { Payload Empty Config Session }
    struct Pulse { seq echo healthy full drained support_epoch promise_ms durable_end }
    enum Handshake { Hello(a) Groups(a) Reject(a) }
    struct Hello {
        versions cluster node core cores incarnation boot names durable_end to_node to_core remembered
    }
    struct Remembered { incarnation boot name durable_end_boot durable_end }
    struct Versions { min max }
    enum RelayWord { Send Going Done Failed }
    struct SnapshotAnswer { term snapshot attempt verdict next offset window }
    struct SnapshotOffer { term snapshot attempt }
    struct SnapshotPart { term snapshot number offset }
    struct SnapshotRelay { term to at_least word }
    enum SnapshotVerdict { Going Here Unneeded Busy NoRoom Failed Unknown Refused }
}

exhaustive! { in logdrive::wire::boots; struct BootName(a) }

exhaustive! {
    in logdrive::wire::frame;
    enum EntryKind { Payload Empty Config Session }
    struct Pulse { seq echo healthy full drained support_epoch promise_ms durable_end }
    struct Address { slot history }
}

exhaustive! {
    in logdrive::wire::handshake;
    struct Versions { min max }
    struct Remembered { incarnation boot name durable_end_boot durable_end }
    struct Hello {
        versions cluster node core cores incarnation boot names durable_end to_node to_core remembered
    }
    enum Handshake { Hello(a) Groups(a) Reject(a) }
}
