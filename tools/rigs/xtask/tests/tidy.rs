//! The tidy checks on made-up workspaces.

use logdrive_xtask::rules::Rules;
use logdrive_xtask::tidy;

use crate::common::{assert_problems, workspace};

const NO_RULES: Rules<'static> =
    Rules { crates: "*", layers: &[], cycles: &[], test_features: &[], links: &[] };

fn check(files: &[(&str, &str)], rules: &Rules<'_>) -> Vec<String> {
    let (_folder, workspace) = workspace(files);
    tidy::check(&workspace, rules).expect("readable sources")
}

/// Checks a crate in which `low.rs` has `source` and must not import from `high/`.
fn check_low(source: &str) -> Vec<String> {
    let files = [
        ("a/src/lib.rs", "mod high; mod low; pub use high::Thing as Renamed; pub use high::*;"),
        ("a/src/high/mod.rs", "pub mod inner; pub use self::inner::*; pub use inner::{run, run as go};"),
        ("a/src/high/inner.rs", "pub struct Thing; pub const fn run() {} pub trait Extra {} struct Private;"),
        ("a/src/low.rs", source),
    ];
    check(&files, &Rules { layers: &[("a/src", "low < high < lib")], ..NO_RULES })
}

#[test]
fn import_leads_to_defining_file() {
    for (source, items) in [
        ("use crate::high::inner::Thing;", "Thing"),
        ("use super::{high::{self, inner::{Extra as _, Thing}}};", "Extra, Thing"),
        ("use crate::Renamed;", "Thing"),
        ("use crate::*; fn f(_: &mut Thing) {}", "Thing"),
        ("use crate::high; fn f() { high::go() }", "run"),
        ("fn f() { assert!(matches!(1, ..crate::Thing::MAX)) }", "Thing"),
        ("fn f(_: *const Thing) {} pub use crate::Thing;", "Thing"),
        ("mod nested { type T = super::super::high::Thing; }", "Thing"),
        ("pub use crate::high as h; enum E { A(self::h::Thing) }", "Thing"),
        ("#[arg(default = crate::run())] struct S;", "run"),
        ("macro_rules! m { () => { $crate::run() } }", "run"),
        ("#[cfg(not(test))] use crate::Thing;", "Thing"),
        ("#[cfg(test)] use a::{b, c}; use crate::Thing;", "Thing"),
        ("struct S<'a> { #[cfg(test)] a: &'a u8, b: crate::Thing }", "Thing"),
        (r##"const S: (char, char, &str) = ('"', '\'', r#"\"#); use crate::Thing;"##, "Thing"),
    ] {
        let expected = format!("a/src/low.rs:1 imports {items} from a/src/high/inner.rs");
        let problems = check_low(source);
        assert!(problems.len() == 1 && problems[0].contains(&expected), "{source}: {problems:#?}");
    }
}

#[test]
fn comments_tests_and_reexports_import_nothing() {
    for source in [
        "// crate::Thing\n/* /* */ crate::Thing */ /// [`crate::Thing`]\nconst S: &str = \"\\\" crate::Thing\";",
        "#[cfg(test)] mod tests { use crate::Thing; } #[cfg(test)] #[path = \"none.rs\"] mod absent;",
        "#[cfg(all(unix, test))] impl<A, B> T for S<A, B> { fn f(_: crate::Thing) {} }",
        "#![cfg(test)]\nuse crate::Thing;",
        "#[cfg(doc)] use crate::Thing;",
        "pub use crate::Thing; pub(crate) use crate::high::*; enum E { Thing, Extra(u8) }",
        "use crate::*; struct Thing; fn f(_: Thing, run: u8) { run.run() }",
        "use crate::*; use std::fmt::Extra; fn f(_: Private, _: &dyn Extra) {}",
        "pub(in crate::high) fn f() {}",
    ] {
        assert_eq!(check_low(source), [""; 0], "{source}");
    }
}

#[test]
fn layer_table_must_match_folder() {
    let files = [("a/src/lib.rs", "mod new; mod old;"), ("a/src/new.rs", ""), ("a/src/old.rs", "")];
    let problems = check(&files, &Rules { layers: &[("a/src", "gone old < lib")], ..NO_RULES });
    assert_problems(&problems, &["`new` has no layer", "`gone` does not exist"]);
    assert_problems(&check(&files, &Rules { layers: &[("a/src", "old < *")], ..NO_RULES }), &[]);
}

/// `x`, `y` and `z` form a cycle, and so do `x` and `y` alone.
const CYCLE: [(&str, &str); 5] = [
    ("a/src/lib.rs", "mod w; mod x; mod y; #[path = \"z.rs\"] mod last; use {w::*, x::*, y::*, last::*};"),
    ("a/src/w.rs", "pub struct W(crate::X);"),
    ("a/src/x.rs", "use super::*;\npub struct X(Y);"),
    ("a/src/y.rs", "pub struct Y(crate::X, crate::Z);"),
    ("a/src/z.rs", "pub struct Z(crate::X);"),
];

#[test]
fn new_cycle_reports_shortest_loop() {
    let expected = "New import cycle: (\"a/src\", \"x y z\")
    a/src/x.rs:2 imports Y from a/src/y.rs
    a/src/y.rs:1 imports X from a/src/x.rs
Move";
    assert_problems(&check(&CYCLE, &NO_RULES), &[expected]);
}

#[test]
fn known_cycles_only_shrink() {
    let with = |cycles| check(&CYCLE, &Rules { cycles, ..NO_RULES });
    assert_problems(&with(&[("a/src", "x y z")]), &[]);
    assert_problems(&with(&[("a/src", "x y")]), &["a/src/y.rs:1 imports Z from a/src/z.rs"]);
    assert_problems(&with(&[("a/src", "w x y z")]), &["what is left:\n    (\"a/src\", \"x y z\"),"]);
    assert_problems(
        &with(&[("a/src", "x y z"), ("a/src", "lib w")]),
        &["(\"a/src\", \"lib w\"). Remove it."],
    );
}

#[test]
fn description_suggests_layers() {
    let (folder, workspace) = workspace(&CYCLE);
    let description = tidy::describe(&workspace, &folder.path().join("a/src")).unwrap();
    assert!(description.starts_with("Import cycles: 1\n"), "{description}");
    assert!(description.ends_with("(\"a/src\", \"lib x y z < w\"),\n"), "{description}");
    assert!(tidy::describe(&workspace, &folder.path().join("a/src/x.rs")).is_err());
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let files = [
        ("a/src/lib.rs", ""),
        ("a/Cargo.toml", "[dependencies]\nb.path = '../b'"),
        ("b/src/lib.rs", ""),
        ("b/Cargo.toml", "[dev-dependencies]\na.path = '../a'"),
    ];
    let with = |crates| check(&files, &Rules { crates, ..NO_RULES });
    assert_problems(&with("b < a"), &[]);
    assert_problems(&with("a b"), &["a/Cargo.toml depends on b"]);
    assert_problems(&with("a"), &["`b` has no layer"]);
}

#[test]
fn only_tests_and_listed_crates_enable_test_features() {
    let with = |manifest, allowed| {
        let base = ("b/Cargo.toml", "[features]\nbugs = []");
        let files = [("a/src/lib.rs", ""), ("a/Cargo.toml", manifest), ("b/src/lib.rs", ""), base];
        check(&files, &Rules { crates: "b < a", test_features: &[("bugs", allowed)], ..NO_RULES })
    };
    let enabling = "[dependencies]\nb = { path = '../b', features = ['bugs'] }";
    assert_problems(&with(enabling, &[]), &["a/Cargo.toml: the dependency on b enables `bugs`"]);
    assert_problems(&with(enabling, &["a"]), &[]);
    assert_problems(&with("[dev-dependencies]\nb = { path = '../b', features = ['bugs'] }", &[]), &[]);
    let forwarding = "[dependencies]\nb.path = '../b'\n[features]\nbugs = ['b/bugs']\ndefault = ['bugs']";
    assert_problems(&with(forwarding, &[]), &["the feature `default` enables `bugs`"]);
}

#[test]
fn symbolic_link_is_reported() {
    let (folder, workspace) = workspace(&[("a/src/lib.rs", "")]);
    std::os::unix::fs::symlink("src/lib.rs", folder.path().join("a/link.rs")).unwrap();
    let with = |links| tidy::check(&workspace, &Rules { links, ..NO_RULES }).unwrap();
    assert_problems(&with(&[]), &["a/link.rs is a symbolic link"]);
    assert_problems(&with(&["a/link.rs", "a/gone.rs"]), &["a/gone.rs is not a symbolic link"]);
}

#[test]
fn forgotten_test_file_is_reported() {
    let files = [
        ("a/Cargo.toml", "autotests = false\n[[test]]\nname = 'tests'\npath = 'tests/main.rs'"),
        ("a/src/lib.rs", ""),
        ("a/tests/main.rs", "#[cfg(test)] mod named;\n// mod forgotten;"),
        ("a/tests/named.rs", "mod deep;"),
        ("a/tests/named/deep.rs", ""),
        ("a/tests/named/lost.rs", ""),
        ("a/tests/forgotten.rs", ""),
    ];
    assert_problems(
        &check(&files, &NO_RULES),
        &["a/tests/forgotten.rs is not part", "a/tests/named/lost.rs"],
    );
}
