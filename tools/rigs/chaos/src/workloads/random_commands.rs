//! Commands of every family, with random arguments. Only the digests check them: all replicas must apply them alike.

use std::sync::Mutex;

use anyhow::Result;
use fastrand::Rng;
use logdrive_testkit_processes::commands::{Generator, Template, templates};

use super::load::Workload;
use super::tags::tags;
use crate::client::{Client, Command, command};
use crate::options::Options;
use crate::report::lock;

/// What the kit's templates avoid because two correct servers may differ. Two replicas may not.
const UNPREDICTABLE: [&str; 10] = [
    "PEXPIRE $key (1|20|700) [NX|GT|LT]",
    "SET $string $value PX (1|20|700)",
    "(SPOP $set|ZPOPMIN $sorted|LPOP $list) (1|3|40)",
    "ZREMRANGEBYLEX $sorted $name $name",
    "ZRANGESTORE $sorted $sorted $name $name BYLEX [REV] [LIMIT $count 90]",
    "ZRANGESTORE $sorted $sorted $count -1 [REV]",
    "(ZUNIONSTORE|ZINTERSTORE) $sorted 3 $sorted $set $sorted WEIGHTS $score (0.1|1e300|-0) $weight",
    "(INCRBYFLOAT $number 0.1|HINCRBYFLOAT $hash number 0.1|ZINCRBY $sorted 0.1 $member)",
    "XADD $stream MAXLEN ~ 5 * $member $value",
    "XAUTOCLAIM $stream $group $consumer (1|300) - COUNT 3",
];

/// Few, so that commands find the keys of earlier ones.
const TAGS_MAX: usize = 4;

pub(crate) struct RandomCommands {
    tags: Vec<String>,
    templates: Vec<Template>,
    generator: Mutex<Generator>,
}

impl RandomCommands {
    pub(crate) fn new(options: &Options) -> RandomCommands {
        let (mut rng, all) = (Rng::with_seed(options.seed), tags(options));
        // A wrong argument could name a key in another slot.
        let usable = templates().into_iter().filter(|template| template.may_be_nested);
        let texts = usable.map(|template| template.text).chain(UNPREDICTABLE.repeat(3));
        RandomCommands {
            tags: all.iter().rev().step_by(all.len() / TAGS_MAX).cloned().collect(),
            templates: texts
                .map(|text| Template { text, may_be_wrong: false, may_be_nested: true })
                .collect(),
            generator: Mutex::new(Generator::new(move |bound| rng.u64(..bound))),
        }
    }

    fn draw(&self, rng: &mut Rng) -> Vec<Command> {
        if rng.u32(..12) == 0 {
            return vec![fill(rng)];
        }
        let mut commands = lock(&self.generator).commands(&self.templates[rng.usize(..self.templates.len())]);
        commands.retain(|command| command.iter().any(|word| word.starts_with("{t}")));
        commands
    }
}

/// Makes a collection large enough to have several parts.
fn fill(rng: &mut Rng) -> Command {
    let (name, kind) =
        [("HSET", "hash"), ("SADD", "set"), ("RPUSH", "list"), ("ZADD", "sorted"), ("ZADD", "sorted")]
            [rng.usize(..5)];
    let mut command = command![name, format!("{{t}}{kind}{}", rng.u32(1..=2))];
    for _ in 0..[5, 60, 400][rng.usize(..3)] {
        if ["HSET", "ZADD"].contains(&name) {
            command.push(rng.u32(..20).to_string());
        }
        command.push(format!("{}:{}", rng.char('a'..='e'), rng.u32(..300)).repeat(if rng.u32(..9) == 0 {
            20
        } else {
            1
        }));
    }
    command
}

impl Workload for RandomCommands {
    fn name(&self) -> &'static str {
        "random commands"
    }

    fn pace(&self) -> (usize, u64) {
        (2, 6)
    }

    fn step(&self, client: &mut Client, _: usize) -> Result<()> {
        client.sends_wrong_commands = true;
        let tag = &self.tags[client.rng.usize(..self.tags.len())];
        let mut commands: Vec<Command> = (0..3).flat_map(|_| self.draw(&mut client.rng)).collect();
        commands
            .iter_mut()
            .flatten()
            .filter(|word| word.starts_with("{t}"))
            .for_each(|word| word.replace_range(..3, tag));
        match client.rng.u32(..3) {
            _ if commands.is_empty() => {}
            0 => drop(client.pipeline(tag, &commands)),
            1 => drop(client.transaction(tag, &commands)),
            _ => {
                let script = command!["EVAL", "return redis.pcall(unpack(ARGV))", 1, tag];
                let scripts: Vec<Command> =
                    commands.into_iter().map(|words| [script.clone(), words].concat()).collect();
                client.pipeline(tag, &scripts);
            }
        }
        Ok(())
    }
}
