//! The acknowledged writes, and a client that compares the nodes' answers with them.

use std::collections::BTreeMap;

use logdrive::kv::slots::{initial_slots, slot_of};
use logdrive_shard::{GroupId, Random};
use logdrive_testkit_base::wait::{patience, retry};
use logdrive_testkit_processes::Node;
use redis::{Cmd, Connection, FromRedisValue, cmd};

#[derive(Clone)]
pub(super) struct Model {
    pub(super) groups: Vec<Group>,
    rounds: u64,
}

#[derive(Clone)]
pub(super) struct Group {
    tag: String,
    /// `None` for a key that was deleted.
    keys: BTreeMap<String, Option<Vec<u8>>>,
}

/// Connections to some nodes. Unlike a cluster client, it repeats nothing by itself.
pub(super) struct Client(Vec<Connection>);

impl Client {
    pub(super) fn of_leaders(nodes: &[Node]) -> Client {
        Client(nodes.iter().filter(|node| node.is_started()).filter_map(Node::connect).collect())
    }

    /// For groups that may have no quorum.
    pub(super) fn impatient(nodes: &[Node]) -> Client {
        let client = Client::of_leaders(nodes);
        client.0.iter().for_each(|connection| connection.set_read_timeout(Some(patience() / 20)).unwrap());
        client
    }

    /// Reads the node's own replicas, whether it leads or not.
    pub(super) fn of_replicas(node: &Node) -> Client {
        let mut connection = node.connect().unwrap_or_else(|| panic!("node {} has ended", node.id));
        cmd("READONLY").exec(&mut connection).unwrap();
        Client(vec![connection])
    }

    /// Tries each node once, starting with the one that answered last.
    fn ask<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, String> {
        let mut errors = Vec::new();
        for _ in 0..self.0.len() {
            match command.query(&mut self.0[0]) {
                Ok(reply) => return Ok(reply),
                Err(error) => errors.push(error.to_string()),
            }
            self.0.rotate_left(1);
        }
        Err(errors.join("; "))
    }
}

impl Model {
    pub(super) fn new(groups: u64) -> Model {
        let group = |id| {
            let slots = initial_slots(GroupId(id), groups);
            let tag = (0..u32::MAX)
                .map(|n| format!("{{{n}}}"))
                .find(|tag| slots.contains(&slot_of(tag.as_bytes())));
            Group { tag: tag.unwrap(), keys: BTreeMap::new() }
        };
        Model { groups: (1..=groups).map(group).collect(), rounds: 0 }
    }

    /// Counts in every group. The first also gets a new key, an overwrite and a delete.
    pub(super) fn write_round(&mut self, client: &mut Client) {
        self.rounds += 1;
        let (round, first) = (self.rounds, &mut self.groups[0]);
        for key in [&format!("new-{round}"), "overwritten"] {
            first.set(client, key, Some(round.to_string().into_bytes()));
        }
        first.set(client, &format!("new-{}", round / 2), None);
        self.groups.iter_mut().for_each(|group| group.count(client, "counter"));
    }

    /// Fills the log and the store through the first group. Keys recur, so each table and journal batch replaces older rows.
    pub(super) fn write_bulk(&mut self, client: &mut Client, steps: std::ops::Range<u64>) {
        for step in steps {
            let mut random = Random::new(step);
            let value = (0..625).flat_map(|_| random.next_u64().to_le_bytes()).collect();
            self.groups[0].set(client, &format!("large-{}", step % 16), Some(value));
            self.groups[0].count(client, &format!("counter-{}", step % 60));
        }
    }

    /// Writes a new key to each group, until one is not acknowledged.
    pub(super) fn write_while_possible(&mut self, client: &mut Client) {
        for group in &mut self.groups {
            let key = format!("{}after-damage", group.tag);
            let Ok(()) = client.ask(cmd("SET").arg(&key).arg("x")) else { return };
            group.keys.insert(key, Some(b"x".to_vec()));
        }
    }
}

impl Group {
    fn set(&mut self, client: &mut Client, key: &str, value: Option<Vec<u8>>) {
        let key = format!("{}{key}", self.tag);
        let command = value.as_ref().map_or_else(|| Cmd::del(&key), |value| Cmd::set(&key, value));
        retry("a write", || client.ask::<()>(&command));
        self.keys.insert(key, value);
    }

    /// An attempt that fails may count too, so the reply decides.
    pub(super) fn count(&mut self, client: &mut Client, key: &str) {
        let key = format!("{}{key}", self.tag);
        let count: u64 = retry("a write", || client.ask(cmd("INCR").arg(&key)));
        self.keys.insert(key, Some(count.to_string().into_bytes()));
    }

    /// Reads all keys. Returns a description of the wrong ones, if any, or an error if no node answers.
    pub(super) fn compare(&self, client: &mut Client) -> Result<Option<String>, String> {
        let found: Vec<Option<Vec<u8>>> =
            client.ask(cmd("MGET").arg(self.keys.keys().collect::<Vec<_>>()))?;
        assert_eq!(found.len(), self.keys.len());
        let show = |value: &Option<Vec<u8>>| {
            value
                .as_ref()
                .map_or("absent".to_owned(), |value| value[..value.len().min(8)].escape_ascii().to_string())
        };
        let mut wrong = self.keys.iter().zip(&found).filter(|((_, written), found)| written != found);
        Ok(wrong.next().map(|((key, written), found)| {
            format!(
                "{key} is {} instead of {}, and {} more are wrong",
                show(found),
                show(written),
                wrong.count()
            )
        }))
    }
}
