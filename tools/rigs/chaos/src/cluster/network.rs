//! A network namespace for each node, on a switch in the run's own namespace. No route leads anywhere else.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Result, ensure};

use crate::sandbox::run;

/// Where the clients and the admin commands are. The nodes follow, in a range that is reserved for tests.
const CLIENTS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);

/// A bridge has few more ports.
const HOSTS_MAX: u32 = 1000;

pub(crate) fn create_switch() -> Result<()> {
    let commands =
        format!("link set lo up\nlink add switch up type bridge\naddress add {CLIENTS}/16 dev switch\n");
    run("ip -batch -", &commands).map(drop)
}

/// What a node does not hear.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Filter {
    pub(crate) peers: BTreeSet<Ipv4Addr>,
    pub(crate) clients: bool,
    /// Of the packets from other nodes.
    pub(crate) loss_permille: u32,
}

/// One node's network. It lasts until the run ends.
pub(crate) struct Network {
    pub(crate) ip: Ipv4Addr,
    /// It takes effect with [`Network::apply`].
    pub(crate) filter: Filter,
    applied: Filter,
    name: String,
}

impl Network {
    pub(super) fn create() -> Result<Network> {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let (ip, name) = (Ipv4Addr::from_bits(CLIENTS.to_bits() + number), format!("host{number}"));
        ensure!(number <= HOSTS_MAX, "the run has used up its addresses; make it shorter");
        run(&format!("ip netns add {name}"), "")?;
        run(&format!("ip link add {name} master switch up type veth peer eth0 netns {name}"), "")?;
        let commands = format!("link set lo up\naddress add {ip}/16 dev eth0\nlink set eth0 up\n");
        run(&format!("ip -netns {name} -batch -"), &commands)?;
        Ok(Network { ip, filter: Filter::default(), applied: Filter::default(), name })
    }

    /// The words that run a command in this network. `ip netns exec` would keep the other nodes' disks mounted.
    pub(super) fn enter(&self) -> [String; 2] {
        ["nsenter".to_owned(), format!("--net=/run/netns/{}", self.name)]
    }

    pub(super) fn apply(&mut self) -> Result<()> {
        if self.filter == self.applied {
            return Ok(());
        }
        let Filter { peers, clients, loss_permille } = &self.filter;
        let mut rules =
            "flush ruleset\ntable ip faults { chain input { type filter hook input priority 0;\n".to_owned();
        for ip in peers.iter().chain(clients.then_some(&CLIENTS)) {
            writeln!(rules, "ip saddr {ip} drop")?;
        }
        if *loss_permille > 0 {
            writeln!(rules, "ip saddr != {CLIENTS} numgen random mod 1000 < {loss_permille} drop")?;
        }
        run(&format!("{} nft -f -", self.enter().join(" ")), &(rules + "}\n}\n"))?;
        self.applied = self.filter.clone();
        Ok(())
    }
}
