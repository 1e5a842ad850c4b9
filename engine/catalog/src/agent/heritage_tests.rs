use logdrive_shard::GroupId;

use super::*;
use crate::agent::{Action, Peer};
use crate::bulletin::{Bulletin, GroupReport};
use crate::doubt::mark;
use crate::keys::Keys;
use crate::record::{GroupRecord, NodeRecord};
use crate::{Options, Rule};

const OWN: u64 = CATALOG_GROUPS.start;
const LIFE: Life = (OWN, 1);

fn range_on(node: u32) -> GroupRecord {
    GroupRecord { voters: vec![node], keys: Some(Keys::default()), ..GroupRecord::default() }
}

/// Node 1 leads a catalog whose index and rule have the only range on node 2.
struct Recovered {
    agent: Agent,
    catalog: Catalog,
    now: Moment,
}

impl Recovered {
    fn new(level: u16, old_voters: &[u32]) -> Recovered {
        let node =
            |id: u32| (id, Some(NodeRecord { region: Some(format!("r{id}")), ..NodeRecord::default() }));
        let own = GroupRecord { voters: old_voters.to_vec(), ..GroupRecord::default() };
        let (nodes, groups) = ((1..=3).map(node).collect(), [(1, range_on(2)), (OWN, own)].into());
        let mut catalog = Catalog::default();
        catalog
            .execute(Command::Update(Update { nodes, groups, has_keys: true, ..Update::default() }))
            .unwrap();
        let rules = vec![Rule { replicas: 1, ..Rule::for_keys(&[], None, &["r2"]) }];
        catalog.execute(Command::Request(Request { rules, ..catalog.request(1) })).unwrap();

        let mut agent = Agent::new(Options { node: 1, groups: 1, has_keys: true, ..Options::default() });
        agent.set_level(level);
        agent.set_nodes((1..=3).map(|id| (id, Peer::new("", true))).collect());
        agent.on_group(GroupId(OWN));
        let record = GroupRecord { voters: vec![1], version: (TERM_JUMP, 0), ..GroupRecord::default() };
        let report = GroupReport { record, next: None, is_settled: true, underway: None, merges: false };
        agent.set_report(Moment(0), GroupId(OWN), Some(report));
        agent.set_catalog(catalog.clone());
        Recovered { agent, catalog, now: Moment(0) }
    }

    fn hear(&mut self, node: u32, life: Life, marks: u64) {
        let bulletin = Bulletin { testimony: Some(Testimony { life, marks }), ..Bulletin::default() };
        self.agent.on_bulletin(node, &bulletin.encode());
    }

    /// Returns the reasons for the doubt after a minute.
    fn run(&mut self) -> Option<String> {
        for _ in 0..60 {
            self.now = self.now.after(Duration::from_secs(1));
            self.agent.set_catalog(self.catalog.clone());
            self.agent.testify(LIFE, 0);
            self.agent.on_disputes(self.now, self.catalog.disputes(0));
            for action in self.agent.poll(self.now) {
                if let Action::Propose(task, _, payload) = action {
                    self.catalog.apply(&payload);
                    self.agent.on_done(self.now, task, Ok(()));
                }
            }
        }
        assert!(!self.agent.is_checking_rules());
        self.agent.own.overview.as_ref().unwrap().doubt.as_ref().map(|doubt| doubt.reasons.concat())
    }
}

#[test]
fn trust_waits_for_every_node_and_range() {
    let mut it = Recovered::new(8, &[1, 4, 5]);
    it.hear(2, LIFE, 0);
    it.hear(3, (OWN, 0), 0);
    assert!(it.run().unwrap().contains("nodes [3] have not answered"));
    // The range has no leader, and then one whose report is slow.
    for marks in [0, mark(1, &range_on(3))] {
        it.hear(3, LIFE, marks);
        assert!(it.run().unwrap().contains("have yet to report"));
    }
    it.hear(3, LIFE, 0);
    it.hear(2, LIFE, mark(1, &range_on(2)));
    assert_eq!((it.run(), it.catalog.has_doubt(), it.catalog.is_paused), (None, false, false));
}

#[test]
fn dead_node_leaves_the_decision_to_the_operator() {
    let mut it = Recovered::new(8, &[1, 4, 5]);
    it.agent.set_nodes((1..=3).map(|id| (id, Peer::new("", id != 3))).collect());
    it.hear(2, LIFE, mark(1, &range_on(2)));
    assert!(it.run().unwrap().contains("nodes [3]"));
    it.catalog.execute(Command::Request(Request { confirms_rules: true, ..it.catalog.request(2) })).unwrap();
    assert_eq!(it.run(), None);
}

#[test]
fn recovered_catalog_pauses_once_at_level_7() {
    for old_voters in [vec![1, 4, 5], vec![1]] {
        let mut it = Recovered::new(7, &old_voters);
        assert!(it.agent.is_checking_rules());
        assert_eq!((it.run(), it.catalog.is_paused, it.catalog.custody.is_default()), (None, true, true));
        it.catalog
            .execute(Command::Request(Request { is_paused: Some(false), ..it.catalog.request(2) }))
            .unwrap();
        assert_eq!((it.run(), it.catalog.is_paused), (None, false));
        assert_eq!(it.catalog.groups[&OWN], it.agent.own.leads[&OWN].record);
    }
}

#[test]
fn catalog_does_not_follow_group_1_into_the_home_of_its_rule() {
    for has_rules in [true, false] {
        let Recovered { mut agent, mut catalog, now } = Recovered::new(8, &[1, 2, 3]);
        catalog.rules.take_if(|_| !has_rules);
        for group in [1, OWN] {
            let record = catalog.groups[&group].clone();
            let report = GroupReport { record, next: None, is_settled: true, underway: None, merges: false };
            agent.set_report(now, GroupId(group), Some(report));
        }
        agent.set_catalog(catalog.clone());
        agent.poll(now);
        assert_eq!([agent.is_in_flight(crate::agent::Job::Follow), catalog.follows_first()], [!has_rules; 2]);
        // Three voters are not enough if they are in fewer regions.
        catalog.nodes.insert(4, catalog.nodes[&2].clone());
        assert_eq!(catalog.may_follow(&[1, 2, 3], &[2, 3, 4]), !has_rules);
        assert!(catalog.may_follow(&[1, 2, 3], &[1, 3, 4]));
    }
}
