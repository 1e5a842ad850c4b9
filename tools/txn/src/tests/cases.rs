//! One story for each promise of the manual. All times are simulated.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_lite::future::or;
use futures_util::future::{join, join_all};

use super::world::{Rights, story};
use super::{all, dump, dying_at, get, kind, put, text, transfer};
use crate::ErrorKind::*;
use crate::client::host::Host;
use crate::client::link::Link;
use crate::client::locks;
use crate::format::keys::Domain;
use crate::format::requests::{OnCounter, OnRange, Operation};
use crate::machine::metrics::Event;
use crate::{Database, Error, Outcome};

const OLD: &[(&str, &str)] = &[("1", "old"), ("2", "old")];
const NEW: &[(&str, &str)] = &[("1", "new"), ("2", "new")];
/// Long enough for everything to be swept.
const SWEEP_MS: u64 = 180_000;

async fn delete(db: &Database, keys: &[impl AsRef<[u8]>]) -> Result<(), Error> {
    db.run(|tx| async move { keys.iter().try_for_each(|key| tx.delete(key)) }).await
}

#[test]
fn death_at_each_step_is_atomic_and_blocks_for_seconds() {
    for (steps, rights) in (0..7).flat_map(|steps| [(steps, Rights::Read), (steps, Rights::Write)]) {
        story(async |world, db| {
            put(db, OLD).await.unwrap();
            let taken = AtomicUsize::new(0);
            let dying = db.with_step_hook(move |_, _| taken.fetch_add(1, Ordering::Relaxed) < steps);
            let id = put(&dying, NEW).await.unwrap_err().transaction().unwrap();
            put(db, &[("3", "")]).await.unwrap();
            let reader = world.database(0, rights).with_timeout(Duration::from_secs(4));
            let (state, outcome) = match steps {
                ..5 => ("1=old 2=old 3=", Outcome::Aborted),
                _ => ("1=new 2=new 3=", Outcome::Committed(2)),
            };
            assert_eq!(dump(&reader).await, state);
            assert_eq!(
                world.database(0, Rights::Write).settle(id.to_string().parse().unwrap()).await.unwrap(),
                outcome
            );
            world.pass_ms(SWEEP_MS).await;
            assert_eq!((&*dump(db).await, db.settle(id).await.unwrap()), (state, Outcome::Unknown));
        })
    }
}

#[test]
fn lock_expires_by_either_clock() {
    story(async |world, db| {
        let impatient = db.with_timeout(Duration::from_secs(1));
        assert_eq!(kind(put(&dying_at(db, "decide"), OLD).await), Unknown);
        assert_eq!(kind(put(&impatient, NEW).await), Unavailable);
        world.pass_ms(2_000).await;
        put(&impatient, NEW).await.unwrap();

        world.state().is_clock_stopped = true;
        assert_eq!(kind(put(&dying_at(db, "decide"), OLD).await), Unknown);
        assert_eq!(dump(db).await, "1=new 2=new");
    })
}

#[test]
fn unknown_outcome_keeps_locks_and_is_not_run_again() {
    story(async |world, db| {
        world.state().down = Some("0/o".into());
        let error = put(&db.with_timeout(Duration::from_secs(1)), NEW).await.unwrap_err();
        world.state().down = None;
        assert_eq!(db.settle(error.transaction().unwrap()).await.unwrap(), Outcome::Aborted);
        assert_eq!([Event::Lock, Event::Unlock].map(|it| world.count(it)), [2, 0]);
    })
}

#[test]
fn settled_transaction_cannot_commit() {
    story(async |world, db| {
        let tx = db.begin().await.unwrap();
        tx.put("1", "").unwrap();
        assert_eq!(kind(world.database(1, Rights::Write).settle(tx.id()).await), Invalid);
        assert_eq!(db.settle(tx.id()).await.unwrap(), Outcome::Aborted);
        assert_eq!((kind(tx.commit().await), &*dump(db).await), (Conflict, ""));
    })
}

#[test]
fn scan_counts_as_far_as_it_got() {
    for (key, commits) in [("0", false), ("1", false), ("1\0", true), ("2", false), ("3", false)] {
        story(async |_, db| {
            put(db, OLD).await.unwrap();
            let tx = db.begin().await.unwrap();
            assert_eq!(text(tx.scan("", None, 1).await.unwrap()), "1=old");
            assert_eq!(text(tx.scan_back("", None, 1).await.unwrap()), "2=old");
            put(db, &[(key, "new")]).await.and(tx.put("x", "")).unwrap();
            assert_eq!(tx.commit().await.is_ok(), commits, "{key}");
        })
    }
}

#[test]
fn sweep_leaves_only_values_and_then_writes_nothing() {
    story(async |world, db| {
        put(db, OLD).await.unwrap();
        let (reader, writer, checker) =
            (db.begin().await.unwrap(), db.begin().await.unwrap(), db.begin().await.unwrap());
        assert_eq!(kind(put(&dying_at(db, "decide"), &[("3", "")]).await), Unknown);
        put(db, NEW).await.and(delete(db, &["2"]).await).unwrap();
        world.pass_ms(59_000).await;
        assert_eq!(all(&reader).await, "1=old 2=old");
        world.pass_ms(SWEEP_MS).await;
        assert_eq!([world.rows("0/k").0, world.rows("0/o").0], [1, 0]);
        assert_eq!([Event::VersionKept, Event::VersionRemoved].map(|it| world.count(it)), [3, 3]);
        writer.put("2", "").unwrap();
        assert_eq!(
            [kind(reader.get("2").await), kind(writer.commit().await), kind(checker.scan("", None, 1).await)],
            [TooOld; 3]
        );

        let commands = world.state().commands;
        world.pass_ms(SWEEP_MS).await;
        assert_eq!(dump(db).await, "1=new");
        assert_eq!(world.state().commands, commands);
    })
}

#[test]
fn range_that_is_down_keeps_outcomes_but_not_other_versions() {
    story(async |world, db| {
        put(db, OLD).await.unwrap();
        assert_eq!(kind(put(&dying_at(db, "unlock"), NEW).await), Unknown);
        let checker = db.begin().await.unwrap();
        assert_eq!(get(&checker, "3").await, "");
        world.state().down = Some("0/k".into());
        // A new client knows no bounds, so these share a batch.
        let fresh = world.database(0, Rights::Write).with_timeout(Duration::from_secs(1));
        let (below, above) = join(put(&fresh, &[("0", "")]), put(&fresh, &[("3", "")])).await;
        assert_eq!((kind(below), above.is_ok()), (Unavailable, true));
        delete(db, &["3"]).await.unwrap();
        world.pass_ms(SWEEP_MS).await;
        assert_eq!(["0/k2", "0/k3", "0/o"].map(|it| world.rows(it).0), [1, 0, 4]);
        assert_eq!(world.count(Event::VersionRemoved), 2);
        assert!(world.count(Event::SweepFailure) > 0);

        world.state().down = None;
        checker.put("0", "").unwrap();
        assert_eq!(kind(checker.commit().await), TooOld);
        world.pass_ms(SWEEP_MS).await;
        assert_eq!((&*dump(db).await, world.rows("0/o").0), ("1=new 2=new", 0));
    })
}

#[test]
fn domains_keep_their_own_keys_and_floors() {
    story(async |world, db| {
        world.split_or_merge("1/");
        let other = world.database(1, Rights::Write);
        let early = other.begin().await.unwrap();
        world.state().down = Some("1/".into());
        put(db, OLD).await.unwrap();
        world.state().down = None;
        world.pass_ms(SWEEP_MS).await;
        world.split_or_merge("1/");
        assert_eq!(all(&early).await, "");
        early.put("1", "other").unwrap();
        assert_eq!(early.commit().await.unwrap(), 1);
        assert_eq!([dump(db).await, dump(&other).await], ["1=old 2=old", "1=other"]);
    })
}

#[test]
fn changes_have_deletes_or_are_too_old() {
    story(async |world, db| {
        put(db, OLD).await.unwrap();
        let since = db.begin().await.unwrap().start();
        put(db, &[("3", "new")]).await.and(delete(db, &["1"]).await).unwrap();
        let tx = db.begin().await.unwrap();
        put(db, NEW).await.unwrap();
        assert_eq!(
            tx.changes("", None, since, 9).await.unwrap(),
            [("1".into(), None), ("3".into(), Some("new".into()))]
        );
        world.pass_ms(SWEEP_MS).await;
        assert_eq!(kind(db.run(|tx| async move { tx.changes("", None, since, 9).await }).await), TooOld);
    })
}

#[test]
fn recovery_closes_domain_until_it_is_reopened() {
    story(async |world, db| {
        world.split_or_merge("1/");
        let (admin, early) = (world.database(0, Rights::Admin), db.begin().await.unwrap());
        assert!(!admin.reopen().await.unwrap());
        assert_eq!(kind(put(&dying_at(db, "unlock"), OLD).await), Unknown);
        assert_eq!(kind(put(&dying_at(db, "decide"), &[("3", "")]).await), Unknown);
        for range in ["0/c", "0/k2", "0/o"] {
            let before = db.begin().await.unwrap().start();
            world.state().harness.recover(range.as_bytes());
            assert_eq!(kind(db.run(|tx| async move { tx.get("2").await }).await), InDoubt);
            assert_eq!(kind(db.reopen().await), Denied);
            assert!(admin.reopen().await.unwrap());
            assert!(db.begin().await.unwrap().start() >= before + (1 << 36));
        }
        assert_eq!((kind(early.get("1").await), &*dump(db).await), (TooOld, "1=old 2=old"));

        world.restore();
        assert!(admin.reopen().await.unwrap());
        world.split_or_merge("1/");
        put(db, NEW).await.unwrap();
        assert_eq!(kind(world.database(1, Rights::Write).begin().await), InDoubt);
    })
}

#[test]
fn full_disks_refuse_puts_and_bound_deletes() {
    story(async |world, db| {
        let (key, value) = ("k".repeat(1_000), "v".repeat(10_000));
        put(db, &[(&key, &value)]).await.unwrap();
        assert_eq!(kind(put(&dying_at(db, "unlock"), &[(&key, &value)]).await), Unknown);
        world.state().is_full = true;
        let (locked_bytes, reader) = (world.rows("0/k").1, db.begin().await.unwrap());
        assert_eq!((get(&reader, &key).await, kind(put(db, NEW).await)), (value, Full));
        assert!(matches!(world.rows("0/k"), (2, bytes) if bytes <= locked_bytes));
        delete(db, &[&key]).await.unwrap();
        world.pass_ms(100).await;
        assert!(matches!(world.rows("0/k"), (1, ..1_100)));
        assert_eq!(kind(reader.get(&key).await), TooOld);

        let borrow = OnCounter::Borrow { bytes: (4 << 20) - 3_000 };
        let link = world.link(0, Rights::Write);
        link.within(Duration::MAX).call(Operation::Counter(borrow)).await.unwrap();
        assert_eq!(kind(delete(db, &[&key]).await), Full);
        world.pass_ms(30_000).await;
        assert_eq!(world.rows("0/").0, 1);
        delete(db, &[&key]).await.unwrap();
    })
}

#[test]
fn limits_refuse_before_locking_even_if_ignored() {
    story(async |world, db| {
        let cases = [
            (1, 1_025, 0, "in a key"),
            (1, 1, (256 << 10) + 1, "in a value"),
            (32, 2, 256 << 10, "bytes written"),
            (10_001, 5, 0, "keys written"),
            (10_000, 5, 0, "keys and spans"),
        ];
        for (count, key_bytes, value_bytes, limit) in cases {
            let result = db.run(|tx| async move {
                tx.scan("", None, 1).await?;
                (0..count).for_each(|at| drop(tx.put(format!("{at:key_bytes$}"), vec![0; value_bytes])));
                Ok(())
            });
            let error = result.await.unwrap_err();
            assert!(error.kind() == Invalid && error.to_string().contains(limit), "{error}");
        }
        assert_eq!(kind(db.run(|tx| async move { tx.put("1", "").and(tx.commit().await) }).await), Invalid);
        assert_eq!(
            kind(db.run(|tx| async move { tx.put("1", "").and(Err::<(), _>(Error::rejected("no"))) }).await),
            Rejected
        );
        assert_eq!(world.state().commands, 0);
    })
}

#[test]
#[ignore = "long"]
fn largest_transactions_fit_a_node() {
    for (count, key_bytes, value_bytes) in [(31, 1_024, 256 << 10), (10_000, 4, 1)] {
        story(async |world, db| {
            let key = |at: usize| [&vec![0; key_bytes - 2][..], &(at as u16).to_be_bytes()].concat();
            for round in 0..2 {
                db.run(|tx| async move {
                    (0..count).try_for_each(|at| tx.put(key(at), vec![round; value_bytes]))
                })
                .await
                .unwrap();
            }
            let pairs = db.begin().await.unwrap().scan_back("", None, usize::MAX).await.unwrap();
            assert!(pairs.into_iter().eq((0..count).rev().map(|at| (key(at), vec![1; value_bytes]))));
            world.pass_ms(SWEEP_MS).await;
            assert_eq!(world.rows("0/k").0, count);
        })
    }
}

#[test]
fn scans_cross_long_bounds_in_both_directions() {
    // With 0xff, a short end does not lead to the last range.
    for filler in [b'x', 0xff] {
        story(async |world, db| {
            let key = |last: u8| [&b"5"[..], &[filler; 500], &[last]].concat();
            db.run(|tx| async move { (1..=6).try_for_each(|at| tx.put(key(at), "")) }).await.unwrap();
            [3, 5].into_iter().for_each(|at| world.split_or_merge([&b"0/k"[..], &key(at)].concat()));
            let tx = db.begin().await.unwrap();
            for (end, count) in
                [(None, 6), (Some(&b"6"[..]), 6), (Some(&key(5)[..]), 4), (Some(&key(4)[..]), 3)]
            {
                let (up, down) =
                    (tx.scan("", end, 9).await.unwrap(), tx.scan_back("", end, 9).await.unwrap());
                assert!(up.iter().eq(down.iter().rev()));
                assert!(up.into_iter().map(|pair| pair.0).eq((1..=count).map(key)));
            }
        })
    }
}

#[test]
fn busy_key_keeps_bounded_history() {
    story(async |world, db| {
        put(db, &[("3", ""), ("5", "")]).await.unwrap();
        let (value, mut readers) = (|round: usize| (round % 10).to_string().repeat(200_000), Vec::new());
        for round in 0..25 {
            put(db, &[("4", &value(round))]).await.unwrap();
            readers.push(db.begin().await.unwrap());
        }
        assert_eq!(kind(readers[3].scan("", None, 9).await), TooOld);
        assert!(get(&readers[4], "4").await == value(4));
        assert_eq!(world.rows("0/k4").0, 21);
        let (up, down) =
            (readers[9].scan("", None, 9).await.unwrap(), readers[9].scan_back("", None, 9).await.unwrap());
        assert!(up.len() == 3 && up.iter().eq(down.iter().rev()));
    })
}

#[test]
fn concurrent_transactions_share_requests() {
    story(async |_, db| {
        join_all((0..256).map(|at| transfer(db, at, at + 256))).await.into_iter().for_each(Result::unwrap);
        let stats = db.stats();
        assert!(stats.commits == 256 && stats.conflicts == 0 && stats.requests < 64, "{stats:?}");
    })
}

#[test]
#[ignore = "long"]
fn no_client_starves_on_ten_keys() {
    for (processes, clients) in [(1, 256), (8, 256), (24, 24)] {
        story(async |world, _| {
            let dbs = Vec::from_iter((0..processes).map(|_| world.database(0, Rights::Write)));
            let client = async |at: usize| {
                while dbs.iter().map(|db| db.stats().commits).sum::<u64>() < 3 * clients {
                    let (from, before) = (world.below(10), world.count(Event::Commit));
                    transfer(&dbs[at % processes], from, (from + 1 + world.below(9)) % 10).await.unwrap();
                    let ahead = world.count(Event::Commit) - before;
                    assert!(ahead < 2 * clients, "{ahead} commits went ahead of one of {clients} clients");
                }
            };
            join_all((0..clients as usize).map(client)).await;
            let (commits, conflicts) =
                (world.count(Event::Commit), dbs.iter().map(|db| db.stats().conflicts).sum::<u64>());
            let requests = dbs.iter().map(|db| db.stats().requests).sum::<u64>();
            assert!(processes > 8 || requests < 30 * commits, "{requests} requests for {commits} commits");
            assert!(
                conflicts < 2 * commits,
                "{conflicts} conflicts for {commits} commits in {:?}",
                world.now()
            );
        })
    }
}

#[test]
fn slow_transaction_gets_past_quick_ones() {
    story(async |world, db| {
        let (other, attempts) = (world.database(0, Rights::Write), &Cell::new(0));
        let slow = db.run(|tx| async move {
            attempts.set(attempts.get() + 1);
            let value = get(&tx, "1").await;
            world.pass_ms(100).await;
            tx.put("copy", value)
        });
        let quick = async {
            loop {
                transfer(&other, 1, 2).await?;
            }
        };
        or(slow, quick).await.unwrap();
        assert_eq!(attempts.get(), 4);
    })
}

#[test]
fn paused_closure_loses_its_turn_and_claims() {
    for is_clock_stopped in [false, true] {
        story(async |world, db| {
            world.state().is_clock_stopped = is_clock_stopped;
            let (other, attempts) = (&world.database(0, Rights::Write), &Cell::new(0));
            let paused = db.run(|tx| async move {
                if attempts.replace(attempts.get() + 1) == 3 {
                    std::future::pending().await
                }
                put(other, OLD).await.and(tx.put("1", ""))
            });
            let next = async {
                world.pass_ms(1_000).await;
                put(&db.with_timeout(Duration::from_secs(if is_clock_stopped { 7 } else { 4 })), NEW).await
            };
            or(paused, next).await.unwrap();
            assert!(world.state().commands < 60, "the waiter has polled with commands");
            assert_eq!((attempts.get(), &*dump(db).await), (4, "1=new 2=new"));
        })
    }
}

#[test]
fn lost_counter_is_reopened_above_all_floors_and_the_time() {
    story(async |world, db| {
        let (admin, link) = (world.database(0, Rights::Admin), world.link(0, Rights::Admin));
        for (floor, lowest) in [(0, 1 << 60), (1 << 62, 1 << 62)] {
            let raise = Operation::Range { row: "0/k2".into(), action: OnRange::Raise { floor } };
            link.within(Duration::MAX).call(raise).await.unwrap();
            world.state().harness.advance_time(1 << 40);
            world.state().harness.recover(b"0/c");
            assert!(admin.reopen().await.unwrap() && db.begin().await.unwrap().start() > lowest);
            put(db, NEW).await.unwrap();
        }
    })
}

#[test]
fn reopening_skips_other_domains_that_are_down() {
    story(async |world, db| {
        ["0", "1/"].into_iter().for_each(|bound| world.split_or_merge(bound));
        world.restore();
        let admin = world.database(0, Rights::Admin);
        world.state().down = Some("0/k2".into());
        assert_eq!(kind(admin.reopen().await), Unavailable);
        world.state().down = Some("".into());
        assert!(admin.reopen().await.unwrap());
        world.split_or_merge("1/");
        put(db, NEW).await.unwrap();
    })
}

#[test]
fn small_versions_share_rows_and_stay_readable() {
    story(async |world, db| {
        let mut readers = Vec::new();
        for round in 0..50 {
            put(db, &[("1", &round.to_string())]).await.unwrap();
            readers.push(db.begin().await.unwrap());
        }
        assert_eq!(world.rows("0/k").0, 3);
        for (round, reader) in readers.iter().enumerate() {
            assert_eq!(get(reader, "1").await, round.to_string());
        }
        world.pass_ms(SWEEP_MS).await;
        assert!(matches!(world.rows("0/k"), (1, ..20)));
        assert_eq!(world.count(Event::VersionRemoved), 49);
    })
}

#[test]
fn busy_clients_fill_their_requests_and_pass_a_dead_range() {
    story(async |world, db| {
        world.state().down = Some("0/k".into());
        (3..8).for_each(|range| world.split_or_merge(format!("0/k{range}")));
        let account = || 20_000 + world.below(60_000);
        let client = async |at: u64| {
            world.pass_ms(at % 20).await;
            for _ in 0..4 {
                transfer(db, account(), account()).await.unwrap();
            }
        };
        let stuck = async { panic!("{:?}", put(db, OLD).await) };
        or(join_all((0..200).map(client)), stuck).await;
        assert!(db.stats().requests < 700, "{:?}", db.stats());
    })
}

#[test]
fn calls_fail_once_the_batcher_is_gone() {
    story(async |world, _| {
        let (link, work) = Link::new(Arc::new(world.clone()), Domain(0));
        let keys = [vec![1], vec![2]];
        let read = || locks::read(link.within(Duration::MAX), &keys, 0);
        let (queued, ()) = join(read(), async { drop(work) }).await;
        assert_eq!([kind(queued), kind(read().await)], [Failed; 2]);
    })
}
