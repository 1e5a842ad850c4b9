//! Accounts on real nodes, and the commands that operators use with them.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use logdrive_testkit_base::wait::{now, wait_for};
use logdrive_testkit_processes::{edit, text};
use redis::Commands;

use super::secured::{AS_ROOT, PASSWORD, Secured, report};

#[test]
#[ignore = "long"]
fn passwords_are_checked_and_rotated_without_quorum() {
    let mut secured = Secured::prepare(3, 1, "require");
    secured.cluster.nodes[0].spawn(true);
    let mut root = secured.root(0);
    let refusal = |user, password| secured.log_in(0, user, password).err().unwrap().code().map(str::to_owned);
    let started = now();
    for (user, password) in [("root", "hunter2"), ("hunter2", PASSWORD)] {
        assert_eq!(refusal(user, password).as_deref(), Some("WRONGPASS"));
    }
    assert!(started.elapsed() >= Duration::from_millis(500));
    assert_eq!(report(&mut root).logins_failed, 2);

    let mut change = |line| {
        let printed = secured.run(0, line);
        wait_for("the new digest", || printed.contains(&report(&mut root).accounts_digest?).then_some(()));
        printed.lines().next().unwrap().to_owned()
    };
    let new = change("account add-password root");
    assert!(secured.log_in(0, "root", &new).is_ok() && secured.log_in(0, "root", PASSWORD).is_ok());
    secured.expect(2, "account add-password root", "at most two passwords");
    change("account retire-password root");
    secured.expect(2, "account retire-password root", "at least one password");
    for secret in ["accounts.toml", "certs/ca.key", "certs/node-1.key"] {
        assert_eq!(secured.dir.join(secret).metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    // Neither a truncated accounts file nor a truncated configuration changes anything.
    secured.write("accounts.toml", "");
    secured.wait_for_log(0, "at least one account is needed");
    let config = text(&secured.read("node-1.toml"));
    secured.write("node-1.toml", config.split("[security]").next().unwrap());
    secured.wait_for_log(0, "turning accounts off requires a restart");
    assert_eq!(refusal("root", PASSWORD).as_deref(), Some("WRONGPASS"));
    assert_eq!(report(&mut secured.log_in(0, "root", &new).unwrap()).tls, "require");
    let log = secured.cluster.nodes[0].stderr();
    assert!(log.contains("a login failed from=127.0.0.1") && !log.contains("hunter2"), "{log}");
}

#[test]
#[ignore = "long"]
fn operators_log_in_and_missing_rights_are_reported() {
    let secured = Secured::prepare(1, 1, "require");
    secured.run(0, "account add app --rights write --password-file password");
    secured.run(0, "cert --config node-1.toml --dir other");
    let secured = secured.start();
    secured.wait_for_leaders(&[0]);
    let address = format!("--timeout-ms 60000 --addr {}", secured.cluster.nodes[0].clients);
    for (code, command, options, expected) in [
        (5, "status", "", "add --ca FILE"),
        (5, "status", "--ca other/ca.pem", "not signed by an authority in --ca"),
        (5, "group list", "--ca certs/ca.pem", "add --user NAME"),
        (2, "status", "--user root", "add --password-file"),
        (2, "status", "--ca password", "expected X.509"),
        (5, "status", &AS_ROOT.replace("root", "nobody"), "wrong user or password"),
        (
            1,
            "group snapshot 1",
            &AS_ROOT.replace("root", "app"),
            "'logdrive|group' command: it needs the admin right",
        ),
        (5, "recover --dry-run", &AS_ROOT.replace("root", "app"), "it needs the admin right"),
        (0, "recover --dry-run", AS_ROOT, "surviving nodes: 1"),
        (0, "status", &AS_ROOT.replace("root", "app"), "leader"),
        (0, "group list", AS_ROOT, "leader"),
    ] {
        secured.expect(code, &format!("{command} {address} {options}"), expected);
    }
    let mut app = secured.log_in(0, "app", PASSWORD).unwrap();
    let maintain = redis::cmd("LOGDRIVE").arg("MAINTAIN").arg(1000).arg("request").exec(&mut app);
    assert_eq!(maintain.unwrap_err().code(), Some("NOPERM"));
    let mut script = redis::cmd("EVAL");
    script.arg("redis.log(redis.LOG_WARNING, ARGV[1])").arg(0).arg("a\nforged\x1b[2J");
    wait_for("the script", || script.exec(&mut app).ok());
    secured.wait_for_log(0, r"a\nforged\u{1b}[2J");
    secured.run(0, "account remove app");
    wait_for("the end of the connection", || app.exists::<_, bool>("k").err());
}

#[test]
fn node_without_accounts_accepts_admin_commands() {
    let secured = Secured::prepare(1, 1, "require");
    edit(&secured.cluster.nodes[0].config, "accounts = 'accounts.toml'", "");
    let secured = secured.start();
    secured.run(
        0,
        &format!(
            "node drain 1 --undo --timeout-ms 60000 --addr {} {AS_ROOT}",
            secured.cluster.nodes[0].clients
        ),
    );
    secured.expect(0, "account set-rights root --rights read", "no account has the admin right");
}

#[test]
fn insecure_public_listener_is_refused_only_at_bootstrap() {
    const OPEN: &str = "listens beyond loopback and does not require";
    let mut secured = Secured::prepare(1, 1, "dial");
    let config = secured.cluster.nodes[0].config.clone();
    let clients = secured.cluster.nodes[0].clients.replace("127.0.0.1", "0.0.0.0");
    edit(&config, "[security]", &format!("[listen]\nclients = '{clients}'\n[security]"));
    let bootstrap = "serve --bootstrap --config node-1.toml";
    secured.expect(2, bootstrap, &format!("{OPEN} TLS:"));
    secured.expect(0, "serve --check --config node-1.toml", OPEN);
    edit(&config, "'dial'", "'require'");
    secured.run(0, "account add default --rights read --no-password");
    secured.expect(2, bootstrap, &format!("{OPEN} a login:"));
    secured.run(0, "account remove default");
    let node = &mut secured.cluster.nodes[0];
    assert!(!node.dir.exists());
    // Secured; insecure on purpose; an existing directory.
    let changes =
        [("'require'", "'require'"), ("'require'", "'off'\ninsecure = true"), ("insecure = true", "")];
    for (warnings, (from, to)) in changes.into_iter().enumerate() {
        edit(&config, from, to);
        node.spawn(true);
        node.wait_ready();
        node.kill();
        assert_eq!(node.stderr().matches(OPEN).count(), warnings);
        if warnings == 0 {
            std::fs::remove_dir_all(&node.dir).unwrap();
        }
    }
}
