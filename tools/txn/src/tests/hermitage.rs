//! The anomalies that the Hermitage suite lists, under Adya's names. The two keys are in different ranges.

use futures_util::future::join;

use super::world::story;
use super::{all, dump, dying_at, get, kind, put};
use crate::ErrorKind::{Conflict, Unknown};
use crate::{Database, Transaction};

fn anomaly(body: impl AsyncFnOnce(&Database, Transaction, Transaction)) {
    story(async |_, db| {
        put(db, &[("1", "10"), ("2", "20")]).await.unwrap();
        body(db, db.begin().await.unwrap(), db.begin().await.unwrap()).await
    })
}

/// Exactly one of the two commits, whether they do so in turn or at once. `states` has the result for each winner.
fn race(states: [&str; 2], body: impl AsyncFn(&Transaction, &Transaction)) {
    for is_at_once in [false, true] {
        anomaly(async |db, t1, t2| {
            body(&t1, &t2).await;
            let (first, second) = match is_at_once {
                true => join(t1.commit(), t2.commit()).await,
                false => (t1.commit().await, t2.commit().await),
            };
            assert_ne!(first.is_ok(), second.is_ok());
            assert_eq!(dump(db).await, states[usize::from(second.is_ok())]);
            assert_eq!(kind(first.and(second)), Conflict);
        })
    }
}

#[test]
fn g0_write_cycles() {
    race(["1=11 2=21", "1=12 2=22"], async |t1, t2| {
        for (tx, key, value) in [(t1, "1", "11"), (t2, "1", "12"), (t2, "2", "22"), (t1, "2", "21")] {
            tx.put(key, value).unwrap();
        }
    })
}

#[test]
fn g1a_aborted_reads() {
    anomaly(async |db, t1, t2| {
        t1.put("1", "101").unwrap();
        assert_eq!(kind(put(&dying_at(db, "decide"), &[("2", "201")]).await), Unknown);
        assert_eq!([all(&t2).await, dump(db).await], ["1=10 2=20"; 2]);
    })
}

#[test]
fn g1b_intermediate_reads() {
    anomaly(async |db, t1, t2| {
        t1.put("1", "101").unwrap();
        assert_eq!(get(&t2, "1").await, "10");
        t1.put("1", "11").unwrap();
        t1.commit().await.unwrap();
        assert_eq!([dump(db).await, all(&t2).await], ["1=11 2=20", "1=10 2=20"]);
    })
}

#[test]
fn g1c_circular_information_flow() {
    race(["1=11 2=20", "1=10 2=22"], async |t1, t2| {
        t1.put("1", "11").and(t2.put("2", "22")).unwrap();
        assert_eq!([get(t1, "2").await, get(t2, "1").await], ["20", "10"]);
    })
}

#[test]
fn otv_observed_transaction_vanishes() {
    anomaly(async |db, _, _| {
        assert_eq!(kind(put(&dying_at(db, "unlock"), &[("1", "11"), ("2", "19")]).await), Unknown);
        let reader = db.begin().await.unwrap();
        assert_eq!(get(&reader, "1").await, "11");
        put(db, &[("1", "12"), ("2", "18")]).await.unwrap();
        assert_eq!(all(&reader).await, "1=11 2=19");
    })
}

#[test]
fn pmp_predicate_many_preceders() {
    anomaly(async |db, t1, t2| {
        assert_eq!([all(&t1).await, all(&t2).await], ["1=10 2=20"; 2]);
        put(db, &[("3", "30")]).await.unwrap();
        assert_eq!(all(&t1).await, "1=10 2=20");
        t1.commit().await.unwrap();
        t2.delete("2").unwrap();
        assert_eq!(kind(t2.commit().await), Conflict);
    })
}

#[test]
fn p4_lost_update() {
    race(["1=11 2=20", "1=12 2=20"], async |t1, t2| {
        assert_eq!([get(t1, "1").await, get(t2, "1").await], ["10"; 2]);
        t1.put("1", "11").and(t2.put("1", "12")).unwrap();
    })
}

#[test]
fn g_single_read_skew() {
    anomaly(async |db, t1, _| {
        assert_eq!(get(&t1, "1").await, "10");
        put(db, &[("1", "12"), ("2", "18")]).await.unwrap();
        assert_eq!([dump(db).await, get(&t1, "2").await], ["1=12 2=18", "20"]);
        t1.put("sum", "30").unwrap();
        assert_eq!(kind(t1.commit().await), Conflict);
    })
}

#[test]
fn g2_item_write_skew() {
    race(["2=20", "1=10"], async |t1, t2| {
        assert_eq!(t1.get_many(["1", "2"]).await.unwrap(), t2.get_many(["1", "2"]).await.unwrap());
        t1.delete("1").and(t2.delete("2")).unwrap();
    })
}

#[test]
fn g2_anti_dependency_cycles() {
    race(["1=10 2=20 3=30", "1=10 2=20 4=42"], async |t1, t2| {
        assert_eq!(t1.scan("3", None, 1).await.unwrap(), []);
        assert_eq!(t2.scan_back("3", None, 1).await.unwrap(), []);
        t1.put("3", "30").and(t2.put("4", "42")).unwrap();
    })
}

#[test]
fn g2_cycle_through_read_only_transaction() {
    anomaly(async |db, t1, _| {
        assert_eq!(all(&t1).await, "1=10 2=20");
        put(db, &[("2", "25")]).await.unwrap();
        assert_eq!(dump(db).await, "1=10 2=25");
        t1.put("1", "0").unwrap();
        assert_eq!(kind(t1.commit().await), Conflict);
    })
}
