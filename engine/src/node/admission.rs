//! The rules for accepting or refusing a peer's `Hello`. They do no I/O.

use logdrive_shard::NodeId;

use crate::ids::CoreId;
use crate::mutant;
use crate::wire::{BootNames, Hello, Reject, Remembered, Versions};

use super::PeersMemory;

/// The local node's side of a handshake.
#[derive(Clone, Copy, Debug)]
pub struct Own<'a> {
    /// Its cluster.
    pub cluster: u64,
    /// Its node id.
    pub node: NodeId,
    /// Incarnation of its data directory.
    pub incarnation: u64,
    /// Its boot.
    pub boot: u64,
    /// The names of this and earlier boots, with the connecting core's log end at the start of each.
    pub names: &'a BootNames,
    /// Its number of cores.
    pub cores: u16,
    /// The durable end of the connecting core's log. Any value from this boot will do.
    pub durable_end: u64,
    /// The nodes of the cluster.
    pub members: &'a [NodeId],
    /// The node and core that this side dialled; `None` on the accepting side.
    pub dialled: Option<(NodeId, CoreId)>,
}

/// A `Hello` that was accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Accepted {
    /// The negotiated frame version.
    pub version: u16,
}

/// Accepts or refuses a `Hello`. Both sides apply the same rules.
///
/// Neither side may have lost durable data. Durable ends are compared only across boots: within one boot, the
/// `Hello` may simply predate a pulse that arrived first on another connection. Losing data beyond the
/// durable end (a torn tail) is fine. The comparison uses the log end at the start of each later boot,
/// because a node that lost data may since have written enough to hide the loss.
///
/// Names distinguish boots that have the same number. The boot in which a node was last seen must be in its
/// boot history. This exposes a backup taken before that boot, however often it has been restarted and
/// however much it has written.
pub fn judge(own: &Own<'_>, memory: &PeersMemory, hello: &Hello) -> Result<Accepted, Reject> {
    judge_address(own, hello)?;
    let Some(version) = Versions::OURS.highest_common(hello.versions) else {
        return Err(Reject::VersionMismatch {
            ours_min: Versions::OURS.min,
            ours_max: Versions::OURS.max,
            theirs_min: hello.versions.min,
            theirs_max: hello.versions.max,
        });
    };
    let remembered = memory.remembered(hello.node, hello.core);
    let found = Reported {
        incarnation: hello.incarnation,
        boot: hello.boot,
        names: &hello.names,
        durable_end: hello.durable_end,
    };
    check_rollback(hello.node, hello.core.0, &remembered, &found)?;
    // Also check what the peer remembers about this node.
    let found = Reported {
        incarnation: own.incarnation,
        boot: own.boot,
        names: own.names,
        durable_end: own.durable_end,
    };
    check_rollback(own.node, hello.to_core.0, &hello.remembered, &found)?;
    Ok(Accepted { version })
}

/// Checks that both sides reached the intended cluster, node and core.
fn judge_address(own: &Own<'_>, hello: &Hello) -> Result<(), Reject> {
    if hello.cluster != own.cluster {
        return Err(Reject::ForeignCluster { ours: own.cluster, theirs: hello.cluster });
    }
    if hello.to_node != own.node {
        return Err(Reject::WrongNode { here: own.node, wanted: hello.to_node });
    }
    if hello.node == own.node {
        return Err(Reject::SameNode { node: own.node });
    }
    match own.dialled {
        Some((wanted, _)) if hello.node != wanted => {
            return Err(Reject::WrongNode { here: hello.node, wanted });
        }
        Some((_, core)) if hello.core != core => {
            return Err(Reject::NoSuchCore { core: core.0, cores: hello.cores });
        }
        _ => {}
    }
    if !hello.node.is_some() || !own.members.contains(&hello.node) {
        return Err(Reject::UnknownNode { node: hello.node });
    }
    if hello.to_core.0 >= own.cores {
        return Err(Reject::NoSuchCore { core: hello.to_core.0, cores: own.cores });
    }
    if hello.core.0 >= hello.cores {
        return Err(Reject::NoSuchCore { core: hello.core.0, cores: hello.cores });
    }
    Ok(())
}

/// The state that a core reports about itself.
struct Reported<'a> {
    incarnation: u64,
    boot: u64,
    names: &'a BootNames,
    durable_end: u64,
}

/// Compares a core's reported state with its remembered state.
fn check_rollback(node: NodeId, core: u16, known: &Remembered, found: &Reported<'_>) -> Result<(), Reject> {
    if known.incarnation == 0 {
        return Ok(()); // Never met.
    }
    if found.incarnation != known.incarnation {
        let (remembered, found) = (known.incarnation, found.incarnation);
        return Err(Reject::OtherIncarnation { node, remembered, found });
    }
    let Some(later) = found.boot.checked_sub(known.boot) else {
        return Err(Reject::OlderBoot { node, remembered: known.boot, found: found.boot });
    };
    match found.names.before(later) {
        Some(name) if known.name.is_some() && name != known.name => {
            return Err(Reject::OtherBoot { node, boot: known.boot, remembered: known.name, found: name });
        }
        _ => {}
    }
    let boots_since = found.boot.saturating_sub(known.durable_end_boot);
    if boots_since == 0 {
        return Ok(());
    }
    let began = found.names.least_end(boots_since).filter(|_| !mutant::END_OF_TODAY.on());
    let found = began.map_or(found.durable_end, |began| began.min(found.durable_end));
    if found < known.durable_end {
        return Err(Reject::LostData { node, core, acknowledged: known.durable_end, found });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Remember;
    use crate::wire::BootName;

    const MEMBERS: &[NodeId] = &[NodeId(1), NodeId(2), NodeId(3)];

    /// The names of boots up to `boot`, each named `salt` plus its number.
    fn names(salt: u64, boot: u64) -> BootNames {
        (1..=boot).fold(BootNames::default(), |names, boot| names.begin(BootName(salt + boot)))
    }

    fn own() -> Own<'static> {
        static NAMES: std::sync::LazyLock<BootNames> = std::sync::LazyLock::new(|| names(40, 4));
        Own {
            cluster: 9,
            node: NodeId(1),
            incarnation: 100,
            boot: 4,
            names: &NAMES,
            cores: 2,
            durable_end: 5000,
            members: MEMBERS,
            dialled: None,
        }
    }

    fn hello() -> Hello {
        hello_of(7)
    }

    fn hello_of(boot: u64) -> Hello {
        Hello {
            versions: Versions::OURS,
            cluster: 9,
            node: NodeId(2),
            core: CoreId(1),
            cores: 2,
            incarnation: 200,
            boot,
            names: names(70, boot),
            durable_end: 8000,
            to_node: NodeId(1),
            to_core: CoreId(0),
            remembered: Remembered::default(),
        }
    }

    /// The state after `hello()` was accepted and the peer later reported a durable end of 9000.
    fn memory() -> PeersMemory {
        let mut memory = PeersMemory::default();
        assert_eq!(memory.remember(&hello()), Remember::Now);
        assert_eq!(memory.remember_end(NodeId(2), CoreId(1), 7, 9000), Remember::Later);
        memory
    }

    #[test]
    fn first_hello_from_cluster_peer_is_accepted_and_remembered() {
        assert_eq!(
            judge(&own(), &PeersMemory::default(), &hello()),
            Ok(Accepted { version: Versions::OURS.max })
        );
        let mut memory = memory();
        let known = memory.remembered(NodeId(2), CoreId(1));
        assert_eq!(
            known,
            Remembered {
                incarnation: 200,
                boot: 7,
                name: BootName(77),
                durable_end_boot: 7,
                durable_end: 9000,
            }
        );
        assert_eq!(memory.remembered(NodeId(2), CoreId(0)).durable_end, 0);
        assert_eq!(memory.remembered(NodeId(3), CoreId(0)), Remembered::default());
        assert_eq!(memory.remember(&hello()), Remember::Unchanged);
        let next = Hello { durable_end: 9000, ..hello_of(8) };
        assert_eq!(judge(&own(), &memory, &next), Ok(Accepted { version: Versions::OURS.max }));
        assert_eq!(memory.remember(&next), Remember::Now);
    }

    #[test]
    fn misaddressed_or_incompatible_hello_is_refused() {
        let refused = |hello: Hello| judge(&own(), &PeersMemory::default(), &hello).unwrap_err();
        assert_eq!(refused(Hello { cluster: 8, ..hello() }), Reject::ForeignCluster { ours: 9, theirs: 8 });
        assert_eq!(
            refused(Hello { to_node: NodeId(3), ..hello() }),
            Reject::WrongNode { here: NodeId(1), wanted: NodeId(3) }
        );
        assert_eq!(refused(Hello { node: NodeId(1), ..hello() }), Reject::SameNode { node: NodeId(1) });
        assert_eq!(refused(Hello { node: NodeId(4), ..hello() }), Reject::UnknownNode { node: NodeId(4) });
        assert!(Reject::UnknownNode { node: NodeId(4) }.to_string().contains("`logdrive node replace`"));
        assert_eq!(
            refused(Hello { to_core: CoreId(2), ..hello() }),
            Reject::NoSuchCore { core: 2, cores: 2 }
        );
        assert_eq!(refused(Hello { core: CoreId(2), ..hello() }), Reject::NoSuchCore { core: 2, cores: 2 });
        let versions = Versions { min: 90, max: 91 };
        assert!(matches!(refused(Hello { versions, ..hello() }), Reject::VersionMismatch { .. }));
    }

    #[test]
    fn dialler_detects_wrong_node_or_core() {
        let dialled = |node, core| Own { dialled: Some((NodeId(node), CoreId(core))), ..own() };
        let memory = PeersMemory::default();
        assert!(judge(&dialled(2, 1), &memory, &hello()).is_ok());
        assert_eq!(
            judge(&dialled(3, 1), &memory, &hello()),
            Err(Reject::WrongNode { here: NodeId(2), wanted: NodeId(3) })
        );
        assert_eq!(judge(&dialled(2, 0), &memory, &hello()), Err(Reject::NoSuchCore { core: 0, cores: 2 }));
    }

    #[test]
    fn a_wiped_disk_under_a_known_identity_is_refused() {
        let wiped = Hello { incarnation: 201, boot: 1, durable_end: 0, ..hello() };
        let expected = Reject::OtherIncarnation { node: NodeId(2), remembered: 200, found: 201 };
        assert_eq!(judge(&own(), &memory(), &wiped), Err(expected));
    }

    #[test]
    fn a_restored_backup_is_refused() {
        let older = hello_of(6);
        let expected = Reject::OlderBoot { node: NodeId(2), remembered: 7, found: 6 };
        assert_eq!(judge(&own(), &memory(), &older), Err(expected));
        // Restarts let the boot counter catch up, but not the log.
        let older = Hello { durable_end: 8999, ..hello_of(8) };
        let expected = Reject::LostData { node: NodeId(2), core: 1, acknowledged: 9000, found: 8999 };
        assert_eq!(judge(&own(), &memory(), &older), Err(expected));
    }

    /// The copy was taken during the boot in which the node was last seen. All names match, and its log grows
    /// with every start.
    #[test]
    fn backup_from_same_boot_is_refused_however_much_it_writes() {
        let copy = |boot: u64, ends: &[(u64, u64)]| {
            let names = (1..=boot).fold(BootNames::default(), |names, boot| {
                let names = names.begin(BootName(70 + boot));
                let end = ends.iter().find(|(of, _)| *of == boot);
                end.map_or(names, |(_, end)| names.with_end(*end))
            });
            Hello { names, durable_end: 50_000, ..hello_of(boot) }
        };
        let expected = Reject::LostData { node: NodeId(2), core: 1, acknowledged: 9000, found: 8500 };
        for (boot, ends) in
            [(8, &[(8, 8500)][..]), (9, &[(8, 8500), (9, 20_000)]), (39, &[(8, 8500), (39, 40_000)])]
        {
            assert_eq!(judge(&own(), &memory(), &copy(boot, ends)), Err(expected), "boot {boot}");
        }
        // The original started its later boots with everything it had reported. Unknown ends do not count
        // against it.
        for ends in [&[(7, 1_000), (8, 9000), (9, 9_100)][..], &[(7, 1_000), (9, 9_000)], &[]] {
            assert!(judge(&own(), &memory(), &copy(9, ends)).is_ok(), "{ends:?}");
        }
    }

    #[test]
    fn backup_that_reuses_boot_number_is_refused() {
        // A copy of boot 6 gets a different boot 7 and different later boots, however much it writes.
        let copy = |boot: u64| {
            let anew = (7..=boot).fold(names(70, 6), |names, boot| names.begin(BootName(500 + boot)));
            Hello { names: anew, durable_end: 50_000, ..hello_of(boot) }
        };
        let (remembered, found) = (BootName(77), BootName(507));
        let expected = Reject::OtherBoot { node: NodeId(2), boot: 7, remembered, found };
        for boot in [7, 8, 20, 38] {
            assert_eq!(judge(&own(), &memory(), &copy(boot)), Err(expected), "boot {boot}");
        }
        let said = expected.to_string();
        for part in ["node 2", "000000000000004d", "00000000000001fb", "backup", "replace it"] {
            assert!(said.contains(part), "`{part}` is not in: {said}");
        }
        // The real successors are accepted.
        for boot in [8, 20, 38, 39, 1000] {
            let next = Hello { durable_end: 9000, ..hello_of(boot) };
            assert!(judge(&own(), &memory(), &next).is_ok(), "boot {boot}");
        }
        // The copy also finds out from what its peers remember.
        let told =
            Remembered { incarnation: 100, boot: 4, name: BootName(9), durable_end_boot: 4, durable_end: 0 };
        let judged = judge(&own(), &PeersMemory::default(), &Hello { remembered: told, ..hello() });
        let (remembered, found) = (BootName(9), BootName(44));
        assert_eq!(judged, Err(Reject::OtherBoot { node: NodeId(1), boot: 4, remembered, found }));
    }

    #[test]
    fn unnamed_boots_are_compared_by_number() {
        let mut memory = PeersMemory::default();
        let unnamed = |boot| Hello { names: BootNames::default(), ..hello_of(boot) };
        assert_eq!(memory.remember(&unnamed(6)), Remember::Now);
        // The node was upgraded: the next boot is the first that has a name.
        let first = Hello { names: BootNames::default().begin(BootName(77)), ..hello_of(7) };
        assert!(judge(&own(), &memory, &first).is_ok());
        assert_eq!(memory.remember(&first), Remember::Now);
        // After that, unnamed boots are refused.
        let found = BootName::NONE;
        let expected = Err(Reject::OtherBoot { node: NodeId(2), boot: 7, remembered: BootName(77), found });
        assert_eq!(judge(&own(), &memory, &unnamed(7)), expected);
        assert_eq!(judge(&own(), &memory, &unnamed(9)), expected);
        let later = Hello { names: first.names.begin(BootName(78)), ..hello_of(8) };
        assert!(judge(&own(), &memory, &later).is_ok());
    }

    #[test]
    fn a_hello_overtaken_by_a_pulse_of_the_same_boot_is_accepted() {
        let late = Hello { durable_end: 8500, ..hello() };
        assert!(judge(&own(), &memory(), &late).is_ok());
        let mut memory = memory();
        assert_eq!(memory.remember(&late), Remember::Unchanged);
        assert_eq!(memory.remembered(NodeId(2), CoreId(1)).durable_end, 9000);
    }

    #[test]
    fn each_core_of_restarted_node_is_checked() {
        let mut memory = memory();
        let first = Hello { core: CoreId(0), durable_end: 100, ..hello_of(8) };
        assert!(judge(&own(), &memory, &first).is_ok());
        assert_eq!(memory.remember(&first), Remember::Now);
        // The boot is known now, but the log of core 1 is still behind.
        let second = Hello { durable_end: 8999, ..hello_of(8) };
        assert!(matches!(judge(&own(), &memory, &second), Err(Reject::LostData { .. })));
    }

    #[test]
    fn a_node_learns_from_its_peers_that_it_is_a_restored_backup() {
        let told = |remembered| judge(&own(), &PeersMemory::default(), &Hello { remembered, ..hello() });
        let same = Remembered {
            incarnation: 100,
            boot: 4,
            name: BootName(44),
            durable_end_boot: 4,
            durable_end: 6000,
        };
        assert!(told(same).is_ok(), "of the same boot: this side's figure is merely older");
        let node = NodeId(1);
        assert_eq!(
            told(Remembered { incarnation: 99, ..same }),
            Err(Reject::OtherIncarnation { node, remembered: 99, found: 100 })
        );
        assert_eq!(
            told(Remembered { boot: 5, ..same }),
            Err(Reject::OlderBoot { node, remembered: 5, found: 4 })
        );
        assert_eq!(
            told(Remembered { boot: 3, name: BootName(43), durable_end_boot: 3, ..same }),
            Err(Reject::LostData { node, core: 0, acknowledged: 6000, found: 5000 })
        );
    }

    #[test]
    fn changed_core_count_does_not_hide_lost_data() {
        let mut memory = memory();
        let more = |core, old_end| {
            let names = names(70, 8).with_end(old_end);
            Hello { core: CoreId(core), cores: 4, names, durable_end: 20_000, ..hello_of(8) }
        };
        // On the link of any core, however often the number has changed since.
        let change = |boot, cores, ends| crate::wire::CoresChange { boot, cores, ends };
        let lost = [change(8, 2, 8_999), change(9, 4, 80_000), change(10, 2, 90_000)];
        assert!(matches!(memory.check_old_logs(NodeId(2), &lost), Err(Reject::LostData { .. })));
        assert_eq!(memory.check_old_logs(NodeId(2), &[change(7, 2, 1), change(8, 2, 9_000)]), Ok(()));
        assert!(judge(&own(), &memory, &more(3, 20_000)).is_ok());
        assert_eq!(memory.remember(&more(3, 20_000)), Remember::Now);
        assert!(judge(&own(), &memory, &more(1, 9_000)).is_ok());
        assert!(matches!(judge(&own(), &memory, &more(1, 8_999)), Err(Reject::LostData { .. })));
    }
}
