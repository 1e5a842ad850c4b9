//! Seeded random commands, sent to a node and to a real Redis 7.0: alone, in transactions and in scripts, in both protocols, on both stores.
//!
//! `LOGDRIVE_REDIS_SEEDS=FROM..TO` runs other seeds.

mod compare;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use logdrive_shard::Random;
use logdrive_testkit_base::sweep::sweep;
use logdrive_testkit_processes::Shape;
use logdrive_testkit_processes::commands::{Command, Generator, Template, keys, templates};

use self::compare::{normalise, sort};
use crate::redis_common::{Client, Cluster, Reply};
use crate::redis_server::Redis;

const STEPS: usize = 150;

/// Runs the commands in ARGV, each preceded by its length.
const SCRIPT: &str = "redis.setresp(tonumber(ARGV[1])) local replies, at = {}, 2 \
    while ARGV[at] do local last = at + ARGV[at] local reply = redis.pcall(unpack(ARGV, at + 1, last)) \
    replies[#replies + 1] = reply == nil and 'nil' or reply at = last + 1 end return replies";

const SUBSCRIPTIONS: &str =
    "((SUBSCRIBE|UNSUBSCRIBE|SSUBSCRIBE|SUNSUBSCRIBE) $channel|(PSUBSCRIBE|PUNSUBSCRIBE) $pattern)";

/// These change a key for WATCH here, but not in Redis; see docs/reference/queues.md.
const UNWATCHED_BY_REDIS: [&str; 6] = ["XGROUP", "XREADGROUP", "XACK", "XCLAIM", "XAUTOCLAIM", "XSETID"];

/// The commands that [`Pair`] sends itself.
const OWN_COMMANDS: [&str; 6] = ["MULTI", "WATCH", "FLUSHALL", "FLUSHDB", "RESET", "QUIT"];

fn generator(seed: u64) -> Generator {
    let mut random = Random::new(seed);
    Generator::new(move |bound| random.below(bound))
}

#[test]
fn every_command_is_generated() {
    let cluster = Cluster::start(1, 1, 1);
    let Reply::Array(offered) = Client::connect(cluster.address(1)).ask(&["COMMAND"]) else { panic!() };
    let mut generator = generator(0);
    let mut sent = BTreeSet::from(OWN_COMMANDS.map(String::from));
    for text in templates().iter().flat_map(|template| template.text.split(" ; ")).chain([SUBSCRIPTIONS]) {
        sent.extend((0..100).map(|_| generator.command(text).remove(0)));
    }
    let name = |command: &Reply| {
        if let Reply::Array(row) = command { row[0].text().to_uppercase() } else { panic!() }
    };
    let missing: Vec<String> = offered.iter().map(name).filter(|name| !sent.contains(name)).collect();
    assert_eq!(missing, ["LOGDRIVE"]);
}

#[test]
#[ignore = "needs redis-server 7.0"]
fn memory_store_answers_as_redis() {
    compare_store("engine = \"memory\"", 0);
}

#[test]
#[ignore = "needs redis-server 7.0"]
fn disk_store_answers_as_redis() {
    compare_store("engine = \"disk\"\nreserve_bytes = 0", 1_000);
}

fn compare_store(store: &str, first_seed: u64) {
    let redis = Redis::start();
    assert!(redis.is_7_0(), "this test needs redis-server 7.0");
    // Redis ends a wait at its next tick.
    assert_eq!(Client::connect(redis.address).ask(&["CONFIG", "SET", "hz", "500"]), Reply::ok());
    let more = format!("[store]\n{store}\n[clients]\npark_ms = 30000\nbusy_ms = 30000\n").leak();
    let cluster =
        logdrive_testkit_processes::Cluster::start(Shape { nodes: 1, groups: 1, more, ..Shape::default() });
    let addresses = [redis.address, cluster.nodes[0].clients.parse().unwrap()];
    let seeds = std::env::var("LOGDRIVE_REDIS_SEEDS").map_or(first_seed..first_seed + sweep(40), |seeds| {
        let (from, to) = seeds.split_once("..").unwrap();
        from.parse().unwrap()..to.parse().unwrap()
    });
    // One example for each command that differs.
    let mut differences = BTreeMap::new();
    for seed in seeds {
        let mut pair = Pair::connect(addresses, 2 + seed % 2);
        if let Err((name, report)) = pair.run(&mut generator(seed)) {
            differences.entry(name).or_insert(format!("seed {seed}, RESP{}: {report}", pair.protocol));
        }
    }
    assert!(differences.is_empty(), "{}", differences.into_values().collect::<Vec<_>>().join("\n\n"));
}

/// The command that differs, and a report.
type Outcome = Result<(), (String, String)>;

/// Connections to Redis and to the node, in that order.
struct Pair {
    clients: [Client; 2],
    subscribers: [Client; 2],
    protocol: u64,
    history: Vec<Command>,
}

impl Pair {
    fn connect(addresses: [SocketAddr; 2], protocol: u64) -> Pair {
        let connect = |address| {
            let mut client = Client::connect(address);
            client.ask(&["HELLO", &protocol.to_string()]);
            client
        };
        let mut subscribers = addresses.map(connect);
        for subscriber in &mut subscribers {
            subscriber.ask(&["SUBSCRIBE", "end"]);
            subscriber.ask(&["SSUBSCRIBE", "{t}end"]);
        }
        Pair { clients: addresses.map(connect), subscribers, protocol, history: Vec::new() }
    }

    fn run(&mut self, generator: &mut Generator) -> Outcome {
        self.plain(&generator.command("(FLUSHALL|FLUSHDB) [SYNC]"))?;
        let all = templates();
        // A seed dwells on a few neighbouring templates, so that its keys fill up.
        let first = generator.below(all.len());
        let pick = |generator: &mut Generator| -> &Template {
            let spread = if generator.below(4) == 0 { all.len() } else { 30 };
            &all[(first + generator.below(spread)) % all.len()]
        };
        for _ in 0..STEPS {
            let chosen: Vec<&Template> = (0..=generator.below(4)).map(|_| pick(generator)).collect();
            let nested: Vec<Command> = chosen
                .iter()
                .filter(|one| one.may_be_nested)
                .flat_map(|one| generator.commands(one))
                .collect();
            match generator.below(20) {
                0 => self.subscribe(&generator.command(SUBSCRIPTIONS))?,
                1..4 => self.script(&nested, 2 + generator.below(2))?,
                4..7 => self.transaction(&nested, generator.below(4) == 0)?,
                7 => {
                    self.plain(&generator.command("WATCH ($key)+"))?;
                    let mut between = generator.commands(chosen[0]);
                    between.retain(|command| !UNWATCHED_BY_REDIS.contains(&command[0].as_str()));
                    between.iter().try_for_each(|command| self.plain(command))?;
                    self.transaction(&nested, false)?;
                }
                _ => generator.commands(chosen[0]).iter().try_for_each(|command| self.plain(command))?,
            }
        }
        for key in keys() {
            let reads = ["GET", "HGETALL", "SMEMBERS", "PEXPIRETIME"].map(|name| format!("{name} {key}"));
            let more = [
                format!("LRANGE {key} 0 -1"),
                format!("ZRANGE {key} 0 -1 WITHSCORES"),
                format!("XINFO STREAM {key} FULL COUNT 0"),
            ];
            reads.iter().chain(&more).try_for_each(|read| self.plain(&generator.command(read)))?;
        }
        self.subscribe(&generator.command("RESET"))?;
        self.plain(&generator.command("QUIT"))
    }

    fn ask(&mut self, command: &Command) -> [Reply; 2] {
        let words: Vec<&str> = command.iter().map(String::as_str).collect();
        self.clients.iter_mut().for_each(|client| client.send(&words));
        self.clients.each_mut().map(Client::receive)
    }

    fn plain(&mut self, command: &Command) -> Outcome {
        let replies = self.ask(command);
        self.check("alone", command, replies)?;
        self.check_nulls(command)
    }

    fn script(&mut self, commands: &[Command], protocol: usize) -> Outcome {
        let replies = self.ask(&as_script(commands, protocol));
        self.check_all(&format!("in a script with RESP{protocol}"), commands, replies)
    }

    fn transaction(&mut self, commands: &[Command], has_script: bool) -> Outcome {
        self.plain(&vec!["MULTI".into()])?;
        let script = [as_script(commands, 2)];
        for command in if has_script { &script } else { commands } {
            let replies = self.ask(command);
            self.compare("queued", command, replies)?;
        }
        let replies = self.ask(&vec!["EXEC".into()]).map(|reply| match reply {
            Reply::Array(mut replies) if has_script => replies.remove(0),
            reply => reply,
        });
        self.check_all(
            if has_script { "in a script in a transaction" } else { "in a transaction" },
            commands,
            replies,
        )
    }

    /// Compares the messages that have arrived, and then the reply to a subscriber's command.
    fn subscribe(&mut self, command: &Command) -> Outcome {
        self.plain(&["PUBLISH", "end", "end"].map(String::from).into())?;
        self.plain(&["SPUBLISH", "{t}end", "end"].map(String::from).into())?;
        let words: Vec<&str> = command.iter().map(String::as_str).collect();
        let replies = self.subscribers.each_mut().map(|subscriber| {
            subscriber.send(&words);
            let mut messages = Vec::new();
            let reply = loop {
                let reply = subscriber.receive();
                if !matches!(&reply, Reply::Array(parts) if parts[0].text().ends_with("message")) {
                    break reply;
                }
                messages.push(reply);
            };
            let mut messages = Reply::Array(messages);
            sort(&mut messages, 1);
            Reply::Array(vec![messages, reply])
        });
        self.compare("subscribed", command, replies)
    }

    fn check_all(&mut self, place: &str, commands: &[Command], replies: [Reply; 2]) -> Outcome {
        match replies {
            [Reply::Array(redis), Reply::Array(ours)] if redis.len() == ours.len() => {
                for (command, replies) in commands.iter().zip(redis.into_iter().zip(ours)) {
                    self.check(place, command, replies.into())?;
                }
            }
            replies => {
                self.history.extend_from_slice(commands);
                self.compare(place, &vec![place.into()], replies)?;
            }
        }
        self.check_nulls(&[vec![place.into()], commands.concat()].concat())
    }

    fn check_nulls(&mut self, command: &Command) -> Outcome {
        let nulls = self.clients.each_mut().map(|client| Reply::Simple(std::mem::take(&mut client.nulls)));
        if nulls[0] == nulls[1] { Ok(()) } else { self.compare("the kinds of null", command, nulls) }
    }

    fn check(&mut self, place: &str, command: &Command, mut replies: [Reply; 2]) -> Outcome {
        replies.iter_mut().for_each(|reply| normalise(command, reply));
        // A script's messages leave after it has ended, so it learns no count.
        if let ([Reply::Integer(count), _], true) =
            (&mut replies, place.contains("script") && command[0].ends_with("PUBLISH"))
        {
            *count = 0;
        }
        self.compare(place, command, replies)
    }

    fn compare(&mut self, place: &str, command: &Command, [redis, ours]: [Reply; 2]) -> Outcome {
        self.history.push(command.clone());
        if redis == ours {
            return Ok(());
        }
        let shares_key =
            |earlier: &&Command| earlier.iter().any(|word| word.starts_with("{t}") && command.contains(word));
        let recent = self
            .history
            .iter()
            .rev()
            .skip(1)
            .enumerate()
            .filter(|(n, earlier)| *n < 3 || shares_key(earlier));
        let recent: Vec<String> = recent.take(8).map(|(_, earlier)| earlier.join(" ")).collect();
        let [redis, ours] = [redis, ours].map(|reply| crate::redis_answers::show(&reply, false));
        let report = format!(
            "{command:?} {place}\n  Redis: {redis}\n  here:  {ours}\n  before, latest first: {recent:?}"
        );
        Err((command[0].clone(), report))
    }
}

fn as_script(commands: &[Command], protocol: usize) -> Command {
    let head = ["EVAL", SCRIPT, "1", "{t}", &protocol.to_string()].map(String::from);
    let counted =
        commands.iter().flat_map(|command| [vec![command.len().to_string()], command.clone()].concat());
    head.into_iter().chain(counted).collect()
}
