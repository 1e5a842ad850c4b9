use super::*;

fn named(name: &str, former_name: &str) -> Build {
    Build {
        kind: Kind::Rows,
        name: Name::declared(name),
        former_name: Name::declared(former_name),
        version: 0,
    }
}

fn unnamed(type_name: &str) -> Build {
    Build { name: Name::guessed(type_name), ..named("", "") }
}

fn of_version(version: u32) -> Build {
    Build { version, ..named("shop", "") }
}

fn founded(build: &Build) -> Agreement {
    Agreement::settle(None, build, &[build], 1).unwrap()
}

/// The agreement of three nodes, of which these are connected.
fn settled(before: &Agreement, builds: &[&Build]) -> Agreement {
    Agreement::settle(Some(before), builds[0], &builds[1..], 3 - builds.len()).unwrap()
}

fn meet(agreement: Option<&Agreement>, a: &Build, b: &Build) -> bool {
    a.judge(agreement, NodeId(2), b).and(b.judge(agreement, NodeId(1), a)).is_ok()
}

#[test]
fn kinds_and_declared_names_refuse_each_other() {
    let [embedded, redis, lower, rows] = Kind::ALL.map(|kind| Build { kind, ..Build::default() });
    let (shop, bank) = (named("shop", ""), named("bank", ""));
    for (a, b) in [(&redis, &rows), (&redis, &lower), (&lower, &rows), (&embedded, &rows), (&shop, &bank)] {
        assert!(
            !meet(None, a, b) && founded(a).check(b).is_err() && founded(b).check(a).is_err(),
            "{a}, {b}"
        );
    }
    assert!(!meet(Some(&founded(&shop)), &shop, &unnamed("a::Bank")));
    assert!(meet(Some(&founded(&redis)), &redis, &embedded) && founded(&embedded).check(&lower).is_ok());
    assert_eq!(settled(&founded(&redis), &[&embedded; 3]).kind, Kind::Redis);
}

#[test]
fn guessed_name_only_warns() {
    let (old, renamed) = (unnamed("w::Wrapper<a::Shop<1>>"), unnamed("b::Store"));
    let agreement = founded(&old);
    assert!(meet(Some(&agreement), &old, &renamed) && agreement.check(&renamed).is_ok());
    assert!(renamed.is_in_doubt(&agreement.name) && !unnamed("a::Shop<2>").is_in_doubt(&agreement.name));
    assert_eq!(Name::guessed(&("é".repeat(40) + "::A")).text.len(), NAME_BYTES_MAX - 1);
}

#[test]
fn name_changes_with_the_last_node_and_can_go_back() {
    for (old, new) in [(unnamed("a::Shop"), named("shop", "")), (named("shop", ""), named("mall", "shop"))] {
        let before = founded(&old);
        assert_eq!(Agreement::settle(None, &new, &[], 2), None);
        assert!(!Agreement::settle(None, &new, &[&old], 1).unwrap().name.is_declared);
        assert_eq!(settled(&before, &[&new, &new, &old]), before);
        assert_eq!(settled(&before, &[&new, &new]), before);
        let after = settled(&before, &[&new; 3]);
        assert_eq!(after.name, new.name);
        for agreement in [&before, &after] {
            assert!(
                meet(Some(agreement), &old, &new) && agreement.check(&old).and(agreement.check(&new)).is_ok()
            );
        }
        assert!(after.check(&unnamed("a::Bank")).is_err());
        assert_eq!(settled(&after, &[&old; 3]).name, old.name);
    }
}

#[test]
fn version_rises_with_all_nodes_and_falls_until_it_is_used() {
    let (one, two) = (of_version(1), of_version(2));
    let first = founded(&one);
    assert_eq!(
        [&[&two, &two, &one][..], &[&two, &two]].map(|builds| settled(&first, builds).usable()),
        [1, 1]
    );
    assert_eq!(settled(&Agreement { holds: 1, ..first.clone() }, &[&two; 3]).usable(), 1);
    let raised = settled(&first, &[&two; 3]);
    assert_eq!([&[&two][..], &[&two, &one]].map(|builds| settled(&raised, builds).usable()), [2, 1]);
    let used = Agreement { used: 2, ..raised };
    assert_eq!(settled(&used, &[&two, &one]).usable(), 2);
    assert_eq!(used.check(&one), Err(Mismatch::Version { used: 2, found: 1 }));
    assert!(!meet(Some(&used), &two, &one) && meet(Some(&used), &one, &one));
}

#[test]
fn merge_loses_no_hold_and_no_use() {
    let held = Agreement { holds: 1, used: 1, ..founded(&of_version(1)) };
    let concurrent = founded(&of_version(2));
    for (other, version) in [(settled(&concurrent, &[&of_version(3); 3]), 3), (concurrent, 1)] {
        let (mut a, mut b) = (held.clone(), other.clone());
        a.merge(&other);
        b.merge(&held);
        assert_eq!((&a, a.is_held(), a.used, a.version), (&b, true, 1, version));
        let bytes = a.encode();
        assert_eq!(Agreement::decode(&mut Reader::new(&bytes)), Some(a));
        assert!((0..bytes.len()).all(|len| Agreement::decode(&mut Reader::new(&bytes[..len])).is_none()));
    }
}
