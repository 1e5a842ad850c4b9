//! `xtask api` on made-up workspaces.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::OnceLock;

use tempfile::TempDir;

use crate::common::workspace;

const RELEASE: &str = "
    pub mod m {
        #[derive(Clone)] pub struct Point { pub x: u8 }
        impl Point { pub fn new(x: u8) -> Point { Point { x } } }
        pub struct Handle(u8);
        pub enum Color { Red, Green }
        #[non_exhaustive] pub enum Busy { Full = 3, Slow }
        pub trait Machine { fn apply(&self, point: Point); fn tick(&self) {} }
        pub const NAMES: [u8; 1] = [0];
        pub const LIMIT: usize = 1 + 1;
        pub fn open() {}
    }
    pub use m::Point;";

fn xtask(folder: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_xtask"));
    // A shared target folder would mix these crates up.
    command
        .env("CARGO_TARGET_DIR", folder.join("target"))
        .env("CARGO_BUILD_BUILD_DIR", folder.join("target"));
    command.current_dir(folder).args(arguments).output().expect("xtask starts")
}

fn checkout(files: &[(&str, &str)]) -> TempDir {
    let (folder, _) = workspace(files);
    let mut lock = Command::new(env!("CARGO"));
    lock.current_dir(&folder).args(["generate-lockfile", "--offline", "--quiet"]);
    assert!(lock.status().expect("cargo starts").success());
    folder
}

/// A workspace with the listing of [`RELEASE`] as release `one`.
fn successor(files: &[(&str, &str)]) -> TempDir {
    static LISTING: OnceLock<Output> = OnceLock::new();
    let listing = LISTING.get_or_init(|| xtask(checkout(&[("a/src/lib.rs", RELEASE)]).path(), &["api", "."]));
    assert!(listing.status.success(), "{listing:?}");
    let folder = checkout(files);
    fs::create_dir_all(folder.path().join("tools/rigs/xtask/api")).expect("a folder");
    fs::write(folder.path().join("tools/rigs/xtask/api/one.api"), &listing.stdout).expect("a file");
    folder
}

/// What the check prints if it fails.
fn complaints(folder: &TempDir, exceptions: &str) -> Option<String> {
    fs::write(folder.path().join("tools/rigs/xtask/api/exceptions.txt"), exceptions).expect("a file");
    let output = xtask(folder.path(), &["api"]);
    (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
#[ignore = "long"]
fn moved_renamed_and_hidden_items_are_present() {
    let moved = RELEASE
        .replace("Point", "Spot")
        .replace("pub mod m", "mod private")
        .replace("pub use m::Spot", "pub use private::*")
        .replace("pub fn new(x: u8) -> Spot", "#[doc(hidden)] pub const fn new(x: u8) -> Self")
        .replace("Slow", "Slow, Late")
        .replace("fn tick(&self) {}", "fn tick(&self) {} fn added(&self) {}");
    let facade =
        "#[doc(hidden)] pub mod m { pub use b::*; pub type Point = Spot; } pub use b::Spot as Point;";
    let manifest = "[dependencies]\nb.path = '../b'";
    let folder = successor(&[("a/src/lib.rs", facade), ("a/Cargo.toml", manifest), ("b/src/lib.rs", &moved)]);
    assert_eq!(complaints(&folder, ""), None);
}

#[test]
fn summary_counts_documented_items_and_the_front_page() {
    let source = "pub mod m { pub struct A; impl A { pub fn f() {} #[doc(hidden)] pub fn g() {} } }
        pub use m::A; mod private { pub struct B; } #[doc(hidden)] pub use private::B;";
    let output = xtask(checkout(&[("a/src/lib.rs", source)]).path(), &["api", "."]);
    let summary =
        "a: 4 documented items, 2 hidden, 2 on its front page\nin all: 4 documented items, 2 hidden\n";
    assert!(String::from_utf8_lossy(&output.stderr).ends_with(summary), "{output:?}");
}

#[test]
fn listing_has_only_the_hidden_items_that_are_named() {
    let source = "pub struct A; impl A { pub fn open() {} #[doc(hidden)] pub fn told() {} #[doc(hidden)] pub fn ours() {} }
        #[doc(hidden)] pub mod m { pub fn advised() {} pub fn shared() {} }";
    let output =
        xtask(checkout(&[("a/src/lib.rs", source)]).path(), &["api", ".", "a::A::told", "a::m::advised"]);
    let listing = String::from_utf8_lossy(&output.stdout);
    let found = ["open", "told", "advised", "ours", "shared"].map(|name| listing.contains(name));
    assert_eq!(found, [true, true, true, false, false], "{output:?}");
}

#[test]
#[ignore = "long"]
fn each_kind_of_break_is_reported() {
    let breaks = [
        ("#[derive(Clone)]", "", "a::Point impl Clone"),
        ("pub x: u8 }", "pub x: u8, y: () }", "a::Point fields {x}"),
        ("new(x: u8)", "new(x: u16)", "a::Point::new fn(u8) -> Self"),
        ("Handle(u8)", "Handle(std::cell::Cell<u8>)", "a::m::Handle impl Sync"),
        ("Green", "Green, Blue", "a::m::Color variants {Green, Red}"),
        ("Slow", "Late, Slow", "a::m::Busy::Slow discriminant 4"),
        ("tick(&self) {}", "tick(&self);", "a::m::Machine requires {apply}"),
        ("[u8; 1] = [0]", "[u8; 2] = [0; 2]", "a::m::NAMES const: [u8; 1]"),
        ("1 + 1", "3", "a::m::LIMIT value 2usize"),
        ("pub fn open", "fn open", "a::m::open"),
    ];
    let broken = breaks.iter().fold(RELEASE.to_owned(), |source, (old, new, _)| source.replace(old, new));
    let report = complaints(&successor(&[("a/src/lib.rs", &broken)]), "").unwrap();
    let mut missing: Vec<&str> = report.lines().filter_map(|line| line.strip_prefix("  - ")).collect();
    let mut expected = breaks.map(|(_, _, line)| line);
    missing.sort_unstable();
    expected.sort_unstable();
    assert_eq!(missing, expected, "{report}");
}

#[test]
#[ignore = "long"]
fn exception_needs_reason_and_break() {
    let folder = successor(&[("a/src/lib.rs", &RELEASE.replace("pub fn open", "fn open"))]);
    assert_eq!(complaints(&folder, "# Nobody could call it.\none a::m::open"), None);
    assert!(complaints(&folder, "one a::m::open").unwrap().contains("gives the reason"));
    let report = complaints(&folder, "# Half a name.\none a::m::op").unwrap();
    assert!(report.contains("- a::m::open") && report.contains("`one a::m::op` excuses nothing"), "{report}");
}
