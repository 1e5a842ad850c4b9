//! `ARCHITECTURE.md` agrees with the rules.

use std::collections::BTreeSet;

use logdrive_xtask::rules::RULES;

const PAGE: &str = include_str!("../../../../ARCHITECTURE.md");

#[test]
fn published_crates_are_listed_by_layer() {
    let house = PAGE.split_once("## The house").unwrap().1.split("```").nth(1).unwrap();
    let rows = house.lines().filter(|line| !line.starts_with(' '));
    let names = rows.filter_map(|line| line.split_whitespace().nth(1));
    let mut listed = names.filter(|name| name.starts_with("logdrive"));
    let is_rig = |name: &str| ["chaos", "testkit", "xtask"].iter().any(|rig| name.contains(rig));
    for layer in RULES.crates.split('<') {
        let expected = BTreeSet::from_iter(layer.split_whitespace().filter(|name| !is_rig(name)));
        assert_eq!(BTreeSet::from_iter(listed.by_ref().take(expected.len())), expected);
    }
    assert_eq!(listed.next(), None);
}

#[test]
fn activities_are_listed_from_the_top() {
    let row = PAGE.lines().find(|line| line.starts_with("| activities |")).unwrap();
    let listed = row.split_once("from the top:").unwrap().1.split('`').skip(1).step_by(2);
    let (_, layers) = RULES.layers.iter().find(|(folder, _)| folder.ends_with("/activities")).unwrap();
    let expected = layers.split_whitespace().rev().filter(|name| !["<", "lend", "mod"].contains(name));
    assert_eq!(Vec::from_iter(listed), Vec::from_iter(expected));
}

#[test]
fn client_compiles_nothing_that_only_a_node_needs() {
    let tree = "tree --offline -p logdrive-client --edges normal --prefix none".split(' ');
    let mut cargo = std::process::Command::new(env!("CARGO"));
    let output = cargo.args(tree).env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION").output().unwrap();
    let listed = String::from_utf8_lossy(&output.stdout);
    let crates = Vec::from_iter(listed.lines().filter_map(|line| line.split(' ').next()));
    assert!(crates.contains(&"logdrive-net"), "{output:?}");
    for name in ["logdrive", "logdrive-core", "logdrive-wal", "logdrive-store", "io-uring", "glommio"] {
        assert!(
            !crates.contains(&name),
            "see `cargo tree -p logdrive-client --edges normal --invert {name}`"
        );
    }
}

/// A program with `default-features = false` would lose what a new default feature holds, and `xtask api` would not notice.
#[test]
fn released_crates_gain_no_default_feature() {
    let listings = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/api")).unwrap();
    let listings =
        String::from_iter(listings.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()));
    let modules = BTreeSet::from_iter(listings.lines().filter_map(|line| line.strip_suffix(" mod")));
    assert!(modules.contains("logdrive_catalog") && modules.contains("logdrive_formats"));
    let arguments = "metadata --format-version=1 --no-deps --offline".split(' ');
    let output = std::process::Command::new(env!("CARGO")).args(arguments).output().unwrap();
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    for package in metadata["packages"].as_array().unwrap() {
        let name = package["name"].as_str().unwrap().replace('-', "_");
        let released = match name.as_str() {
            "logdrive" => r#"["kv"]"#,
            "logdrive_support" => r#"["allocator"]"#,
            "logdrive_tools" => r#"["import","sim"]"#,
            name if modules.contains(name) => "null",
            _ => continue,
        };
        assert_eq!(package["features"]["default"].to_string(), released, "the default features of {name}");
    }
}
