//! Random transactions under lost, late and repeated messages, dead clients, clock jumps, splits, merges and two sweepers.
//! The history is replayed on a map, in the order of the commits' numbers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures_lite::future::or;
use futures_util::FutureExt;
use futures_util::future::{join_all, join3};

use super::world::{Rights, World};
use super::{dump, text};
use crate::format::requests::{OnCounter, Operation};
use crate::format::rows::{Count, Counter};
use crate::machine::metrics::Event;
use crate::node::sweep;
use crate::{Database, Error, ErrorKind, Outcome, Transaction, TransactionId};

const KEYS: [&[u8]; 10] = [b"", b"\0", b"\0\x01", b"a", b"a\0", b"a\0\xff", b"ab", b"b", b"c", b"\xff"];

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug, PartialEq)]
enum Call {
    Get(&'static [u8], Option<Vec<u8>>),
    Scan {
        from: &'static [u8],
        end: Option<&'static [u8]>,
        is_descending: bool,
        limit: usize,
        found: Vec<(Vec<u8>, Vec<u8>)>,
    },
    Put(&'static [u8], Vec<u8>),
    Delete(&'static [u8]),
}

#[derive(Debug, Default, PartialEq)]
struct Attempt {
    calls: Vec<Call>,
    /// Whether it has committed, if a client was told.
    told: Option<bool>,
}

struct Run<'a> {
    world: &'a World,
    attempts: RefCell<BTreeMap<TransactionId, Attempt>>,
}

impl Run<'_> {
    fn key(&self) -> &'static [u8] {
        self.world.state().random.pick(&KEYS)
    }

    fn tell(&self, id: Option<TransactionId>, has_committed: bool) {
        let Some(id) = id else { return };
        self.attempts.borrow_mut().entry(id).or_default().told = Some(has_committed);
    }

    async fn body(&self, tx: Transaction, may_write: bool) -> Result<(), Error> {
        for step in 0..2 + self.world.below(3) {
            let (key, value) = (self.key(), format!("{}/{step}", tx.id()).into_bytes());
            let call = match self.world.below(if may_write { 8 } else { 4 }) {
                0 | 1 => Call::Get(key, tx.get(key).await?),
                order @ (2 | 3) => {
                    let (end, limit) =
                        (Some(self.key()).filter(|end| *end >= key), 1 + self.world.below(4) as usize);
                    let found = if order == 2 {
                        tx.scan(key, end, limit).await?
                    } else {
                        tx.scan_back(key, end, limit).await?
                    };
                    Call::Scan { from: key, end, is_descending: order == 3, limit, found }
                }
                4 => tx.delete(key).map(|()| Call::Delete(key))?,
                _ => tx.put(key, &value).map(|()| Call::Put(key, value))?,
            };
            self.attempts.borrow_mut().entry(tx.id()).or_default().calls.push(call);
        }
        Ok(())
    }

    async fn client(&self, db: &Database, may_write: bool) {
        loop {
            self.world.pass_ms(self.world.below(500)).await;
            let (last, newest) = (Cell::new(None), self.world.state().committed.values().max().copied());
            let db = db.with_timeout(Duration::from_millis(200 << self.world.below(7)));
            let run = db.run(|tx| {
                assert!(Some(tx.start()) >= newest, "a stale start");
                self.tell(last.replace(Some(tx.id())), false);
                self.body(tx, may_write)
            });
            let death =
                self.world.pass_ms(if self.world.below(8) == 0 { self.world.below(100) } else { 60_000 });
            match or(run.map(|it| it.map_err(|error| error.kind())), death.map(|()| Err(ErrorKind::Unknown)))
                .await
            {
                Ok(()) => self.tell(last.get(), true),
                Err(ErrorKind::Conflict | ErrorKind::TooOld | ErrorKind::Unavailable) => {
                    self.tell(last.get(), false)
                }
                Err(ErrorKind::Unknown) => {
                    self.world.pass_ms(1 << self.world.below(13)).await;
                    if let Some(id) = last.get()
                        && let Ok(outcome) = db.settle(id).await
                        && outcome != Outcome::Unknown
                    {
                        self.tell(Some(id), outcome != Outcome::Aborted);
                    }
                }
                Err(kind) => panic!("{kind:?}"),
            }
        }
    }

    async fn reshape(&self, db: &Database) {
        loop {
            self.world.pass_ms(self.world.below(400)).await;
            match self.world.below(8) {
                0 => self.world.state().harness.advance_time(5_000),
                1 => self.world.split_or_merge(format!("0/o{}", self.world.below(8))),
                2 => self.world.split_or_merge("0/ka"),
                _ => self.world.split_or_merge(db.row_key(self.key())),
            }
        }
    }

    /// Beside the node's own, without a lease or any retention.
    async fn sweep(&self) {
        let link = self.world.link(0, Rights::Admin);
        loop {
            self.world.pass_ms(self.world.below(4_000)).await;
            let number =
                link.within(Duration::MAX).number(Operation::Counter(OnCounter::Start)).await.unwrap();
            let _ = sweep::run(
                &link,
                Counter { target: Count { number, borrowed_bytes: 0 }, ..Counter::default() },
            )
            .await;
        }
    }

    /// Returns the final state.
    fn check(&self) -> Map {
        let (attempts, committed) = (self.attempts.borrow(), self.world.state().committed.clone());
        let (mut map, mut snapshots) = (Map::new(), BTreeMap::from([(0, Map::new())]));
        for (number, id) in BTreeMap::from_iter(committed.iter().map(|(id, number)| (*number, id))) {
            map = attempts[id].replay(map);
            snapshots.insert(number, map.clone());
        }
        assert_eq!(snapshots.len(), committed.len() + 1, "two commits have one number");
        for (id, attempt) in attempts.iter() {
            attempt.replay(snapshots.range(..=id.start).next_back().unwrap().1.clone());
            if attempt.calls.iter().any(|call| matches!(call, Call::Put(..) | Call::Delete(_))) {
                assert_ne!(attempt.told, Some(!committed.contains_key(id)), "{id}");
            }
        }
        map
    }
}

impl Attempt {
    #[track_caller]
    fn replay(&self, mut map: Map) -> Map {
        for call in &self.calls {
            match call {
                Call::Get(key, value) => assert_eq!(map.get(*key), value.as_ref()),
                Call::Scan { from, end, is_descending, limit, found } => {
                    let mut pairs = Vec::from_iter(map.clone().split_off(*from));
                    pairs.retain(|(key, _)| end.is_none_or(|end| **key < *end));
                    if *is_descending {
                        pairs.reverse();
                    }
                    pairs.truncate(*limit);
                    assert_eq!(pairs, *found);
                }
                Call::Put(key, value) => drop(map.insert(key.to_vec(), value.clone())),
                Call::Delete(key) => drop(map.remove(*key)),
            }
        }
        map
    }
}

/// Returns how often the events that matter have happened.
fn simulate(seed: u64) -> [u64; 6] {
    println!("seed {seed}");
    World::run(seed, Duration::from_secs(20), async |world| {
        let (run, admin) = (Run { world, attempts: RefCell::default() }, world.database(0, Rights::Admin));
        let dbs = [Rights::Write, Rights::Write, Rights::Write, Rights::Read]
            .map(|rights| world.database(0, rights));
        world.state().is_lossy = true;
        let clients = join_all((0..7).map(|at| run.client(&dbs[at % 4], at != 3)));
        or(world.pass_ms(20_000), join3(clients, run.reshape(&admin), run.sweep()).map(drop)).await;
        // All clients have died at once, which leaves what a backup's cut would have.
        if seed % 2 == 1 {
            world.restore();
            assert!(admin.reopen().await.unwrap());
        }
        world.state().is_lossy = false;
        let state = dump(&admin).await;
        // Only a number above their starts lets the last locks and outcomes be swept.
        world.pass_ms(10_000).await;
        let increment = Operation::Counter(OnCounter::Increment { start: u64::MAX });
        world.link(0, Rights::Write).within(Duration::MAX).call(increment).await.unwrap();
        world.pass_ms(90_000).await;
        let map = run.check();
        assert_eq!(world.rows("0/").0, map.len() + 1, "the sweep has left rows");
        assert_eq!(world.count(Event::VersionKept), world.count(Event::VersionRemoved));
        assert_eq!([state, dump(&admin).await], [&*text(map.into_iter().collect()); 2]);
        [Event::Commit, Event::Abort, Event::Conflict, Event::LockWait, Event::TooOld, Event::Sweep]
            .map(|it| world.count(it))
    })
}

#[test]
fn seed_repeats_its_run() {
    assert_eq!(simulate(1), simulate(1));
}

#[test]
#[ignore = "long"]
fn histories_under_faults_are_strictly_serializable() {
    let seeds = if logdrive_testkit_base::sweep::is_full() { 300 } else { 16 };
    let totals =
        (0..seeds).map(simulate).fold([0; 6], |sum, run| std::array::from_fn(|at| sum[at] + run[at]));
    assert!(totals[0] > 20 * seeds && totals.iter().all(|total| *total >= seeds), "{totals:?}");
}
