//! Lists how long each costly command holds its core, and how its time grows with ten times the data.
//!
//! `cargo run --release -p logdrive-kv --example costs [-- WORD]` runs the cases whose names contain the word. Each collection is close to
//! the largest that a key may hold, and each request close to the default limits. Times are this thread's CPU time, in milliseconds.
//! It fails if a step on the core takes over 100 ms.

use std::process::ExitCode;

use logdrive_api::{ApplyEntry, Plan, Replies, StateMachine};
use logdrive_kv::{AnyCommand, AnyQuery, Command, Condition, KvMachine, Operation, Reply, limit_entry};
use logdrive_shard::{GroupId, LogIndex};
use rustix::time::{ClockId, clock_gettime};

const CORE_MS_MAX: f64 = 100.0;

/// A name, the commands that prepare it, and the one that is measured. `;` separates commands, which are measured as one transaction.
///
/// `l` is a list of 7 million, `s` a set of 4.5 million, `z` a sorted set of 3.5 million and `h` a hash of 500,000; `t` and `y` have half
/// of `s` and `z`. `{n}` is a number that shrinks with the data. `n*command` repeats a command and `n*word` a word, with `#` counting from 0.
/// That count shrinks too, unless it is written `n+word`.
const CASES: &[(&str, &str, &str)] = &[
    ("SUNIONSTORE of 65,000 absent keys", "", "sunionstore out 65000*absent#"),
    ("ZUNIONSTORE of 65,000 absent keys", "", "zunionstore out {65000} 65000*absent#"),
    ("SUNION of 1,000 sets of 1,000", "1000*sadd a# 1000+#", "sunion 1000*a#"),
    ("SDIFF of a set and 10,000 small ones", "10000*sadd b# x", "sdiffstore out t 10000*b#"),
    ("ZUNIONSTORE of 300 sorted sets of 1,000", "300*sadd c# 1000+#", "zunionstore out {300} 300*c#"),
    ("SUNIONSTORE", "", "sunionstore out s t"),
    ("SINTERSTORE", "", "sinterstore out s t"),
    ("SINTER of a small and a large set", "sadd few 0000001 0000002", "sinter s few"),
    ("SDIFF", "", "sdiff s t"),
    ("SINTERCARD", "", "sintercard 2 s t"),
    ("ZUNIONSTORE", "", "zunionstore out 2 z y"),
    ("ZINTERSTORE", "", "zinterstore out 2 z y"),
    ("ZDIFF", "", "zdiff 2 z y withscores"),
    ("ZINTERCARD", "", "zintercard 2 z y"),
    ("ZRANGESTORE", "", "zrangestore out z 0 -1"),
    ("SMEMBERS", "", "smembers s"),
    ("HKEYS", "", "hkeys h"),
    ("LRANGE", "", "lrange l 0 {5000000}"),
    ("ZREVRANGE", "", "zrevrange z 0 {2500000} withscores"),
    ("SRANDMEMBER, repeating", "", "srandmember s -{2000000}"),
    ("ZRANDMEMBER, distinct", "", "zrandmember z {2000000}"),
    ("HSCAN with a long pattern", "", "hscan h 0 count 10000 match *?*?*?*?*?*?*?*?*?*?*?*?*?*?*?*?*?*?*?x"),
    ("SMISMEMBER of 65,000", "", "smismember s 65000*#"),
    ("ZADD of 32,000", "zrangestore out z 0 -1", "zadd out 64000*#"),
    ("ZADD of 1,500", "", "zadd out 3000*#"),
    ("10,000 ZRANK in MULTI", "", "10000*zrank z #"),
    ("10,000 LINDEX in MULTI", "", "10000*lindex l {3000000}"),
    ("LPOS of the last, RANK -1", "rpush l last", "lpos l last rank -1"),
    ("LPOS of none, RANK -1", "", "lpos l none rank -1"),
    ("LREM of the last, count -1", "rpush l last", "lrem l -1 last"),
    ("LREM of none", "", "lrem l 0 none"),
    ("LINSERT at the end", "rpush l pivot", "linsert l before pivot new"),
    ("700 LREM in MULTI", "", "700*lrem l 1 #"),
    ("SPOP", "sunionstore out s", "spop out {2000000}"),
    ("ZPOPMAX", "zrangestore out z 0 -1", "zpopmax out {2000000}"),
    ("ZREMRANGEBYRANK", "zrangestore out z 0 -1", "zremrangebyrank out {1000000} {3000000}"),
    ("ZREMRANGEBYLEX, unequal scores", "zrangestore out z 0 -1", "zremrangebylex out - +"),
    ("COPY of a sorted set", "", "copy z out replace"),
    ("RENAME of a sorted set", "copy z other", "rename other out"),
    ("BITOP of 16 strings of 8 MB", "16*setbit bits# 66000000 1", "bitop xor out 16*bits#"),
    ("BITOP of 7 strings of 8 MB", "", "bitop or out bits0000000 6*bits#"),
    ("30 COPY of a string in MULTI", "setbit bits {66000000} 1", "30*copy bits copy#"),
    ("BITCOUNT", "", "bitcount bits"),
    ("BITPOS", "", "bitpos bits 1"),
    ("500 SETBIT in MULTI", "", "500*setbit bits 7 1"),
    ("LPOP", "", "lpop l {3000000}"),
    ("LTRIM", "", "ltrim l 0 0"),
    ("SETBIT at the end of a new string", "", "setbit new {60000000} 1"),
    ("XRANGE", "1000000*xadd x * field #", "xrange x - + count {300000}"),
    ("XREADGROUP", "xgroup create x g 0", "xreadgroup group g c streams x >"),
    ("XINFO STREAM FULL", "", "xinfo stream x full count {100000}"),
    ("XAUTOCLAIM", "90*xreadgroup group g c count 9000 streams x >", "xautoclaim x g d 0 0 count {10000}"),
    ("XGROUP DELCONSUMER", "", "xgroup delconsumer x g c"),
    ("XTRIM", "", "xtrim x maxlen 1"),
];

struct Group {
    machine: KvMachine,
    index: u64,
    divisor: usize,
}

#[derive(Default)]
struct Times {
    core_ms: f64,
    helper_ms: f64,
    failure: Option<String>,
}

fn main() -> ExitCode {
    let wanted = std::env::args().nth(1).unwrap_or_default();
    let mut groups = [10, 1].map(Group::filled);
    let mut longest_ms = 0.0_f64;
    println!("| command | on the core | on a helper thread | growth |\n|---|---|---|---|");
    let mut report = |name: &str, run: &dyn Fn(&mut Group) -> Times| {
        if name.contains(&wanted) {
            let [small, Times { core_ms, helper_ms, failure }] = groups.each_mut().map(run);
            let growth = (core_ms + helper_ms) / (small.core_ms + small.helper_ms);
            let failure = failure.map_or(String::new(), |failure| format!(" {failure}"));
            println!("| {name}{failure} | {core_ms:.1} | {helper_ms:.0} | {growth:.0} |");
            longest_ms = longest_ms.max(core_ms);
        }
    };
    for (name, before, measured) in CASES {
        report(name, &|group| {
            group.commands(before).iter().for_each(|command| _ = group.run(std::slice::from_ref(command)));
            group.run(&group.commands(measured))
        });
    }
    report("KEYS with a pattern of 1 KiB and a key of 1 MiB", &Group::match_long_key);
    if longest_ms > CORE_MS_MAX { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

impl Group {
    fn filled(divisor: usize) -> Group {
        let mut group = Group { machine: KvMachine::new(), index: 0, divisor };
        group.machine.open(&[GroupId(1)]);
        // Small collections fit in the processor's cache, so filling and merging those is several times faster.
        for (command, key, count) in [
            ("rpush", "l", 7_000_000),
            ("sadd", "s", 4_500_000),
            ("sadd", "t", 2_250_000),
            ("zadd", "z", 3_500_000),
            ("zadd", "y", 1_750_000),
            ("hset", "h", 500_000),
        ] {
            let (is_merged, mut parts) = (matches!(command, "sadd" | "zadd"), Vec::new());
            for low in (0..count / divisor).step_by(5_000) {
                let part = if is_merged { format!("{key}{low}") } else { key.to_owned() };
                let mut words = vec![command.to_owned(), part.clone()];
                for n in low..low + 5_000 {
                    words.extend((command == "zadd").then(|| (n * 7_919 % 3_000_017).to_string()));
                    words.push(format!("{n:07}"));
                    words.extend((command == "hset").then(|| format!("{n:0100}")));
                }
                assert_eq!(group.run(&[words]).failure, None, "{key}");
                parts.push(part);
            }
            if is_merged {
                let count = if command == "zadd" { format!(" {}", parts.len()) } else { String::new() };
                let line = format!("{}unionstore {key}{count} {}", &command[..1], parts.join(" "));
                assert_eq!(group.run(&group.commands(&line)).failure, None, "{key}");
            }
        }
        group
    }

    /// Expands the notation of [`CASES`].
    fn commands(&self, text: &str) -> Vec<Vec<String>> {
        let repeated = |text: &str| -> Option<(usize, String)> {
            let (count, rest) = text.split_once(['*', '+'])?;
            let divisor = if text[count.len()..].starts_with('*') { self.divisor } else { 1 };
            Some((count.parse::<usize>().ok()? / divisor, rest.to_owned()))
        };
        let word = |word: &str, n: usize| match (repeated(word), word.split_once('{')) {
            (Some((count, word)), _) => (0..count).map(|n| word.replace('#', &format!("{n:07}"))).collect(),
            (_, Some((sign, number))) => {
                let number: usize = number.trim_end_matches('}').parse().expect("braces hold a number");
                vec![format!("{sign}{}", number / self.divisor)]
            }
            _ => vec![word.replace('#', &format!("{n:07}"))],
        };
        let mut commands = Vec::new();
        for line in text.split_terminator(';') {
            let (count, line) = repeated(line).unwrap_or((1, line.to_owned()));
            commands.extend((0..count).map(|n| line.split(' ').flat_map(|text| word(text, n)).collect()));
        }
        commands
    }

    /// Runs one command, or several as a transaction.
    fn run(&mut self, commands: &[Vec<String>]) -> Times {
        let encode = |words: &Vec<String>| {
            let operation = *Operation::ALL.iter().find(|it| it.name() == words[0]).expect("a known command");
            let (arguments, mut bytes) =
                (&words[1..].iter().map(String::as_bytes).collect::<Vec<_>>(), Vec::new());
            match operation.is_write() {
                true => AnyCommand::Call { operation, arguments }.encode_timed(&mut bytes),
                false => AnyQuery::Call { operation, arguments }.encode(&mut bytes),
            }
            (operation.is_write(), bytes)
        };
        let steps: Vec<_> = commands.iter().map(encode).collect();
        let mut payload = Vec::new();
        match &steps[..] {
            [(false, request)] => return self.read(request),
            [(true, command)] => payload.clone_from(command),
            steps => {
                let steps: Vec<&[u8]> = steps.iter().map(|(_, step)| &step[..]).collect();
                AnyCommand::Transaction { watched: &[], steps: &steps }.encode_timed(&mut payload);
            }
        }
        limit_entry(&mut payload, u64::MAX);
        self.write(&payload)
    }

    /// Does what the engine does with a committed entry.
    fn write(&mut self, payload: &[u8]) -> Times {
        self.index += 1;
        let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(self.index), payload };
        let (mut times, mut replies) = (Times::default(), Replies::default());
        if self.machine.costly().is_some_and(|is_costly| is_costly(payload))
            && let Plan::Aside(task) = timed(&mut times.core_ms, || self.machine.plan_entry(&entry, false))
        {
            timed(&mut times.helper_ms, || task(&mut Vec::new()));
        }
        timed(&mut times.core_ms, || self.machine.apply(&[entry], &mut replies));
        while self.machine.tidy() {}
        Times { failure: failure_in(replies.get(0)), ..times }
    }

    fn read(&self, request: &[u8]) -> Times {
        let (mut times, mut reply) = (Times::default(), Vec::new());
        let plan =
            || (self.machine.query_cost(request) > 0).then(|| self.machine.plan_query(0, 0, request, false));
        match timed(&mut times.core_ms, plan) {
            Some(Plan::Aside(task)) => timed(&mut times.helper_ms, || task(&mut reply)),
            _ => timed(&mut times.core_ms, || self.machine.query(0, request, &mut reply)),
        }
        Times { failure: failure_in(&reply), ..times }
    }

    fn match_long_key(&mut self) -> Times {
        let (key, mut payload, mut request) = (vec![b'a'; (1 << 20) / self.divisor], Vec::new(), Vec::new());
        Command::Set { key: &key, value: b"", condition: Condition::Always, get: false }.encode(&mut payload);
        self.write(&payload);
        let pattern = [&b"*"[..], &[b'a'; 1_022], b"b"].concat();
        AnyQuery::Scan { from: 0, looks: u32::MAX, pattern: &pattern, type_name: b"string" }
            .encode(&mut request);
        self.read(&request)
    }
}

fn failure_in(reply: &[u8]) -> Option<String> {
    if let Ok(Reply::Failed(failure)) = Reply::decode(reply) { Some(format!("({failure})")) } else { None }
}

/// Adds the CPU time of `run` to `ms`.
fn timed<R>(ms: &mut f64, run: impl FnOnce() -> R) -> R {
    let now = || {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        time.tv_sec as f64 * 1e3 + time.tv_nsec as f64 / 1e6
    };
    let start = now();
    let result = run();
    *ms += now() - start;
    result
}
