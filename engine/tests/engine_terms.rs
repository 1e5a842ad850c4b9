//! What a program builds on its leadership, with real engines: terms, time, events, fenced writes and leases.

use std::time::Duration;

use futures_lite::future::block_on;
use logdrive::api::{CallOutcome, DiskSettings, Error, GroupEvent, PerGroup, ReadPolicy, StateMachine};
use logdrive::runtime::Engine;
use logdrive::shard::{MemberStep, MembershipChange, Term};
use logdrive::{GroupId, NodeId};
use logdrive_testkit::simulated::counting_machine::Counters;
use logdrive_testkit::simulated::store::SimStore;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::{eventually, until};

use crate::engine_client::{create, later};
use crate::engine_groups::restart_all;
use crate::engine_pipelines::with_ledger;
use crate::ledger::{BRIEF, Ledger, row, rows};

#[test]
fn a_state_sees_the_same_terms_and_times_after_every_restart() {
    let (mut cluster, _) = with_ledger(1);
    let mut known = Vec::new();
    for n in 0..4 {
        restart_all::<PerGroup<Ledger>>(&mut cluster);
        let client = cluster.engine(1).client(GroupId(10));
        assert_eq!(rows(&client, 1), known);
        block_on(client.propose_by(row(1, n), later())).unwrap();
        let (group, before) = (cluster.group(1, 10), known.last().copied().unwrap_or_default());
        known = rows(&client, 1);
        let (.., term, time) = known[n as usize];
        assert_eq!(Term(term), block_on(group.lease()).unwrap().term());
        assert!(term > before.2 && time >= before.3.max(1_700_000_000_000), "{known:?}");
        if n == 1 {
            block_on(group.snapshot()).unwrap();
        }
    }
}

#[test]
fn a_machine_on_disk_sees_terms() {
    let (mut cluster, store) = (Cluster::new(1, 1, 1), SimStore::default());
    for _ in 0..3 {
        let machine = Counters(store.clone(), DiskSettings::default());
        let engine = Engine::start_on_disk(cluster.settings(1).clone(), None, machine, Vec::new()).unwrap();
        cluster.settings(1).bootstrap = false;
        let group = engine.group(GroupId(1)).unwrap();
        let answer = block_on(group.propose_by(b"term".to_vec(), later())).unwrap();
        assert_eq!(answer.reply, block_on(group.lease()).unwrap().term().0.to_le_bytes());
    }
}

#[test]
fn a_state_expires_its_data_without_a_write() {
    let (_cluster, client) = with_ledger(1);
    // The second imitates the engine's own entry, and the last is due at once.
    let imitation = PerGroup::<Ledger>::default().time_entry().to_vec();
    for payload in [row(BRIEF, 50), imitation, row(BRIEF, 0)] {
        block_on(client.propose_by(payload, later())).unwrap();
    }
    until("the rows expire", || rows(&client, 1).len() == 1);
}

#[test]
fn a_new_leader_reports_its_term_and_fences_out_the_old_one() {
    let mut cluster = Cluster::new(4, 1, 1);
    restart_all::<PerGroup<Ledger>>(&mut cluster);
    let events = cluster.engine(2).events();
    let client = create(&cluster, 4, &[1, 2, 3]);
    let lease_on = |node| {
        block_on(client.prefer_leader_by(NodeId(node), later())).unwrap();
        eventually("a lease", || block_on(cluster.engine(node).group(client.id()).ok()?.lease()).ok())
    };
    let (old, written) = eventually("a write in the term of a lease", || {
        let lease = lease_on(1);
        let written = block_on(client.propose_in_term_by(lease.term(), row(1, 0), later())).ok()?;
        Some((lease, written))
    });
    let new = lease_on(2);
    assert!(!old.is_valid() && new.term() > old.term() && new.index() > written.index);

    let failure = block_on(client.propose_in_term_by(old.term(), row(1, 1), later())).unwrap_err();
    assert!(matches!(failure.error, Error::TermEnded { term, .. } if term == old.term()), "{failure}");
    assert_eq!((failure.group, failure.outcome), (client.id(), CallOutcome::NeverRan));
    let at_old_leader = block_on(cluster.group(1, 10).propose_in_term(old.term(), row(1, 1)));
    assert!(matches!(at_old_leader, Err(Error::TermEnded { .. })), "{at_old_leader:?}");
    assert_eq!(rows(&client, 1).last().map(|row| (row.1, row.2)), Some((0, old.term().0)));

    cluster.shutdown(2);
    assert!(!new.is_valid());
    let mut events = futures_lite::stream::block_on(events);
    let ours = (client.id(), new.term());
    assert!(events.any(|event| matches!(event, GroupEvent::LeaderInTerm { group, term, leader: NodeId(2), .. } if (group, term) == ours)));
    assert!(events.any(|event| matches!(event, GroupEvent::LeaderReady { group, term, index, .. } if (group, term) == ours && index > written.index)));
}

#[test]
fn a_node_without_a_replica_changes_members_and_reads_with_a_bound() {
    let (cluster, client) = with_ledger(4);
    let (max_age, written) = (Duration::from_secs(3600), block_on(client.propose_by(row(1, 0), later())));
    let read = || block_on(client.read_by(ReadPolicy::Bounded { max_age }, vec![1], later())).unwrap();
    assert!(read().reply.ends_with(b"]]") || written.is_err());

    let add = |node| {
        block_on(client.change_membership_by(MembershipChange::of(&[MemberStep::AddLearner(node)]), later()))
    };
    assert_eq!(add(NodeId(9)).unwrap_err().error, Error::NoSuchNode { node: NodeId(9) });
    let index = add(NodeId(4)).unwrap();
    let learner = eventually("the learner has a replica", || cluster.engine(4).group(client.id()).ok());
    let reply =
        eventually("it serves", || block_on(learner.read(ReadPolicy::Bounded { max_age }, vec![1])).ok());
    let answer = read();
    assert!(answer.reply == reply && answer.index >= index && !answer.age.is_zero() && answer.age <= max_age);
}
