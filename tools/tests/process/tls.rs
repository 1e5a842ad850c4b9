//! TLS on both ports of real nodes.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use logdrive::runtime::RuntimeSettings;
use logdrive_testkit_base::sweep::is_full;
use logdrive_testkit_base::wait::{now, rerun_if_disturbed, wait_for};
use logdrive_testkit_processes::{edit, text};
use logdrive_tls::Authority;
use redis::Commands;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::secured::{AS_ROOT, PASSWORD, Secured, ask, report, send_login, start_tls, tcp, wait_closed};

/// Writes numbered keys while `change` runs, and checks that every acknowledged one is there.
fn under_load(secured: &Secured, scheme: &'static str, change: impl FnOnce()) {
    let written = Arc::new(AtomicU64::new(0));
    let (mut client, count) = (secured.client(scheme), Arc::downgrade(&written));
    let writer = std::thread::spawn(move || {
        while let Some(count) = count.upgrade() {
            let n = count.load(SeqCst);
            wait_for("a write", || client.set::<_, _, ()>(format!("{scheme}{n}"), n).ok());
            count.store(n + 1, SeqCst);
            if !is_full() {
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
        }
    });
    let progress = |from: u64| wait_for("writes", || Some(written.load(SeqCst)).filter(|n| *n > from + 10));
    progress(0);
    change();
    let acknowledged = progress(written.load(SeqCst));
    drop(written);
    writer.join().unwrap();
    let mut reader = secured.client("rediss");
    (0..acknowledged).for_each(|n| {
        assert_eq!(wait_for("a read", || reader.get::<_, Option<u64>>(format!("{scheme}{n}")).ok()), Some(n))
    });
}

#[test]
#[ignore = "long"]
fn a_cluster_moves_from_plain_to_tls_under_load_without_a_restart() {
    let secured = Secured::prepare(3, 2, "off").start();
    let step = |from: &str, to: &str, plain_links: u64| {
        secured
            .cluster
            .nodes
            .iter()
            .for_each(|node| edit(&node.config, &format!("'{from}'"), &format!("'{to}'")));
        (0..3).for_each(|node| {
            secured.wait_for_report(node, to, |it| it.tls == to && it.plain_peer_links == plain_links)
        });
    };
    let status =
        format!("status --timeout-ms 60000 --addr {} --ca certs/ca.pem", secured.cluster.nodes[0].clients);
    secured.expect(5, &status, "does not speak TLS");
    under_load(&secured, "redis", || {
        step("off", "accept", 4);
        step("accept", "dial", 0);
    });
    let mut plain = secured.cluster.nodes[0].connect().unwrap();
    redis::cmd("AUTH").arg("root").arg(PASSWORD).exec(&mut plain).unwrap();
    assert!(report(&mut plain).plain_clients > 0);
    under_load(&secured, "rediss", || step("dial", "require", 0));
    secured.wait_for_report(0, "the end of plain clients", |it| it.plain_clients == 0);
    assert!(redis::cmd("PING").exec(&mut plain).is_err());
}

#[test]
#[ignore = "long"]
fn expired_certificate_is_reported_and_renewed_without_restart() {
    let mut secured = Secured::prepare(2, 1, "require").start();
    let mut connected = secured.root(1);
    let first = report(&mut connected).certificate_expires_at;
    // A node refuses a certificate that expired before it was read.
    for seconds in 2.. {
        secured.run(0, &format!("cert --config node-1.toml --node 2 --valid-for {seconds}s"));
        let expired = || secured.cluster.nodes[1].stderr().matches("certificate expired on").count();
        wait_for("the expiry", || (expired() + 1 >= seconds).then_some(()));
        if report(&mut connected).certificate_expires_at < first {
            break;
        }
    }
    secured.wait_for_log(1, "new TLS connections fail");
    let status =
        format!("status --timeout-ms 60000 --addr {} --ca certs/ca.pem", secured.cluster.nodes[1].clients);
    secured.expect(5, &status, "has expired");
    let doctor = |at: usize| {
        format!("doctor --timeout-ms 60000 --addr {} {AS_ROOT}", secured.cluster.nodes[at].clients)
    };
    let doctors = [0, 1].map(doctor);
    for doctor in &doctors {
        let said = secured.run(5, doctor);
        assert!(
            said.contains("has expired") && said.contains("logdrive cert") && !said.contains("log in"),
            "{said}"
        );
    }
    secured.expect(2, "serve --check --config node-2.toml", "node-2.pem: the certificate expired on");
    secured.cluster.nodes[0].kill();
    secured.cluster.nodes[0].spawn(false);
    secured.wait_for_log(0, "the other side's certificate expired on");

    secured.run(0, "cert --config node-1.toml --node 2");
    secured.wait_for_leaders(&[0, 1]);
    wait_for("the new certificate", || (report(&mut connected).certificate_expires_at > first).then_some(()));
    secured.wait_for_doctor(&doctors[1], None);
    let key = secured.read("certs/node-2.key");
    secured.write("certs/node-2.key", secured.read("certs/node-1.key"));
    secured.wait_for_log(1, "node-2.key: the key does not belong to the certificate");
    // This opens a new connection, so the previous certificate is still in use.
    secured.wait_for_report(1, "the failed reload", |it| it.reload_error.is_some());
    secured.wait_for_doctor(&doctors[0], Some("reload_failed"));
    secured.write("certs/node-2.key", key);
    secured.wait_for_doctor(&doctors[0], None);
}

#[test]
fn peer_port_requires_certificate_of_calling_node() {
    // Node 1 dials without TLS, and the test poses as node 2 to capture its greeting.
    let mut secured = Secured::prepare(2, 1, "accept");
    let peers = secured.cluster.nodes[1].peers.clone();
    let listener = std::net::TcpListener::bind(&peers).unwrap();
    secured.cluster.nodes[0].spawn(true);
    let mut greeting = vec![0; 4_096];
    let len = listener.accept().unwrap().0.read(&mut greeting).unwrap();
    drop(listener);
    edit(&secured.cluster.nodes[1].config, "'accept'", "'require'");
    secured.cluster.nodes[1].spawn(true);
    secured.wait_for_log(0, "TLS is required, but the caller dialled without it");

    let is_greeted = |config| {
        let (mut stream, mut answer) = (start_tls(&Arc::new(config), &peers), [0; 10]);
        // Bytes 8 and 9 are the kind of the message.
        stream.write_all(&greeting[..len]).and_then(|()| stream.read_exact(&mut answer)).is_ok()
            && answer[8..] == greeting[8..10]
    };
    let presenting = |authority: &Authority, name: &str| {
        let issued = authority.issue(name, &[], Duration::from_secs(3_600)).unwrap();
        let chain = vec![CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap()];
        secured
            .trusting()
            .with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap())
            .unwrap()
    };
    let ours = Authority::open(7, &text(&secured.read("certs/ca.key"))).unwrap();
    let foreign = Authority::open(7, &Authority::generate(7).unwrap().key).unwrap();
    assert!(!is_greeted(secured.trusting().with_no_client_auth()));
    assert!(!is_greeted(presenting(&foreign, "node-1.7.logdrive")));
    for name in ["client.example", "*.7.logdrive", "node-1.8.logdrive", "node-3.7.logdrive"] {
        assert!(!is_greeted(presenting(&ours, name)), "{name}");
    }
    // Idle sockets give way.
    wait_for("a greeting", || {
        let _idle: Vec<_> = (0..80).map(|_| tcp(&peers)).collect();
        is_greeted(presenting(&ours, "node-1.7.logdrive")).then_some(())
    });
}

#[test]
fn the_dialler_checks_the_name_too() {
    let mut secured = Secured::prepare(3, 1, "require");
    let [one, two, three] = &mut secured.cluster.nodes[..] else { unreachable!() };
    for (from, to) in [(&*two.peers, "swap"), (&three.peers, &two.peers), ("swap", &three.peers)] {
        edit(&one.config, from, to);
    }
    three.spawn(true);
    one.spawn(true);
    secured.wait_for_log(0, "lacks the name node-2.7.logdrive");
}

#[test]
#[ignore = "long"]
fn replies_larger_than_the_socket_arrive_whole_before_a_clean_end() {
    let secured = Secured::prepare(1, 1, "require").start();
    let value: String = (0..40_000).map(|n| format!("{n},")).collect();
    wait_for("a write", || secured.root(0).set::<_, _, ()>("k", &value).ok());
    let mut stream =
        start_tls(&Arc::new(secured.trusting().with_no_client_auth()), &secured.cluster.nodes[0].clients);
    send_login(&mut stream);
    stream.write_all("GET k\r\n".repeat(100).as_bytes()).unwrap();
    stream.conn.send_close_notify();
    stream.flush().unwrap();
    let mut root = secured.root(0);
    wait_for("replies that pile up", || {
        let info: redis::InfoDict = redis::cmd("INFO").query(&mut root).ok()?;
        (info.get::<usize>("mem_clients_normal")? > 2 * value.len()).then_some(())
    });
    let mut replies = String::new();
    stream.read_to_string(&mut replies).unwrap();
    assert!(replies == "+OK\r\n".to_owned() + &format!("${}\r\n{value}\r\n", value.len()).repeat(100));
}

#[test]
#[ignore = "long"]
fn unfinished_handshakes_are_closed_and_make_one_log_line_a_second() {
    let secured = Secured::prepare(1, 1, "require");
    edit(
        &secured.cluster.nodes[0].config,
        "[security]",
        "[security]\nlogin_timeout_ms = 700\npending_connections_max = 8",
    );
    let secured = secured.start();
    let (node, started) = (&secured.cluster.nodes[0], now());
    let mut streams = Vec::new();
    for bytes in [&b""[..], b"\x16\x03\x01\x02", b"\x16 no handshake", b"PING\r\n"].repeat(20) {
        for (address, bytes) in [(&node.clients, bytes), (&node.peers, &[0x16; 20])] {
            let mut stream = tcp(address);
            stream.write_all(bytes).unwrap();
            streams.push(stream);
        }
    }
    streams.iter_mut().for_each(wait_closed);
    for line in ["a client was refused", "a connection to the peer address was closed"] {
        secured.wait_for_log(0, line);
        let lines = node.stderr().matches(line).count() as u64;
        assert!(lines <= started.elapsed().as_secs() + 1, "{}", node.stderr());
    }
    secured.wait_for_report(0, "all refusals to be counted", |it| it.connections_refused >= 80);
}

#[test]
fn a_flood_of_one_log_line_does_not_hide_another() {
    let secured = Secured::prepare(1, 1, "require").start();
    let node = &secured.cluster.nodes[0];
    // Beyond the limit on handshakes, a new connection is logged and then evicts a silent one, which is logged too.
    let _silent: Vec<_> = (0..=RuntimeSettings::default().handshakes_max).map(|_| tcp(&node.peers)).collect();
    secured.wait_for_log(0, "too many handshakes at the peer address");
    secured.wait_for_log(0, "a connection to the peer address was closed");
    let log = node.stderr();
    let first = log.lines().find(|line| line.contains("peer address was closed")).unwrap();
    assert!(first.contains("suppressed=0"), "{log}");
}

#[test]
fn tls_record_overhead_counts_against_pre_login_limit() {
    let secured = Secured::prepare(1, 1, "require");
    edit(&secured.cluster.nodes[0].config, "[security]", "[security]\nlogin_timeout_ms = 600000");
    let secured = secured.start();
    let mut stream =
        start_tls(&Arc::new(secured.trusting().with_no_client_auth()), &secured.cluster.nodes[0].clients);
    // 2 KB of plaintext in 46 KB of records.
    let _ = (0..2_000).try_for_each(|_| stream.write_all(b"x"));
    wait_closed(&mut stream);
    secured.wait_for_log(0, "too much before logging in");
}

/// 5,000 clients with `LOGDRIVE_SWEEPS=full`, and a tenth otherwise.
#[test]
#[ignore = "long"]
fn clients_that_connect_at_once_cause_no_election() {
    let clients = if is_full() { 5_000 } else { 500 };
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    // Node 3 is down, as after a failover: every group needs both others.
    let mut secured = Secured::prepare(3, 1, "require");
    for node in &mut secured.cluster.nodes[..2] {
        edit(&node.config, "[security]", "[security]\nlogin_timeout_ms = 600000");
        edit(&node.config, "id = 1\n", "id = 1\npriority = 1\n");
        node.spawn(true);
    }
    secured.wait_for_leaders(&[0]);
    let mut root = secured.root(0);
    let mut terms = || -> Vec<u64> {
        ask(&mut root, "GROUP LIST")["groups"]
            .as_array()
            .unwrap()
            .iter()
            .map(|group| group["term"].as_u64().unwrap())
            .collect()
    };
    // A stalled machine also causes an election, but not in every run.
    rerun_if_disturbed(|| {
        let before = terms();
        let config = Arc::new(secured.trusting().with_no_client_auth());
        let mut streams: Vec<_> =
            (0..clients).map(|_| start_tls(&config, &secured.cluster.nodes[0].clients)).collect();
        streams.iter_mut().for_each(send_login);
        for stream in &mut streams {
            let mut reply = [0; 5];
            stream.read_exact(&mut reply).unwrap();
            assert_eq!(&reply, b"+OK\r\n");
        }
        secured.wait_for_leaders(&[0]);
        let after = terms();
        (after == before).then_some(()).ok_or_else(|| format!("terms rose from {before:?} to {after:?}"))
    });
}

#[test]
fn certificate_errors_report_file_and_cause() {
    let secured = Secured::prepare(3, 1, "require");
    secured.run(0, "cert --config node-1.toml --dir other --host db.example");
    secured.expect(0, "cert --config node-1.toml --dir other", "db.example");
    secured.expect(2, "cert --config node-1.toml --valid-for 9000d", "at most 3650d");
    let config = text(&secured.read("node-1.toml"));
    for (from, to, expected) in [
        ("'require'", "true", "`tls` must be \"off\", \"accept\""),
        ("tls = 'require'", "", "`tls` is not set"),
        ("ca = 'certs/ca.pem'", "", "needs all of"),
        ("certs/ca.pem", "~/ca.pem", "not expanded"),
        ("certs/ca.pem", "nowhere.pem", "nowhere.pem: No such file"),
        ("certs/ca.pem", "certs/ca.key", "ca.key: expected X.509"),
        ("node-1.key", "node-1.pem", "node-1.pem: expected an unencrypted"),
        ("certs/node-1", "certs/node-2", "lacks the DNS name node-1.7.logdrive"),
        ("certs/node-1", "other/node-1", "not signed by a trusted authority"),
    ] {
        secured.write("wrong.toml", config.replace(from, to));
        secured.expect(2, "serve --check --config wrong.toml", expected);
    }
    let both = text(&secured.read("other/ca.pem")) + &text(&secured.read("certs/ca.pem"));
    secured.write("certs/ca.pem", format!("\u{feff}{}", both.replace('\n', "\r\n")));
    secured.run(0, "serve --check --config wrong.toml");
    secured.expect(2, "cert --config node-1.toml --node 9", "there is no node 9");
    secured.expect(2, "cert --config node-1.toml --host a:7001", "neither a DNS name nor an IP address");
    secured.write("other/ca.key", secured.read("certs/ca.key"));
    secured.expect(2, "cert --config node-1.toml --dir other", "not the authority of cluster 7");
}
