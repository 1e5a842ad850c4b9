//! Configuration files as people type and save them.

use logdrive_testkit::temp_dir;
use logdrive_testkit_processes::{Cluster, Shape, edit, logdrive, text};

use super::doctor::{bootstrap, small};

const GOOD: &str = "cluster = 7\nnode = 1\ndirectory = \"data\" # Zürich\n[timing]\nheartbeat_ms = 30\n\
                    [[nodes]]\nid = 1\npeers = \"127.0.0.1:17001\"\nclients = \"127.0.0.1:7001\"\n";

/// Why a file is refused; `None` if it is accepted.
fn refusal(bytes: impl AsRef<[u8]>) -> Option<String> {
    let dir = temp_dir();
    let path = dir.path().join("node.toml");
    std::fs::write(&path, bytes).unwrap();
    let output = logdrive(&["serve", "--check", "--file-only", "--config", path.to_str().unwrap()]);
    assert!(matches!(output.status.code(), Some(0 | 2)), "{output:?}");
    (!output.status.success()).then(|| text(&output.stderr))
}

#[test]
fn bom_crlf_and_tabs_are_accepted_and_other_encodings_reported() {
    let marked = format!("\u{feff}{GOOD}");
    for file in
        [&marked, &marked.replace('\n', "\r\n"), &GOOD.replace(' ', "\t"), &GOOD.replace("Zürich", "“so”")]
    {
        assert_eq!(refusal(file), None, "{file:?}");
    }
    for (file, order) in
        [(&marked[..], u16::to_le_bytes as fn(_) -> _), (&marked, u16::to_be_bytes), (GOOD, u16::to_le_bytes)]
    {
        let bytes: Vec<u8> = file.encode_utf16().flat_map(order).collect();
        assert!(refusal(bytes).unwrap().contains("encoded as UTF-16"));
    }
    let latin: Vec<u8> = GOOD.chars().map(|c| c as u8).collect();
    assert!(refusal(latin).unwrap().contains("3:23: byte 0xfc is not UTF-8"));
}

const MISTAKES: &[(&str, &str, &str)] = &[
    ("\"data\"", "“data”", "3:13: “ is a curly quote"),
    ("\"data\"", "\"data”", "3:18: ” is a curly quote"),
    ("\"data\"", "/var/data", "3:13: the quotes around `/var/data` are missing"),
    ("\"data\"", "\"~/data\"", "3:13: `directory` starts with `~`"),
    ("\"127.0.0.1:7001\"", "127.0.0.1:7001", "write clients = \"127.0.0.1:7001\""),
    (":7001\"", ":7001", "9:11: the closing quote is missing"),
    ("127.0.0.1:7001", "redis://127.0.0.1:7001/0", "9:11: this is a URL"),
    ("[timing]", "[listen]\nmetrics = \"http://127.0.0.1:7201\"\n[timing]", "5:11: this is a URL"),
    ("[timing]", "[listen]\nmetrics = \"127.0.0.1:7001\"\n[timing]", "metrics need a port of their own"),
    ("127.0.0.1:7001", "0.0.0.0:7001", "9:11: 0.0.0.0 means every interface"),
    ("127.0.0.1:7001", "[::]:7001", "[::] means every interface"),
    ("127.0.0.1:7001", "10.0.0.256:7001", "9:11: 10.0.0.256 is not an IP address"),
    ("127.0.0.1:7001", "${HOST}:7001", "is not a host name"),
    (
        "id = 1",
        "id = 1\nzone = '${ZONE}'",
        "8:8: `zone` is \"${ZONE}\", with a variable that is not expanded",
    ),
    ("id = 1", "id = 1\nzone = 'eu-$(ZONE)'", "not expanded"),
    ("id = 1", "id = 1\nzone = '%ZONE%'", "not expanded"),
    ("id = 1", "id = 1\nzone = '{{ zone }}'", "not expanded"),
    ("data", "data/${env:NO_COLOR:-${env:OTHER}}", "not expanded"),
    ("data", "data/$USER", "not expanded"),
    ("data", "'/var/data'", "stray quotes"),
    ("[timing]", "[security]\naccounts = 'etc/${FILE}'\n[timing]", "`accounts` is"),
    ("= 30", "= '${HEARTBEAT}'", "write a variable as ${env:NAME}"),
    ("= 30", "=", "`heartbeat_ms` has no value"),
    ("cluster", "```toml\ncluster", "1:1: this is a Markdown code fence"),
    ("[[nodes]]", "[nodes]", "with double brackets"),
    ("= 30", "= 30\ncores = 2", "belongs at the top"),
    ("\"127.0.0.1:7001\"", "7001", "an address needs host and port"),
    ("= 30", "= 30ms", "the quotes around `30ms` are missing"),
    ("= 30", "= \"1,5 s\"", "the comma in `1,5 s` is ambiguous"),
    ("= 30", "= \"0.5ms\"", "not a whole number of ms"),
    ("= 30", "= \"2 min\"", "`timing.heartbeat_ms` is 120000"),
    ("= 30", "= \"18446744073709551615\"", "it must be from 1 to 60000"),
    ("= 7", "= \"1.000\"", "without separators"),
    ("node = 1", "node: 1", "2:5: TOML has `=`"),
    ("node = 1", "node\u{a0}= 1", "2:5: U+00A0 is a no-break space"),
    ("node = 1", "node = 1\nspin_us = 50", "3:11: `spin_us` has no effect without `pin_from`"),
    ("\n", "\r", "bare carriage return"),
];

#[test]
fn mistakes_are_reported_with_their_cause() {
    for (from, to, expected) in MISTAKES {
        let said = refusal(GOOD.replace(from, to)).unwrap_or_default();
        assert!(said.contains(expected), "{to}: expected {expected}, got {said}");
    }
}

#[test]
fn existing_node_only_warns_about_config_refused_for_new_node() {
    let mut cluster = Cluster::prepare(Shape { nodes: 1, ..small("lan") });
    bootstrap(&mut cluster);
    let node = &mut cluster.nodes[0];
    node.kill();
    let tilde = node.dir.with_file_name("~");
    std::fs::create_dir(&tilde).unwrap();
    std::fs::rename(&node.dir, tilde.join("data")).unwrap();
    edit(&node.config, "\"node-1\"", "\"~/data\"\nspin_us = 50");
    edit(&node.config, "peers = \"127.0.0.1", "peers = \"0.0.0.0");
    edit(&node.config, "[timing]", &format!("[listen]\npeers = \"{}\"\n[timing]", node.peers));
    edit(&node.config, "id = 1\n", "id = 1\nzone = '$ZONE'\n");
    node.spawn(false);
    node.wait_ready();
    for warning in ["starts with `~`", "not expanded", "`spin_us` has no effect", "means every interface"] {
        assert!(node.stderr().contains(warning), "{}", node.stderr());
    }
}
