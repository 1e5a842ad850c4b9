//! Checks docs/reference/configuration.md and the README's settings against the code.

use std::collections::BTreeSet;
use std::path::Path;

use super::file::File;
use super::{Machine, Program};

const REFERENCE: &str = include_str!("../../../../docs/reference/configuration.md");
const README: &str = include_str!("../../../../README.md");
const MINIMAL: &str = r#"
cluster = 1
node = 1
directory = "data"
nodes = [{ id = 1, peers = "127.0.0.1:17001", clients = "127.0.0.1:7001" }]
"#;

/// The key and the default in each row of a section's table.
fn rows(section: &str) -> impl Iterator<Item = (&str, &str)> {
    let rows = section.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    rows.map(|(key, rest)| (key, rest.split(" |").next().unwrap()))
}

/// Every dotted key of the reference, its default, and whether it is listed as internal.
fn documented() -> Vec<(String, &'static str, bool)> {
    let mut all = Vec::new();
    for section in REFERENCE.split("\n## ").skip(1) {
        let heading = section.lines().next().unwrap();
        let table = if heading.starts_with('`') {
            format!("{}.", heading.trim_matches(['`', '[', ']']))
        } else {
            String::new()
        };
        all.extend(
            rows(section)
                .map(|(key, default)| (format!("{table}{key}"), default, heading.starts_with("Internal"))),
        );
    }
    all
}

/// The keys that the parser offers in place of an unknown one under this header.
fn accepted(header: &str) -> Vec<String> {
    let error = toml::from_str::<File>(&format!("{header}\nunknown = 1")).unwrap_err();
    let offered = error.message().strip_prefix("unknown field `unknown`").unwrap_or_default();
    offered.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// The settings that a minimal file with this line gives, and its warnings.
fn load(line: &str) -> Result<(String, String), String> {
    let (config, warnings) = super::parse(
        &Program::redis(""),
        "node.toml",
        format!("{line}{MINIMAL}"),
        Path::new(""),
        Machine::Any,
    )
    .map_err(|invalid| invalid.problems[0].to_string())?;
    let mut security = config.security;
    // A missing key means "off".
    security.tls.get_or_insert_default();
    Ok((
        format!(
            "{:?} {:?} {:?} {:?} {} {} {:?} {security:?} {:?} {} {}",
            config.engine,
            config.frontend,
            config.resources,
            config.store,
            config.lease_reads,
            config.large_write_percent,
            (config.compare_interval, config.stage_sampling),
            config.logging,
            config.disk_backend,
            config.executor
        ),
        warnings.iter().map(ToString::to_string).collect(),
    ))
}

#[test]
fn the_reference_lists_exactly_the_keys_that_are_accepted() {
    let mut keys = BTreeSet::new();
    for name in accepted("") {
        let inner = accepted(&if name == "nodes" { "[[nodes]]".to_owned() } else { format!("[{name}]") });
        keys.extend(inner.iter().map(|key| format!("{name}.{key}")));
        keys.extend(inner.is_empty().then_some(name));
    }
    let documented: BTreeSet<String> = documented().into_iter().map(|(key, ..)| key).collect();
    let different: Vec<_> = keys.symmetric_difference(&documented).collect();
    assert!(
        different.is_empty(),
        "only in the code or only in docs/reference/configuration.md: {different:?}"
    );
}

#[test]
fn documented_defaults_change_nothing_and_internal_keys_get_a_note() {
    let (defaults, mut checked) = (load("").unwrap().0, 0);
    for (key, default, is_internal) in documented() {
        let is_literal =
            default.starts_with(|c: char| c == '`' || c.is_ascii_digit()) && default.split(' ').count() <= 2;
        if is_literal && !key.starts_with("nodes.") {
            let value = default.replace(['`', ','], "");
            let (settings, warnings) =
                load(&format!("{key} = {value}")).or_else(|_| load(&format!("{key} = {value:?}"))).unwrap();
            assert_eq!(settings, defaults, "{key}");
            assert_eq!(warnings.contains("internal constant"), is_internal, "{key}");
            checked += 1;
        }
    }
    assert!(checked > 45, "only {checked} defaults were understood");
    assert_ne!(load("snapshots.loads_at_once = 9").unwrap().0, defaults, "an internal key still applies");
}

#[test]
fn the_readme_has_ten_settings_of_the_reference() {
    let section = README.split("\n## ").find(|section| section.starts_with("Settings")).unwrap();
    assert_eq!(rows(section).count(), 10);
    for (key, default) in rows(section) {
        let key = key.replace('[', "").replace("] ", ".");
        assert!(documented().iter().any(|row| row.0 == key && row.1.starts_with(default)), "{key}");
    }
}

#[test]
fn documented_policy_is_the_default_and_is_off_without_its_switch() {
    let policy = |line: &str| {
        super::parse(
            &Program::redis(""),
            "node.toml",
            format!("{line}{MINIMAL}"),
            Path::new(""),
            Machine::Any,
        )
        .unwrap()
        .0
        .policy
    };
    let is_switch = |key: &str| ["ranges.automatic", "ranges.even_cores"].contains(&key);
    let keys = documented().into_iter().filter(|(key, ..)| key.starts_with("ranges.") && !is_switch(key));
    let lines: String =
        keys.map(|(key, default, _)| format!("{key} = {:?}\n", default.replace(',', ""))).collect();
    assert_eq!(policy(&format!("{lines}ranges.automatic = true")), Some(Default::default()));
    assert_eq!(policy(&lines), None);
    assert!(load(&lines).unwrap().1.contains("unless `ranges.automatic` is true"));
    assert!(load("ranges.bytes_max = 1").unwrap_err().contains("it must be from 64 KiB"));
}

#[test]
fn a_minimum_batch_above_the_maximum_is_refused() {
    assert!(load("log.batch_bytes_min = 65536").unwrap().0.contains("batch_bytes_min: 65536"));
    assert!(load("log.batch_bytes_min = \"1 MiB\"").unwrap_err().contains("log.batch_bytes_min"));
}

#[test]
fn the_disk_stall_limit_applies_within_its_range() {
    assert!(load("timing.disk_stall_ms = \"1 min\"").unwrap().0.contains("disk_stall: 60s"));
    for value in [99, 600_001] {
        let error = load(&format!("timing.disk_stall_ms = {value}")).unwrap_err();
        assert!(error.contains("must be from 100 to 600000"), "{error}");
    }
}

#[test]
fn other_spellings_give_the_same_settings() {
    for (key, canonical, others) in [
        ("clients.lease_reads", "true", &["True", "TRUE", "'yes'", "1", "'${env:LOGDRIVE_UNSET:- On}'"][..]),
        ("timing.balance_leaders", "false", &["False", "'0'", "'off'"]),
        ("logging.format", "'json'", &["'JSON'", "'${env:LOGDRIVE_UNSET:-Json }'"]),
        ("disk_backend", "'io_uring'", &["'IO-URING'"]),
        ("executor", "'glommio'", &["'Glommio'"]),
        ("timing.preset", "'cross-zone'", &["'Cross_Zone'"]),
        ("security.tls", "'off'", &["'OFF'"]),
        ("clients.memory_bytes_max", "2_000_000_000", &["'2GB'", "'2_000_000_000'", "'1953125Ki'"]),
        ("clients.large_write_percent", "20", &["'20 %'"]),
        ("log.scrub_interval_s", "5400", &["'1h30m'"]),
    ] {
        let expected = load(&format!("{key} = {canonical}")).unwrap();
        for other in others {
            assert_eq!(load(&format!("{key} = {other}")).unwrap(), expected, "{key} = {other}");
        }
    }
    for line in ["clients.lease_reads = 2", "security.tls = 'TLS'", "security.tls = 'on'", "cores = 70000"] {
        assert!(load(line).is_err(), "{line}");
    }
}

#[test]
fn never_overrides_the_default_of_a_policy() {
    for (automatic, expected) in [(false, None), (true, Some(std::time::Duration::MAX))] {
        let keys = "placement.replace_after = 'Never'\nlisten.metrics = 'off'";
        let text = format!("ranges.automatic = {automatic}\n{keys}{MINIMAL}");
        let (config, _) =
            super::parse(&Program::redis(""), "node.toml", text, Path::new(""), Machine::Any).unwrap();
        assert_eq!((config.replace_after, config.monitoring.listen), (expected, None));
    }
}

#[test]
fn each_key_shows_its_own_value_and_the_reference_says_which_are_live() {
    let values = |line: &str| {
        let text = format!("ranges.automatic = true\n{line}{MINIMAL}");
        let parsed = super::parse(&Program::redis(""), "node.toml", text, Path::new(""), Machine::Any);
        parsed.ok().map(|(config, _)| super::values::values(&config))
    };
    let list = REFERENCE.split("without a restart:\n\n").nth(1).unwrap().split("\n\n").next().unwrap();
    let (defaults, mut checked) = (values("").unwrap(), 0);
    for (key, ..) in documented().into_iter().filter(|(key, ..)| !key.starts_with("nodes.")) {
        let default = defaults.get(&key).unwrap_or_else(|| panic!("values.rs lacks {key}"));
        let names = [format!("`{key}`"), format!("`[{}]`", key.split('.').next().unwrap())];
        let is_listed = names.iter().any(|name| list.contains(name)) && key != "snapshots.directory";
        assert_eq!(default.is_live, is_listed, "{key}");
        let Some(other) = default.value.as_u64().map(|number| (2 * number).max(1)) else { continue };
        if let Some(changed) = values(&format!("{key} = {other}")) {
            assert_eq!(changed[&key].value, other, "{key}");
            checked += 1;
        }
    }
    assert!(checked > 60, "only {checked} keys were changed");
}

#[test]
fn snapshot_triggers_get_a_warning_only_on_disk() {
    for key in ["snapshots.every_entries", "snapshots.every_bytes", "snapshots.kept"] {
        assert_eq!(load(&format!("{key} = 5")).unwrap().1, "");
        let warnings = load(&format!("{key} = 5\nstore.engine = 'disk'")).unwrap().1;
        assert!(warnings.contains(&format!("`{key}` has no effect")), "{warnings}");
    }
}
