//! Released types that programs can build as literals or match in full. Never change an entry: put additions into a
//! `#[non_exhaustive]` type.

use logdrive_testkit_base::exhaustive;

exhaustive! {
    in logdrive_tools::redis;
    struct FrontDoorConfig { cluster listen cores groups payload_bytes_max limits }
    struct Limits {
        connections_max pipeline_requests_max pipeline_bytes_max output_bytes_max arguments_max
        request_bytes_max parked_requests_max parked_bytes_max park_ms busy_ms
    }
}

exhaustive! {
    in logdrive_tools::sim::cli;
    struct Args {
        seed seeds jobs ticks profile trace nodes cores groups clients machine faults only_faults list_faults
        write_faults minimise minimised all_profiles json
    }
}

exhaustive! {
    in logdrive_tools::sim::disk;
    enum DiskEvent {
        Opened { file name } Writes { token file offset len durable } Reads { token file offset len }
        Syncs { token file } Renames { token from to } Unlinks { token name } Ended { token transferred }
    }
}

exhaustive! {
    in logdrive_tools::sim::disk_faults;
    enum Rot {
        Flip { at mask } Garbage { sector seed } Lost Stale Torn { sectors } Misdirected { block } Unreadable
    }
}

exhaustive! {
    in logdrive_tools::sim::faults;
    struct FaultId(a)
    struct Fault { id at span what }
    enum Whom { Node(a) LeaderOf(a) }
    enum Stop { Clean Kill PowerLoss }
    enum TurnPoint { BeforeTurn AfterTurn AfterFrames(a) BeforeAnswers InDisk(a) InSnapshotDisk(a) }
    enum Ways { Both Inward Outward }
    struct LinkTrouble { lost_permille twice_permille overtakes_permille damaged_permille delay }
    struct FaultSet(a)
}

exhaustive! { in logdrive_tools::sim::listing; struct FaultList { path faults } }

exhaustive! { in logdrive_tools::sim::machine; struct Applied { group slot place index attempt crc } }

exhaustive! { in logdrive_tools::sim::many; struct Manner { jobs until_broken json } }

exhaustive! { in logdrive_tools::sim::minimise; struct Minimised { outcome faults_before runs is_complete } }

exhaustive! { in logdrive_tools::sim::node; struct CoreAt(a) }

exhaustive! {
    in logdrive_tools::sim::observer;
    struct Broken { assertion what group node at }
    struct ChangedSlot { slot before now }
}

exhaustive! {
    in logdrive_tools::sim::ops;
    enum OpKind { Propose InSession OpenSession ReadLinearizable ReadLease ReadFollower ReadLocal }
    enum KeyAction { Set(a) Increment(a) Delete Get }
    struct Op { group kind client key begun attempt ended answer reply }
    struct Attempt { op node answer door told }
    struct History { ops attempts }
}

exhaustive! {
    in logdrive_tools::sim::oracle;
    struct Linear {}
    struct OwnBytes {}
}

exhaustive! {
    in logdrive_tools::sim::plan;
    enum Profile { Default Disk Network Membership Scale Swarm }
    enum MachineKind { Register Kv }
    enum Size { Nodes Cores Groups Clients }
    struct Plan { seed profile nodes cores groups clients ticks machine list only overrides }
    struct Seeds(a)
}

exhaustive! {
    in logdrive_tools::sim::random;
    enum Purpose { Shape Placement Faults Strike Network Schedule Clients Lives Heal Boots Buggify Mesh }
}

exhaustive! {
    in logdrive_tools::sim::run;
    struct Outcome { plan broken hash simulated turns injected reached faults story states }
}

exhaustive! {
    in logdrive_tools::sim::summary;
    struct Summary { runs broken simulated turns planned struck reached }
}

exhaustive! {
    in logdrive_tools::sim::trace;
    enum What {
        Strikes(a b) Ends(a b) Note(a) State { role term leader commit applied last }
        Sends { to message term index count } Asks { attempt kind } Crosses { attempt from }
        Told { attempt result }
    }
    enum Message {
        Append Matched Rejected Heartbeat HeartbeatReply PreVoteRequest VoteRequest PreVoteGranted VoteGranted
        VoteRefused TimeoutNow SnapshotOffer SnapshotPart SnapshotAnswer
    }
    struct Line { at number node group what }
}
