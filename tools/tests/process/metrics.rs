//! The HTTP port of real nodes: metrics, probes, and the files that name the metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;

use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::{patience, wait_for};
use logdrive_testkit_processes::{Cluster, Shape, edit, logdrive, text};

use super::doctor::{bootstrap, small};

/// A cluster that is not started yet, and its HTTP addresses.
pub(super) fn prepare(shape: Shape) -> (Cluster, Vec<String>) {
    let cluster = Cluster::prepare(shape);
    let addresses: Vec<String> = cluster.nodes.iter().map(|_| format!("127.0.0.1:{}", free_port())).collect();
    for node in &cluster.nodes {
        for (id, address) in (1..).zip(&addresses) {
            edit(
                &node.config,
                &format!("id = {id}\n"),
                &format!("id = {id}\nmetrics = \"{address}\"\nzone = 'a\"b\\c'\n"),
            );
        }
    }
    (cluster, addresses)
}

/// The status code and the body.
fn send(address: &str, request: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(patience())).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

pub(super) fn get(address: &str, path: &str) -> (u16, String) {
    send(address, &format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n"))
}

/// The body of `/metrics`. A node leaves most series out while a core is slow to respond.
fn complete_metrics(address: &str, query: &str) -> String {
    wait_for("metrics from all cores", || {
        let (status, body) = get(address, &format!("/metrics{query}"));
        assert_eq!(status, 200);
        body.contains("logdrive_groups_without_leader").then_some(body)
    })
}

/// Values by series, without the common prefix.
pub(super) fn scrape(address: &str, query: &str) -> BTreeMap<String, f64> {
    let body = complete_metrics(address, query);
    let samples = body.lines().filter_map(|line| line.strip_prefix("logdrive_")?.rsplit_once(' '));
    samples.map(|(series, value)| (series.to_owned(), value.parse().unwrap())).collect()
}

#[test]
fn scrapes_under_load_count_all_requests_in_bounded_series() {
    let (mut cluster, addresses) = prepare(Shape { nodes: 1, groups: 2_000, cores: 2, ..small("lan") });
    bootstrap(&mut cluster);
    cluster.wait_for_leaders();
    let (mut client, address) = (cluster.nodes[0].connect().unwrap(), addresses[0].clone());
    let scraper = std::thread::spawn(move || {
        let mut before = scrape(&address, "");
        for _ in 0..5 {
            let after = wait_for("more writes", || {
                Some(scrape(&address, "")).filter(|it| it["writes_total"] > before["writes_total"])
            });
            for (series, value) in
                before.iter().filter(|(series, _)| series.contains("_total") || series.contains("_bucket"))
            {
                assert!(after.get(series).is_none_or(|after| after >= value), "{series} fell");
            }
            before = after;
        }
    });
    let mut pipeline = redis::pipe();
    for key in 0..100 {
        pipeline.set(key, "value").get(key).get(key);
    }
    let mut writes = 0.0;
    while !scraper.is_finished() {
        pipeline.exec(&mut client).unwrap();
        writes += 100.0;
    }
    scraper.join().unwrap();

    let series = wait_for("a sample of the durable writes", || {
        Some(scrape(&addresses[0], "")).filter(|series| series["durable_write_p99_seconds"] > 0.0)
    });
    assert_eq!([series["writes_total"], series["reads_total"]], [writes, 2.0 * writes]);
    assert_eq!(series[r#"write_duration_seconds_bucket{le="+Inf"}"#], writes);
    assert_eq!(
        [series[r#"groups{role="leader"}"#], series[r#"elections_total{cause="startup"}"#]],
        [2_000.0; 2]
    );
    for name in [
        "durable_write_p99_seconds",
        "write_duration_seconds_sum",
        "log_used_bytes",
        "disk_free_bytes",
        "memory_used_bytes",
        "connections",
        "open_files",
    ] {
        assert!(series[name] > 0.0, "{name}");
    }
    assert!(series.len() <= 171 + 26 + 292 + 3, "{}", series.len());
    // Half of the samples have crossed from the other core.
    let samples =
        |kind| series[&format!(r#"request_stage_duration_seconds_count{{kind="{kind}",stage="reply"}}"#)];
    assert!((samples("write") + samples("read") - 3.0 * writes / 64.0).abs() < 8.0 + writes / 640.0);
    let slow = text(&logdrive(&["slow", "--count", "3", "--addr", &cluster.nodes[0].clients]).stdout);
    assert!(slow.lines().count() == 4 && slow.contains("quorum"), "{slow}");
    assert!(series.keys().any(|series| series.contains(r#"zone="a\"b\\c""#)));
    let asked = scrape(&addresses[0], "?groups=1-3%2C2000&groups=3");
    assert_eq!((asked.len() - series.len(), asked[r#"group_leader{group="2000"}"#]), (4 * 5, 1.0));
}

#[test]
fn probes_need_no_quorum_and_survive_bad_and_idle_clients() {
    let (mut cluster, addresses) = prepare(small("lan"));
    let (node, address) = (&mut cluster.nodes[0], &addresses[0]);
    edit(&node.config, "[timing]", "[clients]\npark_ms = 10\n[timing]");
    node.spawn(true);
    node.wait_ready();
    assert!(redis::cmd("GET").arg("key").exec(&mut node.connect().unwrap()).is_err());
    let series = scrape(address, "");
    assert_eq!(
        [series["groups_without_leader"], series[r#"requests_refused_total{reason="no_leader"}"#]],
        [6.0, 1.0]
    );

    let mut idle: Vec<TcpStream> = (0..100).map(|_| TcpStream::connect(address).unwrap()).collect();
    assert_eq!(get(address, "/live"), (200, "live\n".to_owned()));
    wait_for("readiness", || (get(address, "/ready") == (200, "ready\n".to_owned())).then_some(()));
    idle[0].set_nonblocking(true).unwrap();
    assert_eq!(idle[0].read(&mut [0]).unwrap(), 0, "the oldest idle connection was closed");
    assert_eq!(send(address, "HEAD / HTTP/1.0\r\n\r\n"), (200, String::new()));
    assert_eq!(send(address, "POST /metrics HTTP/1.1\r\nContent-Length: 2\r\n\r\nhi").0, 405);
    assert_eq!(send(address, "*1\r\n$4\r\nPING\r\n").0, 400);
    assert_eq!(
        ["/nothing", "/metrics?groups=many", &"/long".repeat(7_000)].map(|path| get(address, path).0),
        [404, 400, 431]
    );
    wait_for("the finding", || {
        get(address, "/status.json").1.contains("Cannot reach nodes 2, 3").then_some(())
    });
    assert!(text(&logdrive(&["doctor", "--addr", address]).stderr).contains("is it the HTTP port"));

    // Pages that wait for a node that hangs are limited, so they cannot take all connections.
    let _hanging = std::net::TcpListener::bind(&addresses[1]).unwrap();
    let viewer = |_| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(b"GET /status.json HTTP/1.0\r\n\r\n").unwrap();
        stream.set_nonblocking(true).unwrap();
        stream
    };
    let _viewers = wait_for("a viewer that is turned away", || {
        let viewers: Vec<TcpStream> = (0..40).map(viewer).collect();
        // If this thread stalls between connections, all of them may be served.
        let is_refused = wait_for("a refusal, or a response to every viewer", || {
            let (mut head, mut is_waiting) = ([0; 12], false);
            for viewer in &viewers {
                is_waiting |= viewer.peek(&mut head).is_err();
                if head.ends_with(b"429") {
                    return Some(true);
                }
            }
            (!is_waiting).then_some(false)
        });
        is_refused.then_some(viewers)
    });
    assert_eq!(["/live", "/metrics"].map(|path| get(address, path).0), [200; 2]);
}

#[test]
fn alerts_dashboard_and_manual_match_served_metrics() {
    let (mut cluster, addresses) = prepare(Shape { nodes: 1, ..small("lan") });
    bootstrap(&mut cluster);
    let body = complete_metrics(&addresses[0], "?groups=1");
    let names = |text: &str| -> BTreeSet<String> {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        words.filter(|word| word.starts_with("logdrive_")).map(str::to_owned).collect()
    };
    let served = names(&body);
    let (alerts, dashboard) =
        (include_str!("../../monitoring/alerts.yml"), include_str!("../../monitoring/dashboard.json"));
    for file in [alerts, dashboard] {
        let used = names(file);
        assert!(used.len() > 15 && used.is_subset(&served), "not served: {:?}", &used - &served);
    }
    for (label, matcher) in [("cause", "cause=~\""), ("reason", "reason!~\"")] {
        for value in alerts.split_once(matcher).unwrap().1.split('"').next().unwrap().split('|') {
            assert!(body.contains(&format!("{label}=\"{value}\"")), "no series has {label} {value}");
        }
    }
    let manual = include_str!("../../../docs/reference/metrics.md");
    let families: BTreeSet<&str> =
        body.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    assert_eq!(names(manual).iter().map(String::as_str).collect::<BTreeSet<_>>(), families);
}

#[test]
fn an_error_that_may_quote_a_secret_is_not_served() {
    let (mut cluster, addresses) = prepare(Shape { nodes: 1, ..small("lan") });
    bootstrap(&mut cluster);
    edit(&cluster.nodes[0].config, "[timing]", "[security]\ntls = \"hunter2\"\n[timing]");
    wait_for("the failed reload", || {
        (scrape(&addresses[0], "")["security_reload_failing"] == 1.0).then_some(())
    });
    for (_, body) in ["/report.json", "/status.json"].map(|path| get(&addresses[0], path)) {
        assert!(body.contains("its log has the reason") && !body.contains("hunter2"), "{body}");
    }
}
