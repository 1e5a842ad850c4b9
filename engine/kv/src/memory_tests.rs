//! What admission counts bounds the memory: for every command, after a reload, and after deletes.
//!
//! A node counts the bytes that it has allocated, and the engine counts [`StateMachine::state_bytes`] for a state that it is yet to load.

use logdrive_api::{ApplyEntry, Replies, StateMachine};
use logdrive_shard::{GroupId, LogIndex};
use logdrive_testkit_base::heap::{Counting, live_bytes};

use crate::released_tests::workload::{COMMANDS, Group, encode, transaction};
use crate::stored::StoredGroup;
use crate::{Growth, KvMachine, Reply, limit_entry_at, limit_marks};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const LEVEL: u16 = 7;
/// The engine counts this much for each byte of an entry.
const CARRIED: i64 = 16;
/// What one step may take besides: a chunk that doubles, or parts that split.
const STEP_BYTES: i64 = 24 << 10;
/// What a group may take without any keys.
const EMPTY_BYTES: i64 = 3 << 10;
const ALL_TYPES: &str = "SHTLZX";
const HOUR_MS: u64 = 3_600_000;

/// A machine, and the memory that calls to it have taken.
struct Node {
    machine: KvMachine,
    bytes: i64,
    index: u64,
    time: u64,
}

impl Node {
    fn new() -> Node {
        let mut machine = KvMachine::new();
        machine.open(&[GroupId(1)]);
        machine.set_level(LEVEL);
        Node { machine, bytes: 0, index: 0, time: HOUR_MS }
    }

    /// Returns the memory that `call` has taken, once the machine has tidied up.
    fn measure(&mut self, call: impl FnOnce(&mut KvMachine)) -> i64 {
        let before = live_bytes();
        call(&mut self.machine);
        while self.machine.tidy() {}
        self.bytes += live_bytes() - before;
        live_bytes() - before
    }

    fn apply(&mut self, mut payload: Vec<u8>) -> i64 {
        self.index += 1;
        let at = self.machine.time_at(&payload).unwrap();
        payload[at..at + 8].copy_from_slice(&self.time.to_le_bytes());
        let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(self.index), payload: &payload };
        self.measure(|machine| machine.apply(&[entry], &mut Replies::default()))
    }

    /// Does what an idle leader does.
    fn wait(&mut self, millis: u64) {
        self.time += millis;
        if self.machine.next_end(None).is_some_and(|(due, _)| due <= self.time) {
            self.apply(self.machine.time_entry().to_vec());
        }
    }

    fn reloaded(&mut self) -> Node {
        let (mut node, mut view) = (Node::new(), self.machine.freeze(0));
        let mut snapshot = Vec::new();
        while !self.machine.write_view(&mut view, 1 << 20, &mut snapshot) {}
        self.machine.release(view);
        node.measure(|machine| {
            let mut loading = machine.begin_load(0);
            machine.load_part(&mut loading, &snapshot).unwrap();
            machine.finish_load(0, loading).unwrap();
        });
        node
    }
}

/// Keys of each type, and commands on them.
struct Case {
    dice: Group,
    /// How many keys there are of each name in the templates, the items of each, and the longest word.
    shape: (usize, usize, usize),
    keys: Vec<String>,
    node: Node,
}

impl Case {
    /// Only the keys whose letters are among `types` exist.
    fn new(name: &str, shape: (usize, usize, usize), types: &str) -> Case {
        let mut case = Case { dice: Group::new(7, name), shape, keys: Vec::new(), node: Node::new() };
        for (family, n) in (0..shape.0).flat_map(|family| [(family, 0), (family, 1)]) {
            let mut fill = |template: String| {
                if template.contains(|letter: char| letter.is_uppercase() && types.contains(letter)) {
                    let payload = encode(&case.draw(&template, family));
                    case.node.apply(payload);
                }
            };
            for (command, item) in
                [("hset H", " w i"), ("sadd T", " w"), ("rpush L", " w"), ("zadd Z", " i w")]
            {
                fill(format!("{command}{n}{}", item.repeat(shape.1)));
            }
            fill(format!("set S{n} w"));
            (1..=shape.1.min(200) + 6).for_each(|id| fill(format!("xadd X{n} {id} w i")));
            fill(format!("xgroup create X{n} g 0"));
            fill(format!("xreadgroup group g me count 4 streams X{n} >"));
        }
        case
    }

    /// Most words and destinations are new, so that repeating a command keeps adding what it can.
    fn draw(&mut self, template: &str, family: usize) -> Vec<String> {
        let mut words =
            self.dice.draw(&template.replace(" w", " word").replace(" wordith", " with").replace('D', "New"));
        for word in &mut words[1..] {
            let mut fresh =
                || format!("{}{}", self.dice.below(1 << 30), "x".repeat(self.dice.below(self.shape.2)));
            match word.as_str() {
                "word" => *word = fresh(),
                "New" => *word = format!("New{}", fresh()),
                _ if word.starts_with(char::is_uppercase) => *word += &format!(":{family}"),
                _ => {}
            }
            self.keys.extend(word.starts_with(char::is_uppercase).then(|| word.clone()));
        }
        words
    }

    /// Applies a command alone or in a transaction. Returns its growth if even an overdrawn node accepts it.
    fn step(&mut self, template: &str) -> i64 {
        let family = self.dice.below(self.shape.0);
        let words = self.draw(template, family);
        let mut payload = encode(&words);
        if payload[0] == 1 || words[0] != "watch" && self.dice.below(3) == 0 {
            payload = transaction(&[], &[&payload]);
        }
        if Growth::of(&payload).wants_limit {
            limit_entry_at(&mut payload, u64::MAX, LEVEL);
        }
        let machine = &self.node.machine;
        let counted =
            CARRIED * payload.len() as i64 + machine.built_bytes_max(&payload, machine.state_bytes(0)) as i64;
        let (is_possible, may_grow) = (Growth::is_possible(&payload), machine.may_grow(&payload));
        let grown = self.node.apply(payload);
        assert!(
            !may_grow || is_possible && grown <= counted + STEP_BYTES,
            "{grown} bytes for {counted}: {template}"
        );
        if is_possible { 0 } else { grown }
    }

    fn check_reload(&mut self, name: &str) {
        let (bytes, counted) = (self.node.bytes, self.node.machine.state_bytes(0) as i64);
        let reloaded = self.node.reloaded();
        assert_eq!(reloaded.machine.digest(0), self.node.machine.digest(0), "{name}");
        let loaded = reloaded.bytes;
        assert!(
            loaded <= bytes + bytes / 16 + STEP_BYTES,
            "{bytes} bytes become {loaded} in a reload: {name}"
        );
        assert!(loaded <= counted + counted / 8 + STEP_BYTES, "{loaded} bytes count as {counted}: {name}");
    }

    fn check_deletion(mut self, name: &str) {
        match self.dice.below(3) {
            0 => _ = self.node.apply(encode(&["flushall", ""])),
            1 => _ = self.node.apply(encode(&[&["del", "none"].map(str::to_owned), &self.keys[..]].concat())),
            _ => self.keys.iter().for_each(|key| _ = self.node.apply(encode(&["expire", key, "10"]))),
        }
        self.node.wait(HOUR_MS);
        assert!(self.node.machine.is_empty(0), "{name}");
        assert!(self.node.bytes <= EMPTY_BYTES, "{} bytes are left: {name}", self.node.bytes);
    }
}

#[test]
#[ignore = "long"]
fn admission_bounds_the_memory_of_every_command() {
    let templates: Vec<&str> = COMMANDS.lines().filter(|line| !line.is_empty()).collect();
    let shapes = [(1, 1_000, 12), (1, 60, 1_000), (40, 2, 600), (1, 8, 9_000)];
    for round in 0..crate::sweep::sweep(10) {
        for (template, shape) in templates.iter().flat_map(|template| shapes.map(|shape| (template, shape))) {
            let name = format!("{template} on {shape:?} in round {round}");
            let mut case = Case::new(&name, shape, if round == 0 { template } else { ALL_TYPES });
            let unrefused: i64 = (0..40).map(|_| case.step(template)).sum();
            assert!(unrefused <= STEP_BYTES / 4, "a full node grows by {unrefused} bytes: {name}");
            for _ in 0..2 * round {
                let other = templates[case.dice.below(templates.len())];
                case.step(other);
            }
            case.check_reload(&name);
            case.check_deletion(&name);
        }
    }
}

#[test]
fn compaction_changes_neither_the_state_nor_a_view() {
    for shape in [(1, 3_000, 200), (100, 2, 50)] {
        let mut node = Case::new("compaction", shape, ALL_TYPES).node;
        let (digest, bytes, string) =
            (node.machine.digest(0), node.bytes, node.machine.get(0, b"S0:0").unwrap().as_ptr());
        let mut view = node.machine.freeze(0);
        node.measure(|machine| assert!(machine.compact() && !machine.compact()));
        assert_ne!(node.machine.get(0, b"S0:0").unwrap().as_ptr(), string);
        assert!(node.machine.digest(0) == digest && node.bytes <= bytes);
        let mut snapshot = Vec::new();
        while !node.machine.write_view(&mut view, 1 << 20, &mut snapshot) {}
        assert!(snapshot.ends_with(&digest.to_le_bytes()));
    }
}

#[test]
fn crowded_marks_go_early_in_both_stores_from_level_7() {
    let watch = |prefix: &str, keys| {
        encode(&Vec::from_iter(
            std::iter::once("watch".to_owned()).chain((0..keys).map(|n| format!("{prefix}{n}"))),
        ))
    };
    limit_marks(1 << 20);
    let mut group = Group::new(7, "");
    group.apply(watch("many", 20_000));
    let [version, _] = group.apply(watch("last", 1));
    let Ok(Reply::Value(version)) = Reply::decode(&version) else { panic!("{version:?}") };
    let version = u64::from_le_bytes(version.try_into().unwrap());
    group.machine.set_level(6);
    assert_eq!((group.machine.next_end(None), group.stored.marks_due(6)), (None, None));
    assert_eq!(group.machine.time_entry(), StoredGroup::TIME_ENTRY);

    group.machine.set_level(LEVEL);
    // Each entry takes a millisecond.
    assert_eq!(
        (group.machine.next_end(None), group.stored.marks_due(LEVEL)),
        (Some((2_002, 0)), Some(2_002))
    );
    for _ in 0..1_000 {
        assert!(group.machine.state_bytes(0) > 1 << 20);
        group.apply(StoredGroup::time_entry(LEVEL).to_vec());
    }
    assert!(group.machine.state_bytes(0) < 8 << 10);
    assert_eq!(group.stored.digest(&group.rows).unwrap(), group.machine.digest(0));
    for reply in group.apply(transaction(&[(b"last0", version)], &[])) {
        assert!(matches!(Reply::decode(&reply), Ok(Reply::Values(_))));
    }
}
