//! The owners of a core's ports.

use crate::ids::{CoreId, PortId};
use crate::mutant;

/// A port id with a generation. Port ids are reused, and answers for an earlier generation are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortKey {
    pub(super) port: u32,
    pub(super) generation: u32,
}

impl PortKey {
    /// The port id.
    pub fn port(self) -> PortId {
        PortId(self.port)
    }
}

/// The owner of a port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Owner<C> {
    /// The port is closed, and answers are dropped.
    #[default]
    Nobody,
    /// A client that is connected to this core.
    Client(C),
    /// Another core of the node, for its clients.
    Core(CoreId),
    /// The program that embeds the node.
    Embedder,
}

/// The owners, indexed by port id.
#[derive(Debug)]
pub(super) struct Ports<C> {
    /// Each owner with the generation of its port.
    owners: Vec<(u32, Owner<C>)>,
    generation: u32,
}

impl<C> Ports<C> {
    pub(super) fn new() -> Ports<C> {
        Ports { owners: Vec::new(), generation: 0 }
    }

    fn put(&mut self, port: PortId, generation: u32, owner: Owner<C>) {
        let index = port.0 as usize;
        if index >= self.owners.len() {
            self.owners.resize_with(index + 1, || (0, Owner::Nobody));
        }
        self.owners[index] = (generation, owner);
    }

    pub(super) fn set(&mut self, port: PortId, owner: Owner<C>) {
        self.put(port, 0, owner);
    }

    /// Creates the key for a new client on `port`. Without a port (the core is gone), the key never receives
    /// an answer.
    pub(super) fn key(&mut self, port: Option<PortId>) -> PortKey {
        self.generation = self.generation.wrapping_add(1);
        PortKey { port: port.map_or(u32::MAX, |port| port.0), generation: self.generation }
    }

    pub(super) fn open(&mut self, key: PortKey, client: C) {
        self.put(key.port(), key.generation, Owner::Client(client));
    }

    pub(super) fn close(&mut self, key: PortKey) -> bool {
        let open = self.client(key).is_some();
        if open {
            self.set(key.port(), Owner::Nobody);
        }
        open
    }

    pub(super) fn end(&self) -> PortId {
        PortId(self.owners.len() as u32)
    }

    pub(super) fn owner(&self, port: PortId) -> &Owner<C> {
        self.owners.get(port.0 as usize).map_or(&Owner::Nobody, |(_, owner)| owner)
    }

    /// The client registered under this key, if any.
    pub(super) fn client(&self, key: PortKey) -> Option<&C> {
        match self.owners.get(key.port as usize) {
            Some((generation, Owner::Client(client)))
                if *generation == key.generation || mutant::PORT_LIFE_IGNORED.on() =>
            {
                Some(client)
            }
            _ => None,
        }
    }
}
