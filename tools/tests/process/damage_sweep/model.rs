//! The acknowledged writes, and a client that compares the nodes' answers with them.

use std::collections::BTreeMap;

use logdrive::kv::slots::{initial_slots, slot_of};
use logdrive_shard::{GroupId, Random};
use logdrive_testkit_base::wait::{patience, retry};
use logdrive_testkit_processes::Node;
use redis::{Cmd, Connection, FromRedisValue, cmd};

use super::kinds::Store;
use super::rows;

/// In each range.
const LOADED_ROWS: u64 = 100;
/// The only key that may exist without an acknowledged write.
const AFTER_DAMAGE: &str = "after-damage";

#[derive(Clone)]
pub(super) struct Model {
    pub(super) store: Store,
    pub(super) groups: Vec<Group>,
    rounds: u64,
}

#[derive(Clone)]
pub(super) struct Group {
    id: u64,
    tag: String,
    /// `None` for a key that was deleted.
    keys: BTreeMap<String, Option<Vec<u8>>>,
}

/// Connections to some nodes.
pub(super) enum Client {
    /// Unlike a cluster client, it repeats nothing by itself.
    Redis(Vec<Connection>),
    Rows(Box<rows::Client>),
}

impl Client {
    pub(super) fn of_leaders(store: Store, nodes: &[Node]) -> Client {
        if store == Store::Ordered {
            return Client::Rows(Box::new(rows::Client::of_leaders(nodes)));
        }
        Client::Redis(nodes.iter().filter(|node| node.is_started()).filter_map(Node::connect).collect())
    }

    /// For groups that may have no quorum.
    pub(super) fn impatient(store: Store, nodes: &[Node]) -> Client {
        match Client::of_leaders(store, nodes) {
            Client::Redis(connections) => {
                connections.iter().for_each(|it| it.set_read_timeout(Some(patience() / 20)).unwrap());
                Client::Redis(connections)
            }
            Client::Rows(client) => Client::Rows(Box::new(client.impatient())),
        }
    }

    /// Reads the node's own replicas, whether it leads or not.
    pub(super) fn of_replicas(store: Store, node: &Node) -> Client {
        let mut connection = node.connect().unwrap_or_else(|| panic!("node {} has ended", node.id));
        if store == Store::Ordered {
            return Client::Rows(Box::new(rows::Client::of_replicas(node)));
        }
        cmd("READONLY").exec(&mut connection).unwrap();
        Client::Redis(vec![connection])
    }

    fn set(&mut self, key: &str, value: Option<&[u8]>) -> Result<(), String> {
        match (self, value) {
            (Client::Redis(nodes), Some(value)) => ask(nodes, cmd("SET").arg(key).arg(value)),
            (Client::Redis(nodes), None) => ask(nodes, cmd("DEL").arg(key)),
            (Client::Rows(client), Some(value)) => {
                client.write(key, &[&b"put "[..], value].concat()).map(drop)
            }
            (Client::Rows(client), None) => client.write(key, b"delete").map(drop),
        }
    }

    /// Returns the new value.
    fn count(&mut self, key: &str) -> Result<Vec<u8>, String> {
        match self {
            Client::Redis(nodes) => {
                ask::<u64>(nodes, cmd("INCR").arg(key)).map(|it| it.to_string().into_bytes())
            }
            Client::Rows(client) => client.write(key, b"add 1"),
        }
    }

    /// The value of each of the group's keys.
    fn read(&mut self, group: &Group) -> Result<Vec<Option<Vec<u8>>>, String> {
        match self {
            Client::Redis(nodes) => ask(nodes, cmd("MGET").arg(group.keys.keys().collect::<Vec<_>>())),
            Client::Rows(client) => {
                let mut rows = client.read(group.id)?;
                let found = Vec::from_iter(group.keys.keys().map(|key| rows.remove(key.as_bytes())));
                if let Some(key) = rows.keys().find(|key| !key.ends_with(AFTER_DAMAGE.as_bytes())) {
                    panic!("WRONG ANSWER: {} was never written", key.escape_ascii());
                }
                Ok(found)
            }
        }
    }
}

/// Tries each node once, starting with the one that answered last.
fn ask<T: FromRedisValue>(nodes: &mut [Connection], command: &Cmd) -> Result<T, String> {
    let mut errors = Vec::new();
    for _ in 0..nodes.len() {
        match command.query(&mut nodes[0]) {
            Ok(reply) => return Ok(reply),
            Err(error) => errors.push(error.to_string()),
        }
        nodes.rotate_left(1);
    }
    Err(errors.join("; "))
}

/// Bytes that do not compress.
fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut random = Random::new(seed);
    (0..bytes / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect()
}

impl Model {
    pub(super) fn new(store: Store, groups: u64) -> Model {
        let group = |id: u64| {
            let slots = initial_slots(GroupId(id), groups);
            let mut tags = (0..u32::MAX).map(|n| format!("{{{n}}}"));
            let tag = match store {
                Store::Ordered => rows::prefix(id),
                _ => tags.find(|tag| slots.contains(&slot_of(tag.as_bytes()))).unwrap(),
            };
            Group { id, tag, keys: BTreeMap::new() }
        };
        Model { store, groups: (1..=groups).map(group).collect(), rounds: 0 }
    }

    /// Loads rows into every range, in pieces that fit into an entry.
    pub(super) fn load(&mut self, client: &rows::Client) {
        for group in &mut self.groups {
            let loaded = Vec::from_iter((0..LOADED_ROWS).map(|row| {
                let value = [rows::LOADED.to_vec(), noise(group.id * LOADED_ROWS + row, 1000)].concat();
                (format!("{}loaded-{row:03}", group.tag), value)
            }));
            loaded.chunks(50).for_each(|piece| client.load(piece));
            group.keys.extend(loaded.into_iter().map(|(key, value)| (key, Some(value))));
        }
    }

    /// Overwrites some loaded rows of every range, and deletes their neighbours. Each round has other ones.
    pub(super) fn change_loaded(&mut self, client: &mut Client) {
        for group in &mut self.groups {
            for row in (2 * self.rounds..LOADED_ROWS - 1).step_by(25) {
                group.set(client, &format!("loaded-{row:03}"), Some(noise(row, 200)));
                group.set(client, &format!("loaded-{:03}", row + 1), None);
            }
        }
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
            self.groups[0].set(client, &format!("large-{}", step % 16), Some(noise(step, 5000)));
            self.groups[0].count(client, &format!("counter-{}", step % 60));
        }
    }

    /// Writes a new key to each group, until one is not acknowledged.
    pub(super) fn write_while_possible(&mut self, mut client: Client) {
        if let Client::Rows(client) = &mut client {
            **client = client.impatient();
        }
        for group in &mut self.groups {
            let key = format!("{}{AFTER_DAMAGE}", group.tag);
            let Ok(()) = client.set(&key, Some(b"x".as_slice())) else { return };
            group.keys.insert(key, Some(b"x".to_vec()));
        }
    }
}

impl Group {
    fn set(&mut self, client: &mut Client, key: &str, value: Option<Vec<u8>>) {
        let key = format!("{}{key}", self.tag);
        retry("a write", || client.set(&key, value.as_deref()));
        self.keys.insert(key, value);
    }

    /// An attempt that fails may count too, so the reply decides.
    pub(super) fn count(&mut self, client: &mut Client, key: &str) {
        let key = format!("{}{key}", self.tag);
        let count = retry("a write", || client.count(&key));
        self.keys.insert(key, Some(count));
    }

    /// Reads all keys. Returns a description of the wrong ones, if any, or an error if no node answers.
    pub(super) fn compare(&self, client: &mut Client) -> Result<Option<String>, String> {
        let found = client.read(self)?;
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
