//! Every relative link and source path in the repository's Markdown files exists, and the README's program compiles.

use std::fs;
use std::path::{Path, PathBuf};

const SOURCE_DIRECTORIES: [&str; 7] = [".ci/", "bench/", "docs/", "engine/", "shard/", "tools/", "wal/"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn find_pages(directory: &Path, pages: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".md") {
            pages.push(entry.path());
        } else if entry.path().is_dir() && !name.starts_with('.') && name != "target" {
            find_pages(&entry.path(), pages);
        }
    }
}

/// The text outside fenced code blocks.
fn prose(text: &str) -> String {
    text.split("```").step_by(2).collect()
}

fn has_heading(page: &Path, anchor: &str) -> bool {
    let text = prose(&fs::read_to_string(page).unwrap());
    text.lines().filter(|line| line.starts_with('#')).any(|line| {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|&c| c.is_alphanumeric() || "-_".contains(c)).eq(anchor.chars())
    })
}

fn link_resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.parent().unwrap().join(file) };
    target.exists() && (anchor.is_empty() || has_heading(&target, anchor))
}

/// Whether a word names a file of the repository, rather than a pattern, build output or data file.
fn is_source_path(word: &str) -> bool {
    let is_literal = word.chars().all(|c| c.is_alphanumeric() || "._-/".contains(c));
    let is_source = SOURCE_DIRECTORIES.iter().any(|directory| word.starts_with(directory))
        || [".rs", ".md", ".sh"].iter().any(|extension| word.ends_with(extension));
    is_literal && is_source && !word.contains("target/")
}

/// The links and paths in `text` that lead nowhere. A path may be relative to any directory above the page.
fn dangling(page: &Path, text: &str) -> Vec<String> {
    let text = prose(text);
    let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let links = links.filter(|link| !link.contains("://") && !link_resolves(page, link));
    let bases: Vec<_> = page.ancestors().skip(1).filter(|base| base.starts_with(root())).collect();
    let words = text.split('`').skip(1).step_by(2).flat_map(str::split_whitespace);
    let paths =
        words.filter(|word| is_source_path(word) && !bases.iter().any(|base| base.join(word).exists()));
    links.chain(paths).map(str::to_owned).collect()
}

#[test]
fn links_and_source_paths_in_markdown_files_exist() {
    let top = ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"];
    let mut pages = Vec::from(top.map(|page| root().join(page)));
    // `.ci` has no pages of its own, but may hold installed packages.
    for directory in SOURCE_DIRECTORIES.iter().filter(|directory| **directory != ".ci/") {
        find_pages(&root().join(directory), &mut pages);
    }
    assert!(pages.contains(&root().join("tools/sim/README.md")));
    let mut missing = Vec::new();
    for page in pages {
        let targets = dangling(&page, &fs::read_to_string(&page).unwrap());
        missing.extend(targets.iter().map(|target| format!("{}: {target}", page.display())));
    }
    assert!(missing.is_empty(), "not found:\n{}", missing.join("\n"));
}

#[test]
fn program_in_the_readme_is_a_doc_test() {
    let [readme, front_page] =
        ["README.md", "tools/db/src/lib.rs"].map(|file| fs::read_to_string(root().join(file)).unwrap());
    let program = readme.split("```").find_map(|block| block.strip_prefix("rust\n")).unwrap();
    let front_page = front_page.replace("//! ", "").replace("//!", "");
    assert!(
        front_page.contains(&format!("```no_run\n{program}```")),
        "README.md differs from the front page of logdrive-db"
    );
}

#[test]
fn missing_files_and_headings_are_detected() {
    let text =
        "[a](LICENSE) [b](gone.md) [c](#settings) [d](#gone) `wal/src/` `wal/gone/` `gone.rs` `node.toml`";
    assert_eq!(dangling(&root().join("README.md"), text), ["gone.md", "#gone", "wal/gone/", "gone.rs"]);
}
