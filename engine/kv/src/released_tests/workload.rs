//! Seeded entries, and a hash of what they do in both stores. It uses only what 5fc7dd0 has, so that a release can run it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use logdrive_shard::{GroupId, LogIndex};
use xxhash_rust::xxh3::xxh3_64_with_seed as hash;

use super::api::{ApplyEntry, DiskResult, RecordWrite, Replies, StateMachine};
use super::kv::stored::{RowIter, Rows, StoredGroup};
use super::kv::{
    AnyCommand, AnyQuery, Command, Condition, ExpireIf, Expiry, KvMachine, Operation, Query, Reply,
};

/// One template per line; see [`Group::draw`]. Each paragraph after the first came with one more feature level.
pub(crate) const COMMANDS: &str = include_str!("commands.txt");

/// A line for each case: its hash and its name.
pub(super) fn outcomes(level: u8) -> Vec<String> {
    let templates = || COMMANDS.split("\n\n").take(usize::from(level) - 4).flat_map(str::lines);
    let mut lines = Vec::new();
    for template in templates() {
        let mut group = Group::filled(level, template, 300);
        (0..24).for_each(|_| group.try_forms(template));
        lines.push(group.outcome(template));
    }
    // A range of names among unequal scores shows how a set is divided into parts. The longer members make hundreds of them.
    for (members, bytes) in [(200, 100), (700, 900)] {
        for build in [
            "zadd Z0 1 one",
            "zrangestore Z0 Z1 3 -1",
            "zrangestore Z0 Z1 3 -1 rev",
            "zunionstore Z0 3 T0 Z0 Z1",
            "zinterstore Z0 2 Z0 Z1 weights 1 -2",
            "zdiffstore Z0 2 T0 D0",
            "zremrangebyrank Z0 150 -160",
        ] {
            let mut group = Group::new(level, build);
            group.search_names(build, members, bytes);
            lines.push(group.outcome(&format!("names of {members} after {build}")));
        }
    }
    if level >= 6 {
        let mut group = Group::filled(level, "", 400_000);
        (0..2).for_each(|n| group.run(&format!("setrange S{n} 8000000 x")));
        for template in templates() {
            group.random = hash(template.as_bytes(), 0);
            let limits = [(); 3].map(|()| group.limits(template));
            lines.push(format!("{limits:?} limits of {template}"));
        }
    }
    lines
}

/// One group in memory, and the same on rows.
pub(crate) struct Group {
    pub(crate) machine: KvMachine,
    pub(crate) stored: StoredGroup,
    pub(crate) rows: MapRows,
    level: u8,
    index: u64,
    random: u64,
    long_bytes: usize,
    replies: [u64; 2],
}

impl Group {
    pub(crate) fn new(level: u8, seed: &str) -> Group {
        let (mut machine, rows) = (KvMachine::new(), MapRows::default());
        machine.open(&[GroupId(1)]);
        let (stored, random) = (StoredGroup::open(&rows, GroupId(1)).unwrap(), hash(seed.as_bytes(), 0));
        Group { machine, stored, rows, level, index: 0, random, long_bytes: 0, replies: [0; 2] }
    }

    /// With two keys of each type, in which some words have `long_bytes`.
    pub(crate) fn filled(level: u8, seed: &str, long_bytes: usize) -> Group {
        let mut group = Group { long_bytes, ..Group::new(level, seed) };
        for n in 0..2 {
            for (command, item) in
                [("hset H", " w i"), ("sadd T", " w"), ("rpush L", " w"), ("zadd Z", " f w")]
            {
                group.run(&format!("{command}{n}{}", item.repeat(40)));
            }
            group.run(["set S0 i", "setex S1 w 40"][n]);
            if level >= 6 {
                (1..7).for_each(|id| group.run(&format!("xadd X{n} {id} w i")));
                group.run(&format!("xgroup create X{n} g 0"));
                group.run(&format!("xreadgroup group g me count 4 streams X{n} >"));
            }
        }
        Group { long_bytes: 300, ..group }
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.random = hash(&self.random.to_le_bytes(), 1);
        (self.random % bound as u64) as usize
    }

    /// Chooses among the alternatives that `|` separates, in which commas separate words. Capitals are keys, usually of the right type.
    /// `w` is a word, `i` an integer, `c` a count, `f` a score and `b` a bound on names.
    pub(crate) fn draw(&mut self, template: &str) -> Vec<String> {
        let mut words = Vec::new();
        for choices in template.split(' ').map(|choices| choices.split('|').collect::<Vec<_>>()) {
            for word in choices[self.below(choices.len())].split_terminator(',') {
                let n = self.below(48);
                let letter = char::from(b'a' + (n % 24) as u8);
                words.push(match word {
                    "S" | "H" | "T" | "L" | "Z" | "X" | "D" if n < 4 => {
                        ["S0", "H0", "D0", "D1"][n].to_owned()
                    }
                    "S" | "H" | "T" | "L" | "Z" | "X" | "D" => format!("{word}{}", n % 2),
                    "w" => format!("{letter}{n}{}", "x".repeat(if n < 16 { self.long_bytes } else { 0 })),
                    "i" => (n as i64 / 4 - 6).to_string(),
                    "c" => (n % 8).to_string(),
                    "f" => ["-inf", "-2", "-0", "0.1", "1", "1", "3e15", "inf"][n % 8].to_owned(),
                    "b" if n < 8 => ["-", "+"][n % 2].to_owned(),
                    "b" => format!("{}{letter}", ["[", "("][n % 2]),
                    _ => word.to_owned(),
                });
            }
        }
        words
    }

    /// Applies a write, with limits if the level has them.
    pub(crate) fn run(&mut self, template: &str) {
        let payload = encode(&self.draw(template));
        self.apply(self.limited(payload, u8::MAX));
    }

    /// Sets the version that the level brought, and the code of an allowance.
    pub(crate) fn limited(&self, mut payload: Vec<u8>, code: u8) -> Vec<u8> {
        if self.level >= 6 && payload[0] == 3 {
            (payload[0], payload[2]) = (self.level - 2, code);
        }
        payload
    }

    /// Returns the reply of each store.
    pub(crate) fn apply(&mut self, mut payload: Vec<u8>) -> [Vec<u8>; 2] {
        self.index += 1;
        if let Some(at) = self.machine.time_at(&payload) {
            payload[at..at + 8].copy_from_slice(&(1_000 + self.index).to_le_bytes());
        }
        let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(self.index), payload: &payload };
        let (mut replies, mut staged) = (Replies::default(), Vec::new());
        self.machine.apply(&[entry], &mut replies);
        self.stored.apply(&self.rows, &[entry], &mut replies).unwrap();
        self.stored.take_staged(&mut staged);
        self.rows.write(staged).unwrap();
        self.replies = [0, 1].map(|n| hash(replies.get(n), self.replies[n]));
        [0, 1].map(|n| replies.get(n).to_vec())
    }

    /// Applies a command alone or in a transaction, at times with a bad argument.
    fn try_forms(&mut self, template: &str) {
        let mut words = self.draw(template);
        if self.below(8) == 0 {
            let at = 1 + self.below(words.len() - 1);
            words[at] = ["", "nan", "-1", "1.5"][self.below(4)].to_owned();
        }
        let step = encode(&words);
        let is_query = step[0] == 1;
        let payload = if is_query || self.below(3) == 0 { transaction(&[], &[&step]) } else { step };
        let is_limited = template.contains("lex") || self.below(2) == 0;
        self.apply(if is_limited { self.limited(payload, u8::MAX) } else { payload });
        self.replies[0] ^= self.machine.digest(0);
    }

    fn search_names(&mut self, build: &str, members: usize, bytes: usize) {
        for command in ["zadd Z0", "zadd Z1", "sadd T0"] {
            let mut words = self.draw(command);
            for n in 0..members {
                words.extend(command.starts_with('z').then(|| self.below(200).to_string()));
                words.push(format!("{}{n}{}", char::from(b'a' + (n * 7 % 24) as u8), "x".repeat(bytes)));
            }
            self.apply(encode(&words));
        }
        self.run(build);
        for round in 0..24 {
            if round % 4 == 0 {
                self.stored.shrink_cache(0);
            }
            self.run(if round < 20 {
                "zrangestore D0 Z0 b + bylex limit 0 1"
            } else {
                "zremrangebylex Z0 b b"
            });
            self.run("zpopmin D0");
            self.run("zadd Z0 f w");
        }
    }

    /// The smallest allowance for three such steps, and how many of them are too much work. A stale watch keeps them from running.
    fn limits(&mut self, template: &str) -> (usize, usize) {
        let step = encode(&self.draw(template));
        let mut is_accepted = |steps: usize, code: usize| {
            let payload = &self.limited(transaction(&[(b"stale", 1)], &vec![&step[..]; steps]), code as u8);
            let (index, mut replies) = (LogIndex(self.index), Replies::default());
            self.machine.apply(&[ApplyEntry { slot: 0, group: GroupId(1), index, payload }], &mut replies);
            Reply::decode(replies.get(0)) == Ok(Reply::Nil)
        };
        let numbers = Vec::from_iter(0..600);
        let code = numbers[..256].partition_point(|code| !is_accepted(3, *code));
        (
            code,
            if is_accepted(600, 255) { 0 } else { numbers.partition_point(|steps| is_accepted(*steps, 255)) },
        )
    }

    fn outcome(&self, name: &str) -> String {
        let digests = [self.machine.digest(0), self.stored.digest(&self.rows).unwrap()];
        let [memory, rows] = [0, 1].map(|n| hash(&digests[n].to_le_bytes(), self.replies[n]) as u32);
        format!("{memory:08x} {rows:08x} {name}")
    }
}

pub(crate) fn transaction(watched: &[(&[u8], u64)], steps: &[&[u8]]) -> Vec<u8> {
    let mut payload = Vec::new();
    AnyCommand::Transaction { watched, steps }.encode_timed(&mut payload);
    payload
}

/// Encodes a command or a query.
pub(crate) fn encode(words: &[impl AsRef<str>]) -> Vec<u8> {
    let (name, mut out) = (words[0].as_ref(), Vec::new());
    let arguments = &words[1..].iter().map(|word| word.as_ref().as_bytes()).collect::<Vec<_>>()[..];
    let (key, keys, value) = (arguments[0], arguments, arguments[arguments.len() - 1]);
    let number = words.iter().find_map(|word| word.as_ref().parse().ok()).unwrap_or(0);
    let pairs = &arguments.as_chunks().0.iter().map(|[key, value]| (*key, *value)).collect::<Vec<_>>();
    let (expiry, condition) = (Expiry::After(number), ExpireIf::default());
    let request = match name {
        "set" => Ok(Command::Set { key, value, condition: Condition::Always, get: false }.into()),
        "setnx" => Ok(Command::Set { key, value, condition: Condition::IfAbsent, get: false }.into()),
        "setxxget" => Ok(Command::Set { key, value, condition: Condition::IfPresent, get: true }.into()),
        "setex" => {
            Ok(AnyCommand::SetFor { key, value: keys[1], condition: Condition::Always, get: false, expiry })
        }
        "del" | "watch" => Ok(Command::Delete { keys }.into()),
        "incrby" => Ok(Command::Increment { key, by: number }.into()),
        "mset" => Ok(Command::SetMany { pairs }.into()),
        "msetnx" => Ok(AnyCommand::SetManyIfAbsent { pairs }),
        "expire" => Ok(AnyCommand::Expire { key, expiry, condition }),
        "persist" => Ok(AnyCommand::Expire { key, expiry: Expiry::Never, condition }),
        "getex" => Ok(AnyCommand::GetExpire { key, expiry }),
        "getdel" => Ok(AnyCommand::GetDelete { key }),
        "append" => Ok(AnyCommand::Append { key, value }),
        "setrange" => Ok(AnyCommand::SetRange { key, offset: number.unsigned_abs(), value }),
        "incrbyfloat" => Ok(AnyCommand::IncrementDecimal { key, by: value }),
        "flushall" => Ok(AnyCommand::Clear),
        "get" => Err(AnyQuery::Basic(Query::Get { key })),
        "mget" => Err(AnyQuery::Basic(Query::GetMany { keys })),
        "exists" => Err(AnyQuery::Basic(Query::Exists { keys })),
        "type" => Err(AnyQuery::Type { key }),
        "pttl" => Err(AnyQuery::TimeLeft { key }),
        "pexpiretime" => Err(AnyQuery::End { key }),
        "versions" => Err(AnyQuery::Versions { keys }),
        _ => match *Operation::ALL.iter().find(|known| known.name() == name).unwrap() {
            operation if operation.is_write() => Ok(AnyCommand::Call { operation, arguments }),
            operation => Err(AnyQuery::Call { operation, arguments }),
        },
    };
    match request {
        Ok(command) => command.encode_timed(&mut out),
        Err(query) => query.encode(&mut out),
    }
    if name == "watch" {
        // 5fc7dd0 has no variant for it.
        out[1] = 180;
    }
    out
}

#[derive(Default)]
pub(crate) struct MapRows(RefCell<BTreeMap<Vec<u8>, Vec<u8>>>);

impl Rows for MapRows {
    fn get(&self, key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        Ok(self.0.borrow().get(key).cloned())
    }

    fn range(&self, keys: Range<Vec<u8>>) -> DiskResult<RowIter> {
        let rows =
            Vec::from_iter(self.0.borrow().range(keys).map(|(key, row)| Ok((key.clone(), row.clone()))));
        Ok(Box::new(rows.into_iter()))
    }

    fn write(&self, rows: Vec<RecordWrite>) -> DiskResult<()> {
        for (key, row) in rows {
            match row {
                Some(row) => self.0.borrow_mut().insert(key, row),
                None => self.0.borrow_mut().remove(&key),
            };
        }
        Ok(())
    }

    fn hash(&self, key: &[u8]) -> [u8; 32] {
        std::array::from_fn(|n| hash(key, n as u64) as u8)
    }
}
