use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

type Model = Vec<(Vec<u8>, Vec<u8>)>;

fn check(pack: &Pack, model: &Model) {
    assert_eq!(pack.len(), model.len());
    let items = pack.iter().map(|item| (item.name.to_vec(), item.value.to_vec()));
    assert!(items.eq(model.iter().cloned()));
    assert_eq!(pack.pieces().map(<[u8]>::len).sum::<usize>(), pack.bytes());
    for part in pack.parts.iter() {
        assert!(part.count > 0 && (part.count == 1 || part.items.len() <= PART_BYTES_MAX));
    }
    for position in [0, model.len() / 3, model.len() * 2 / 3, model.len().saturating_sub(1), model.len()] {
        let item = pack.get(position).map(|item| (item.name, item.value));
        assert_eq!(item, model.get(position).map(|(name, value)| (&name[..], &value[..])));
        assert_eq!(pack.position(pack.place(position)), position);
    }
}

#[derive(Clone, Debug)]
enum PackAction {
    Insert(prop::sample::Index, Vec<u8>, usize),
    Replace(prop::sample::Index, usize),
    Remove(prop::sample::Index),
    RemoveRange(prop::sample::Index, usize),
    Copy,
}

fn step() -> impl Strategy<Value = PackAction> {
    let len = prop_oneof![8 => 0..40_usize, 2 => 100..900_usize, 1 => 3_000..9_000_usize];
    prop_oneof![
        12 => (any::<prop::sample::Index>(), vec(any::<u8>(), 0..12), len.clone()).prop_map(|(at, name, len)| PackAction::Insert(at, name, len)),
        2 => (any::<prop::sample::Index>(), len).prop_map(|(at, len)| PackAction::Replace(at, len)),
        4 => any::<prop::sample::Index>().prop_map(PackAction::Remove),
        1 => (any::<prop::sample::Index>(), 0..60_usize).prop_map(|(at, count)| PackAction::RemoveRange(at, count)),
        1 => Just(PackAction::Copy),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::sweep::sweep(256) as u32))]

    #[test]
    fn pack_matches_list_model_and_clones_are_independent(steps in vec(step(), 1..400)) {
        let (mut pack, mut model) = (Pack::default(), Model::new());
        let mut copy = (pack.clone(), model.clone());
        for step in steps {
            match step {
                PackAction::Insert(at, name, len) => {
                    let at = at.index(model.len() + 1);
                    let value = vec![at as u8; len];
                    let (head, tail) = name.split_at(name.len() / 2);
                    pack.insert(pack.place(at), [head, tail], &value);
                    model.insert(at, (name, value));
                }
                PackAction::Replace(at, len) if !model.is_empty() => {
                    let at = at.index(model.len());
                    pack.replace(pack.place(at), [b"new", b""], &vec![1; len]);
                    model[at] = (b"new".to_vec(), vec![1; len]);
                }
                PackAction::Remove(at) if !model.is_empty() => {
                    let at = at.index(model.len());
                    pack.remove(pack.place(at));
                    model.remove(at);
                }
                PackAction::RemoveRange(at, count) if !model.is_empty() => {
                    let at = at.index(model.len());
                    let end = (at + count).min(model.len());
                    pack.remove_range(at..at + count);
                    model.drain(at..end);
                }
                PackAction::Copy => copy = (pack.clone(), model.clone()),
                _ => {}
            }
            check(&pack, &model);
        }
        check(&copy.0, &copy.1);
    }

    #[test]
    fn pack_decode_never_panics(bytes in vec(any::<u8>(), 0..40)) {
        if let Unpacked::Item(item, len) = unpack(&bytes) {
            let mut pack = Pack::default();
            pack.push_back([item.name, &[]], item.value);
            prop_assert_eq!(pack.piece(0), Some(&bytes[..len]));
        }
    }
}

#[test]
fn sorted_items_are_found_regardless_of_insertion_order() {
    for step in [1_u32, 7, 9_999] {
        let mut pack = Pack::default();
        for n in (0..10_000_u32).map(|n| n * step % 10_000) {
            let name = n.to_be_bytes();
            let (place, is_there) = pack.search(|other| other.cmp(&name[..]));
            assert!(!is_there);
            pack.insert(place, [&name, &[]], b"v");
        }
        for n in (0..10_000_u32).step_by(97) {
            let (place, is_there) = pack.search(|other| other.cmp(&n.to_be_bytes()[..]));
            assert!(is_there);
            assert_eq!(pack.position(place), n as usize);
        }
        // Seven bytes each: parts are at least a third full.
        assert!(
            pack.parts.len() < 3 * 70_000 / PART_BYTES_MAX,
            "{} parts with step {step}",
            pack.parts.len()
        );
    }
}

#[test]
fn parts_of_a_large_pack_have_blocks_of_one_size() {
    let mut pack = Pack::default();
    for n in 0..5_000 {
        pack.insert(pack.place(2_654_435_761 % (n + 1)), [&[], &[]], &[0; 200]);
    }
    let _frozen = pack.clone();
    (0..500).for_each(|n| pack.remove(pack.place(n * 9)));
    let others = pack.parts.iter().filter(|part| part.items.capacity() != PART_BYTES_MAX).count();
    assert!(others * 10 < pack.piece_count(), "{others} of {}", pack.piece_count());
}

/// 5fc7dd0 removes parts one by one, and its searches depend on where their `VecDeque` wraps around afterwards.
#[test]
fn removing_a_run_of_parts_leaves_the_layout_of_single_removals() {
    for seed in 0..100 {
        let below = |salt: u64, bound: usize| crate::digest::mix(4 * seed + salt) as usize % bound;
        let run = counted::BLOCK_PARTS + below(1, 200);
        let (index, len) = (below(2, 200), run + 200 + below(3, 200));
        let parts = || {
            let mut parts = std::collections::VecDeque::from(vec![Part { count: 1, ..Part::default() }; len]);
            parts.reserve_exact(1);
            parts.rotate_left(below(4, len));
            parts
        };
        let (mut at_once, mut singly) = (counted::Counted::new(parts()), parts());
        assert_eq!(at_once.remove_run(index, run), Some((run, 0)));
        (0..run).for_each(|_| drop(singly.remove(index)));
        assert_eq!(at_once.parts().as_slices().0.len(), singly.as_slices().0.len(), "seed {seed}");
    }
}
