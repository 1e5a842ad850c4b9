//! Rolling upgrades of a machine without `version_of`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use logdrive_api::{ApplyEntry, DiskMachine, DiskResult, Replies, VersionGate, write_time};
use logdrive_rows::{Error, ErrorKind, Machine, MemoryStore, RowMachine, Rows, RowsMut, wire};
use logdrive_shard::{GroupId, LogIndex};
use rustix::time::{ClockId, clock_gettime};

use crate::Reply;

/// Version 1 adds "insert" and "update", and rewords the errors.
struct Desk<const VERSION: u32>;

impl<const VERSION: u32> Machine for Desk<VERSION> {
    const VERSION: u32 = VERSION;

    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Reply {
        let is_allowed = match (command, VERSION) {
            (b"claim", _) | (b"insert", 1) => rows.get(key)?.is_none(),
            (b"renew", _) | (b"update", 1) => rows.get(key)?.is_some(),
            _ => return Err(Error::rejected(format_args!("version {VERSION} has no such command"))),
        };
        if !is_allowed {
            return Err(Error::rejected(format_args!("version {VERSION} does not allow that")));
        }
        rows.put(key, command).map(|()| Vec::new())
    }

    fn query(&self, _: &[u8], _: &[u8], _: &Rows<'_>) -> Reply {
        Ok(Vec::new())
    }
}

type Node<const VERSION: u32> = RowMachine<Desk<VERSION>, MemoryStore>;

/// A node of a cluster that has agreed on version 0.
fn node<const VERSION: u32>() -> (Node<VERSION>, VersionGate) {
    let node = Node::<VERSION>::new(MemoryStore::default(), Desk::<VERSION>);
    let gate = node.settings().declaration.unwrap().gate;
    gate.set_agreed(0);
    (node, gate)
}

fn stamped(leader: &impl DiskMachine, command: &str) -> Vec<u8> {
    let mut payload = wire::encode_command(b"key", 0, None, command.as_bytes());
    leader.stamp(&mut payload);
    payload
}

/// Appends the payload as `leader` would, and applies it on `replica`. Returns the kind of its error.
fn replicate(
    leader: &impl DiskMachine,
    replica: &impl DiskMachine,
    mut payload: Vec<u8>,
) -> DiskResult<Option<ErrorKind>> {
    let place = leader.time_at(&payload).unwrap();
    write_time(&mut payload, place, 1_000);
    let (mut range, mut replies) = (replica.open(GroupId(1))?, Replies::default());
    let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(1), payload: &payload };
    replica.apply(&mut range, &[entry], &mut replies)?;
    replica.commit(&mut [&mut range], &[])?;
    Ok(wire::decode_reply(replies.get(0).to_vec()).err().map(|error| error.kind()))
}

#[test]
fn new_command_without_version_stops_an_older_replica() {
    let ((old, _), (new, _)) = (node::<0>(), node::<1>());
    for command in ["insert", "update"] {
        assert_eq!(replicate(&new, &new, stamped(&new, command)).unwrap(), None);
        let error = replicate(&new, &old, stamped(&new, command)).unwrap_err();
        assert!(error.to_string().contains("upgrade this node"), "{error}");
    }
}

#[test]
fn ordinary_rejections_stop_no_replica_and_canary_rolls_back() {
    let ((old, _), (new, gate)) = (node::<0>(), node::<1>());
    let rejected = Some(ErrorKind::Rejected);
    for (command, expected) in
        [("renew", rejected), ("claim", None), ("claim", rejected), ("renew", None), ("nonsense", rejected)]
    {
        assert_eq!(replicate(&new, &new, stamped(&new, command)).unwrap(), expected);
        assert_eq!(replicate(&new, &old, stamped(&new, command)).unwrap(), expected);
    }
    assert_eq!(gate.used(), 0);
    Node::<0>::new(new.store().clone(), Desk::<0>).open(GroupId(1)).unwrap();
}

#[test]
fn commands_are_marked_only_in_a_rollout_from_level_8() {
    let ((new, gate), plain) = (node::<1>(), wire::encode_command(b"key", 0, None, b"claim"));
    assert_ne!(stamped(&new, "claim"), plain);
    gate.level().store(7, Ordering::Release);
    assert_eq!(stamped(&new, "claim"), plain);
    gate.level().store(8, Ordering::Release);
    gate.set_agreed(1);
    assert_eq!(stamped(&new, "claim"), plain);
}

#[test]
fn mark_from_a_client_stops_no_replica() {
    let ((old, _), (new, _)) = (node::<0>(), node::<1>());
    let mut marked = wire::encode_command(b"key", 254 << 24, None, b"nonsense");
    // A wrapper may drop the stamp.
    assert_eq!(replicate(&new, &old, marked.clone()).unwrap(), Some(ErrorKind::Unavailable));
    new.stamp(&mut marked);
    assert_eq!(replicate(&new, &old, marked).unwrap(), Some(ErrorKind::Rejected));
}

/// Counts the calls of its `apply`, in which "burn" takes over 60 ms of CPU time.
struct Stove(Arc<AtomicUsize>);

impl Machine for Stove {
    const VERSION: u32 = 1;

    fn apply(&self, _: &[u8], command: &[u8], _: &mut RowsMut<'_>) -> Reply {
        self.0.fetch_add(1, Ordering::Relaxed);
        let end = thread_cpu_time() + Duration::from_millis(60);
        while command == b"burn" && thread_cpu_time() <= end {
            std::hint::spin_loop();
        }
        Ok(Vec::new())
    }

    fn query(&self, _: &[u8], _: &[u8], _: &Rows<'_>) -> Reply {
        Ok(Vec::new())
    }

    fn is_costly(&self, command: &[u8]) -> bool {
        command == b"costly"
    }
}

fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// A leader in a rollout, and the number of its trials.
fn stove() -> (RowMachine<Stove, MemoryStore>, Arc<AtomicUsize>) {
    let trials = Arc::new(AtomicUsize::new(0));
    let leader = RowMachine::<Stove, MemoryStore>::new(MemoryStore::default(), Stove(trials.clone()));
    leader.settings().declaration.unwrap().gate.set_agreed(0);
    (leader, trials)
}

fn gets_mark(leader: &impl DiskMachine, key: &[u8], command: &str) -> bool {
    let plain = wire::encode_command(key, 0, None, command.as_bytes());
    let mut payload = plain.clone();
    leader.stamp(&mut payload);
    payload != plain
}

#[test]
fn costly_command_and_overlong_key_are_not_tried() {
    let ((leader, trials), key) = (stove(), vec![b'k'; wire::KEY_BYTES_MAX + 1]);
    assert!(!gets_mark(&leader, b"key", "costly"));
    assert!(!gets_mark(&leader, &key, "quick"));
    assert_eq!(trials.load(Ordering::Relaxed), 0);
    assert!(gets_mark(&leader, &key[1..], "quick"));
    assert_eq!(trials.load(Ordering::Relaxed), 1);
}

#[test]
fn slow_trial_suspends_trials_until_later_commands_have_paid_for_it() {
    let (leader, trials) = stove();
    assert!(gets_mark(&leader, b"key", "burn"));
    // It has left a debt of over 10 ms, and each command pays 100 µs.
    assert!(!(0..100).any(|_| gets_mark(&leader, b"key", "burn")));
    assert_eq!(trials.load(Ordering::Relaxed), 1);
    assert!((0..1_000_000).any(|_| gets_mark(&leader, b"key", "quick")));
}
