//! Frozen views and their cursors, against a map.

use super::*;

const KEYS: u64 = 1500;

fn check(tree: &Tree, model: &Rows, random: &mut Random) {
    let view = tree.freeze(&span(1, 0, u64::MAX), Vec::new());
    let short = (0..150).map(|_| random.next_u64() % KEYS).map(|from| span(1, from, from + from % 23));
    for keys in short.chain([span(1, 0, u64::MAX), span(1, KEYS, u64::MAX)]) {
        let expected = || model.range(keys.clone()).map(|(key, value)| (key.clone(), value.clone()));
        assert!(view.cursor(keys.clone(), false).map(Result::unwrap).eq(expected()), "{keys:?}");
        assert!(view.cursor(keys.clone(), true).map(Result::unwrap).eq(expected().rev()), "{keys:?}");
        assert_eq!(view.get(&keys.start).unwrap().as_ref(), model.get(&keys.start));
    }
    assert_eq!(
        [false, true].map(|is_descending| view.cursor(span(1, 900, 9), is_descending).count()),
        [0; 2]
    );
}

/// Rows with one in `stride` of the keys.
fn change(model: &mut Rows, random: &mut Random, count: u64, stride: u64) -> Vec<RecordWrite> {
    Vec::from_iter((0..count).map(|_| {
        let (key, seed) = (key(1, random.next_u64() % KEYS / stride * stride), random.next_u64());
        let value = (seed % 5 > 0).then(|| noise(seed, 8).repeat([0, 1, 9, 500][seed as usize % 4]));
        match &value {
            Some(value) => model.insert(key.clone(), value.clone()),
            None => model.remove(&key),
        };
        (key, value)
    }))
}

#[test]
fn cursors_read_layers_and_memory_in_both_orders() {
    let (dir, mut random, mut model) = (scratch(), Random::new(1), Rows::new());
    let tree = open(&dir);
    for (round, count) in [2000].into_iter().chain([150; 14]).enumerate() {
        tree.empty_journals().unwrap();
        settle(&tree);
        write(&tree, &change(&mut model, &mut random, count, 1), false);
        write(&tree, &change(&mut model, &mut random, 20, 1), false);
        if round % 6 == 2 {
            check(&tree, &model, &mut random);
        }
    }
}

#[test]
fn newest_of_several_versions_in_a_released_table_counts_in_both_orders() {
    use fjall::AbstractTree;
    for compacts in [false, true] {
        let (dir, mut random, mut model) = (scratch(), Random::new(2), Rows::new());
        drop(open(&dir));
        let database =
            fjall::Database::builder(dir.path().join("tree")).worker_threads_unchecked(0).open().unwrap();
        let rows = database.keyspace("rows", Default::default).unwrap();
        for (key, value) in change(&mut model, &mut random, 1200, 70) {
            value.map_or_else(|| rows.remove(&key), |value| rows.insert(&key, value)).unwrap();
        }
        rows.tree.rotate_memtable();
        rows.tree.flush(&rows.tree.get_flush_lock(), 0).unwrap();
        if compacts {
            rows.tree.major_compact(u64::MAX, 0).unwrap();
        }
        drop((rows, database));
        let tree = open(&dir);
        assert!(
            tree.shared
                .tables()
                .iter()
                .any(|it| it.entry_count() > 100 && it.has_divided_index() == compacts)
        );
        assert!(tree.shared.is_only_in_tables(&key(1, 0)));
        check(&tree, &model, &mut random);
    }
}
