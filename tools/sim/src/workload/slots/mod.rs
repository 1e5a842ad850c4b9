//! Requests of all families for the key-value machine, when its groups hold hash slots.
//!
//! Each key of the simulator stands for a hash tag. The tag has one number, whose history must be linearizable, and two values of each
//! type, which the replay checks. The values whose name ends in 0 never expire.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;

use logdrive::kv::slots::{Split, slot_of};
use logdrive::kv::{
    AnyCommand, AnyQuery, Command, Condition, ExpireIf, Expiry, Operation, Query, limit_entry_at,
};
use logdrive::levels::{LIMITED_ENTRIES, STREAMS};
use logdrive::node::LEVEL_WITH_TYPES;
use logdrive_shard::Random;

use crate::machine::keys::{KEYS, SLOTS_PER_KEY};
use crate::random::{RandomPurpose, chance, stream, within};

/// One template per line. `|` separates alternatives, in which commas separate words, and what follows `...` is repeated.
///
/// A capital is a value of that [type](TYPES), and `E` one of any type that may expire. `w` is a word, `i` an integer, `c` a count, `f` a
/// score, `b` a bound on names, `e` one beyond all names, and `ms` a lifetime.
const TEMPLATES: &str = include_str!("commands.txt");

/// The letter of each type, and the request for a whole value.
const TYPES: [(&str, &str); 6] = [
    ("S", "get S0"),
    ("H", "hgetall H0"),
    ("T", "smembers T0"),
    ("L", "lrange L0 0 -1"),
    ("Z", "zrange Z0 0 -1 withscores"),
    ("X", "xrange X0 - +"),
];

/// A read that is estimated to take so long that a helper does it, but finds no key.
const LONG_READ: &str = "srandmember N0 -60000";

/// Leaves room for the attempt number and a session's header.
const REQUEST_BYTES_MAX: usize = 7_900;

/// The name of one of a key's values. Even keys have the first of their slots and odd keys the last, so all are next to a cut.
pub(crate) fn name(key: u32, suffix: &str) -> String {
    static TAGS: LazyLock<[u32; KEYS]> = LazyLock::new(|| {
        std::array::from_fn(|key| {
            let slot = first_slot(key as u32) + key as u16 % 2 * (SLOTS_PER_KEY - 1);
            (0..u32::MAX)
                .find(|tag| slot_of(tag.to_string().as_bytes()) == slot)
                .expect("every slot has a tag")
        })
    });
    format!("{{{}}}{suffix}", TAGS[key as usize])
}

pub(crate) fn first_slot(key: u32) -> u16 {
    key as u16 * SLOTS_PER_KEY
}

/// The argument of a split of these keys. It is invalid if a half would be empty.
pub(crate) fn split_argument(keys: Range<u32>, at: u32) -> Vec<u8> {
    Split::new(first_slot(keys.start)..first_slot(keys.end), first_slot(at))
        .map_or_else(Vec::new, Split::encode)
}

/// Queries for all values that never expire. No split or merge may change their answers.
pub(crate) fn probes() -> Vec<Vec<u8>> {
    let all = (0..KEYS as u32).flat_map(|key| TYPES.map(|(_, template)| (key, template)));
    all.map(|(key, template)| Draw { random: &mut Random::new(0), key, level: 0 }.request(template).0)
        .collect()
}

/// The requests of a run that are not about a key's number.
pub(crate) struct SlotRequests {
    random: Random,
    /// By operation number.
    pub(crate) drawn: BTreeMap<u64, Vec<u8>>,
}

impl SlotRequests {
    pub(crate) fn new(seed: u64) -> SlotRequests {
        SlotRequests { random: stream(seed, RandomPurpose::Clients, 6), drawn: BTreeMap::new() }
    }

    /// Gives two operations in three a request of their own, if the feature level has collections.
    pub(crate) fn draw(&mut self, op: u64, key: u32, is_write: bool, level: u16) {
        if level < LEVEL_WITH_TYPES || chance(&mut self.random, 3) {
            return;
        }
        let mut draw = Draw { random: &mut self.random, key, level };
        let request = if is_write { draw.entry() } else { draw.query() };
        self.drawn.extend((request.len() <= REQUEST_BYTES_MAX).then_some((op, request)));
    }

    /// Gives an operation a write of a large string.
    pub(crate) fn draw_large(&mut self, op: u64, key: u32, bytes: Range<u64>) {
        let (name, value) = (name(key, "S1"), vec![op as u8; within(&mut self.random, bytes) as usize]);
        let mut payload = Vec::new();
        Command::Set { key: name.as_bytes(), value: &value, condition: Condition::Always, get: false }
            .encode(&mut payload);
        self.drawn.insert(op, payload);
    }
}

struct Draw<'a> {
    random: &'a mut Random,
    key: u32,
    level: u16,
}

impl Draw<'_> {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.below(choices.len() as u64) as usize]
    }

    /// One command, or a transaction that fills a collection and then works on it.
    fn entry(&mut self) -> Vec<u8> {
        let mut payload = Vec::new();
        if chance(self.random, 2) {
            payload = self.matching(|_, is_write| is_write);
        } else {
            let mut steps = vec![self.matching(|template, _| template.contains("..."))];
            steps.extend((0..self.random.below(6)).map(|_| self.matching(|_, _| true)));
            steps.extend(chance(self.random, 6).then(|| self.request(LONG_READ).0));
            let (steps, key) = (steps.iter().map(Vec::as_slice).collect::<Vec<_>>(), self.word("E"));
            let watched = [(key.as_bytes(), 0)];
            let watched = &watched[..chance(self.random, 4).into()];
            AnyCommand::Transaction { watched, steps: &steps }.encode_timed(&mut payload);
        }
        if self.level >= LIMITED_ENTRIES {
            let memory_bytes = if chance(self.random, 8) { 4 << 10 } else { 1 << 30 };
            limit_entry_at(&mut payload, memory_bytes, self.level);
        }
        payload
    }

    /// Outside an entry, replicas choose random members differently.
    fn query(&mut self) -> Vec<u8> {
        match chance(self.random, 10) {
            true => self.request(LONG_READ).0,
            false => self.matching(|template, is_write| !is_write && !template.contains("rand")),
        }
    }

    /// A request that the level has. Each key prefers one type, so that its commands meet.
    fn matching(&mut self, is_wanted: impl Fn(&str, bool) -> bool) -> Vec<u8> {
        static LINES: LazyLock<Vec<(&str, u16)>> =
            LazyLock::new(|| TEMPLATES.lines().map(|line| (line, level_of(line))).collect());
        let preferred = TYPES[self.key as usize % TYPES.len()].0;
        loop {
            let (template, level) = self.pick(&LINES);
            if level > self.level || !(template.contains(preferred) || chance(self.random, 12)) {
                continue;
            }
            let (request, is_write) = self.request(template);
            if is_wanted(template, is_write) {
                return request;
            }
        }
    }

    /// The request of a template, and whether it is a write.
    fn request(&mut self, template: &str) -> (Vec<u8>, bool) {
        let (once, repeated) = template.split_once(" ...").unwrap_or((template, ""));
        let repeated = repeated.repeat(self.pick(&[1, 3, 16]));
        let mut words = Vec::new();
        for choices in [once, &repeated].concat().split(' ') {
            let choice = self.pick(&choices.split('|').collect::<Vec<_>>());
            words.extend(choice.split_terminator(',').map(|word| self.word(word)));
        }
        encode(&words)
    }

    fn word(&mut self, word: &str) -> String {
        let n = self.random.below(48);
        match word {
            "S" | "H" | "T" | "L" | "Z" | "X" => name(self.key, &format!("{word}{}", u8::from(n < 16))),
            "E" => name(
                self.key,
                &format!("{}1", TYPES[if n < 24 { self.key.into() } else { n } as usize % TYPES.len()].0),
            ),
            "w" => format!("{n}{}", "x".repeat(if n.is_multiple_of(4) { 400 } else { 0 })),
            "i" => (n as i64 / 4 - 6).to_string(),
            "c" => (n % 8).to_string(),
            "f" => self.pick(&["-inf", "-2", "0.5", "1", "1", "7", "3e15"]).to_owned(),
            "b" => self.pick(&["-", "+", "[2", "(35"]).to_owned(),
            // Among unequal scores, a read up to any other bound is unspecified, and differs between replicas.
            "e" => self.pick(&["-", "+", "[/", "(~~"]).to_owned(),
            "ms" => (1 << (n % 13)).to_string(),
            _ if word.starts_with(char::is_uppercase) => name(self.key, word),
            _ => word.to_owned(),
        }
    }
}

fn operation(command: &str) -> Option<Operation> {
    Operation::ALL.iter().copied().find(|operation| operation.name() == command)
}

/// The feature level from which a template has one meaning on all replicas.
fn level_of(template: &str) -> u16 {
    match template.split(' ').next().unwrap_or_default() {
        "watch" => STREAMS,
        // Without limits, a range of names depends on how a replica has divided the set.
        command if command.contains("lex") => LIMITED_ENTRIES,
        command => operation(command).map_or(LEVEL_WITH_TYPES, Operation::level),
    }
}

/// Encodes a command or a query, and returns whether it is a command.
fn encode(words: &[String]) -> (Vec<u8>, bool) {
    let arguments = &words[1..].iter().map(String::as_bytes).collect::<Vec<_>>()[..];
    let (key, keys, last) = (arguments[0], arguments, arguments[arguments.len() - 1]);
    let number = |at: usize| words[at].parse::<i64>().expect("the template has a number here");
    let pairs = &arguments.chunks_exact(2).map(|pair| (pair[0], pair[1])).collect::<Vec<_>>()[..];
    let (condition, get, mut out) = (Condition::Always, false, Vec::new());
    let expire = |expiry| AnyCommand::Expire { key, expiry, condition: ExpireIf::default() };
    let request = match words[0].as_str() {
        "set" => Ok(Command::Set { key, value: last, condition, get: true }.into()),
        "setnx" => Ok(Command::Set { key, value: last, condition: Condition::IfAbsent, get }.into()),
        "setex" => Ok(AnyCommand::SetFor {
            key,
            value: arguments[1],
            condition,
            get,
            expiry: Expiry::After(number(3)),
        }),
        "del" => Ok(Command::Delete { keys }.into()),
        "incrby" => Ok(Command::Increment { key, by: number(2) }.into()),
        "incrbyfloat" => Ok(AnyCommand::IncrementDecimal { key, by: last }),
        "mset" => Ok(Command::SetMany { pairs }.into()),
        "msetnx" => Ok(AnyCommand::SetManyIfAbsent { pairs }),
        "expire" => Ok(expire(Expiry::After(number(2)))),
        "persist" => Ok(expire(Expiry::Never)),
        "getex" => Ok(AnyCommand::GetExpire { key, expiry: Expiry::After(number(2)) }),
        "getdel" => Ok(AnyCommand::GetDelete { key }),
        "append" => Ok(AnyCommand::Append { key, value: last }),
        "setrange" => Ok(AnyCommand::SetRange { key, offset: number(2) as u64, value: last }),
        "watch" => Ok(AnyCommand::Watch { keys }),
        "get" => Err(Query::Get { key }.into()),
        "mget" => Err(Query::GetMany { keys }.into()),
        "exists" => Err(Query::Exists { keys }.into()),
        "type" => Err(AnyQuery::Type { key }),
        "pttl" => Err(AnyQuery::TimeLeft { key }),
        "versions" => Err(AnyQuery::Versions { keys }),
        command => match operation(command).expect("the other templates name operations") {
            operation if operation.is_write() => Ok(AnyCommand::Call { operation, arguments }),
            operation => Err(AnyQuery::Call { operation, arguments }),
        },
    };
    match &request {
        Ok(command) => command.encode_timed(&mut out),
        Err(query) => query.encode(&mut out),
    }
    (out, request.is_ok())
}

#[cfg(test)]
mod tests {
    use logdrive::api::{ApplyEntry, Replies, StateMachine};
    use logdrive::kv::{Failure, KvMachine, Reply};
    use logdrive_shard::{GroupId, LogIndex};

    use super::*;

    #[test]
    fn every_operation_has_a_template() {
        for operation in Operation::ALL.iter().filter(|operation| !operation.is_internal()) {
            let start = format!("{} ", operation.name());
            assert!(TEMPLATES.lines().any(|template| template.starts_with(&start)), "{operation:?}");
        }
    }

    #[test]
    fn every_template_can_succeed() {
        let (mut machine, random) = (KvMachine::new(), &mut Random::new(1));
        machine.open(&[GroupId(1)]);
        let mut failing: BTreeMap<_, Option<Failure>> = TEMPLATES.lines().map(|line| (line, None)).collect();
        for (index, template) in (1..20_000).map(LogIndex).zip(TEMPLATES.lines().cycle()) {
            let key = (index.0 / 1_500) as u32;
            let (request, is_write) = Draw { random, key, level: 0 }.request(template);
            let mut replies = Replies::default();
            match is_write {
                true => machine.apply(
                    &[ApplyEntry { slot: 0, group: GroupId(1), index, payload: &request }],
                    &mut replies,
                ),
                false => replies.push_with(|reply| machine.query(0, &request, reply)),
            }
            match (Reply::decode(replies.get(0)), failing.get_mut(template)) {
                (Ok(Reply::Failed(failure)), Some(last)) => *last = Some(failure),
                _ => _ = failing.remove(template),
            }
        }
        assert!(failing.is_empty(), "{failing:?}");
    }
}
