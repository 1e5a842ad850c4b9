use std::collections::BTreeMap;

use logdrive_port::limits::Limits;
use logdrive_port::net::spare::SPARES_MAX;
use logdrive_port::security::{Account, Accounts, PasswordHash, Verdict};

use super::*;
use crate::fake::Fixture;
use crate::table;

/// Sets a policy with one account for each right, named after it, changed by `change`.
fn set_policy(fixture: &mut Fixture, change: impl FnOnce(&mut Policy, &mut BTreeMap<String, Account>)) {
    let account =
        |right: Right| Account { rights: vec![right].into(), passwords: vec![hash("A")], no_password: false };
    let mut by_name = Rights::ALL.iter().map(|right| (right.name().to_owned(), account(right))).collect();
    let mut policy = Policy::clone(&fixture.frontend.context.shared.security.policy());
    change(&mut policy, &mut by_name);
    policy.set_accounts(Accounts { by_name });
    fixture.frontend.context.shared.security.set_policy(policy);
    fixture.pass(0);
}

fn hash(salt: &str) -> PasswordHash {
    format!("$pbkdf2-sha256$i=1000${}${}", salt.repeat(12), "A".repeat(43)).try_into().unwrap()
}

fn secured() -> Fixture {
    let mut fixture = Fixture::new(Limits::default());
    set_policy(&mut fixture, |_, _| {});
    fixture
}

/// Sends a line and returns all replies. The password of every account is "right".
fn ask(fixture: &mut Fixture, key: u32, line: &str) -> String {
    let mut replies = fixture.ask(key, line);
    for (key, seq, attempt) in fixture.frontend.take_logins_wanted() {
        let verdict = if attempt.password == b"right" { Verdict::Accepted } else { Verdict::Wrong };
        fixture.frontend.on_login(fixture.now, key, seq, verdict);
        replies += &fixture.ask(key, "");
    }
    replies
}

fn log_in(fixture: &mut Fixture, user: &str) -> u32 {
    let key = fixture.connect();
    fixture.frontend.on_transport(fixture.now, key, Transport::Plain);
    assert_eq!(ask(fixture, key, &format!("AUTH {user} right")), "+OK\r\n");
    key
}

fn check(fixture: &mut Fixture, key: u32, cases: &[(&str, &str)]) {
    for (line, expected) in cases {
        let reply = ask(fixture, key, line);
        assert!(reply.contains(expected), "{line}: {reply}");
    }
}

fn example(command: &Command) -> String {
    command.name.to_owned() + &" 1".repeat(command.arity.unsigned_abs() as usize - 1)
}

#[test]
fn login_that_switches_tracking_client_to_resp2_sends_no_push() {
    let mut fixture = secured();
    let key = log_in(&mut fixture, "read");
    check(&mut fixture, key, &[("HELLO 3", "%7"), ("CLIENT TRACKING ON", "+OK")]);
    let reply = ask(&mut fixture, key, "HELLO 2 AUTH read right");
    assert!(reply.starts_with("*14") && !reply.contains("invalidate"), "{reply}");
}

#[test]
fn no_command_runs_before_the_login() {
    let mut fixture = secured();
    for command in table::ALL.iter().filter(|command| !matches!(command.id, Id::Auth | Id::Quit | Id::Reset))
    {
        let key = fixture.connect();
        check(&mut fixture, key, &[(&example(command), "-NOAUTH")]);
    }
}

#[test]
fn no_command_lets_a_reader_propose_or_an_admin_touch_keys() {
    for command in table::ALL.iter() {
        let mut fixture = secured();
        let (reader, admin) = (log_in(&mut fixture, "read"), log_in(&mut fixture, "admin"));
        fixture.send(admin, example(command) + "\r\n");
        assert!(fixture.asked().is_empty() || command.id == Id::Info, "{}", command.name);
        fixture.send(reader, example(command) + "\r\n");
        assert!(fixture.asked().iter().all(|asked| asked.policy.is_some()), "{}", command.name);
    }
}

#[test]
fn admin_commands_need_the_admin_right() {
    let mut fixture = secured();
    let (writer, admin) = (log_in(&mut fixture, "write"), log_in(&mut fixture, "admin"));
    let lines = "FLUSHALL,LOGDRIVE GROUP REMOVE 1 2,logdrive node drain,CLIENT KILL ID 2,client LiSt,SLOWLOG GET,SCRIPT FLUSH,ACL LIST";
    for line in lines.split(',') {
        check(&mut fixture, writer, &[(line, "it needs the admin right")]);
    }
    check(
        &mut fixture,
        admin,
        &[
            ("ACL LIST", "user read on ~* -@all +@read\r\n"),
            ("CLIENT LIST", "user=write"),
            ("CLIENT KILL USER write", ":1"),
        ],
    );
    assert_eq!(fixture.frontend.context.shared.security.report().commands_denied, 8);
}

#[test]
fn rights_hold_in_transactions_and_scripts() {
    let mut fixture = secured();
    let (reader, writer) = (log_in(&mut fixture, "read"), log_in(&mut fixture, "write"));
    let set = |value| format!("EVAL \"return redis.pcall('set', KEYS[1], '{value}')\" 1 k");
    check(
        &mut fixture,
        writer,
        &[(&set("old"), "+OK"), ("EVAL \"return redis.call('flushall')\" 0", "not allowed")],
    );
    check(
        &mut fixture,
        reader,
        &[
            ("MULTI", "+OK"),
            ("SET k new", "-NOPERM"),
            ("AUTH write right", "not allowed"),
            ("EXEC", "-EXECABORT"),
        ],
    );
    check(&mut fixture, reader, &[(&set("new"), "Write commands are not allowed")]);
    check(&mut fixture, writer, &[("MULTI", "+OK"), ("SET k new", "+QUEUED")]);
    set_policy(&mut fixture, |_, accounts| {
        accounts.get_mut("write").unwrap().rights = vec![Right::Read].into()
    });
    check(
        &mut fixture,
        writer,
        &[("EXEC", "-EXECABORT"), ("EVAL \"return redis.call('get', KEYS[1])\" 1 k", "old")],
    );
}

#[test]
fn subscribing_needs_the_read_right_and_publishing_the_write_right() {
    let mut fixture = secured();
    let [reader, writer, admin] = ["read", "write", "admin"].map(|user| log_in(&mut fixture, user));
    for line in ["SUBSCRIBE a", "PSUBSCRIBE *", "SSUBSCRIBE a", "PUBSUB CHANNELS"] {
        check(&mut fixture, admin, &[(line, "it needs the read right")]);
    }
    let refused = "it needs the write right";
    check(
        &mut fixture,
        reader,
        &[("PUBLISH a 1", refused), ("SPUBLISH a 1", refused), ("SUBSCRIBE a", ":1")],
    );
    set_policy(&mut fixture, |_, accounts| {
        accounts.get_mut("read").unwrap().rights = vec![Right::Admin].into()
    });
    check(&mut fixture, writer, &[("PUBLISH a secret", ":1"), ("RESET\r\nPUBLISH a 1", "+RESET\r\n-NOAUTH")]);
    assert!(fixture.received(reader).is_empty() && fixture.frontend.is_finished(reader));
}

#[test]
fn pipeline_waits_for_login_and_failed_hello_changes_nothing() {
    let mut fixture = secured();
    let key = fixture.connect();
    check(
        &mut fixture,
        key,
        &[
            ("AUTH write wrong\r\nSET k v", "disabled.\r\n-NOAUTH"),
            (&("AUTH write right".to_owned() + &"\r\nPING".repeat(500)), &"+PONG\r\n".repeat(500)),
            (
                "HELLO 3 AUTH admin wrong SETNAME me\r\nCLIENT GETNAME\r\nACL WHOAMI",
                "disabled.\r\n$-1\r\n$5\r\nwrite",
            ),
            ("HELLO 3 AUTH read right SETNAME me", "%7"),
            ("CLIENT GETNAME\r\nACL WHOAMI", "me\r\n$4\r\nread"),
        ],
    );
}

#[test]
fn pending_connections_are_bounded_in_number_time_and_bytes() {
    let mut fixture = secured();
    set_policy(&mut fixture, |policy, _| policy.pending_connections_max = 2);
    let keys = [log_in(&mut fixture, "read"), fixture.connect(), fixture.connect(), fixture.connect()];
    fixture.pass(59_999);
    assert_eq!(keys.map(|key| fixture.frontend.is_finished(key)), [false, true, false, false]);
    fixture.pass(1);
    assert_eq!(keys.map(|key| fixture.frontend.is_finished(key)), [false, true, true, true]);
    for flood in
        ["x".repeat(20_000), "PING\r\n".repeat(200), "*1\r\n$9999999\r\n".to_owned() + &"x".repeat(20_000)]
    {
        let key = fixture.connect();
        fixture.send(key, flood);
        assert!(fixture.received(key).starts_with("-NOAUTH") && fixture.frontend.is_finished(key));
    }
    assert_eq!(fixture.frontend.context.shared.security.report().connections_refused, 6);
}

#[test]
fn a_new_policy_applies_to_connected_clients() {
    let mut fixture = Fixture::new(Limits::default());
    let anonymous = log_in(&mut fixture, "default");
    set_policy(&mut fixture, |_, accounts| {
        accounts.insert("default".into(), Account { no_password: true, ..accounts["read"].clone() });
    });
    check(&mut fixture, anonymous, &[("GET k", "$-1"), ("SET k v", "-NOPERM")]);
    let keys = [anonymous, log_in(&mut fixture, "read"), log_in(&mut fixture, "write")];
    set_policy(&mut fixture, |_, accounts| {
        let with_password = accounts.remove("read").unwrap();
        accounts.insert("default".into(), with_password);
    });
    assert_eq!(keys.map(|key| fixture.frontend.is_finished(key)), [true, true, false]);
    set_policy(&mut fixture, |policy, _| policy.tls = logdrive::runtime::TlsMode::Require);
    assert!(fixture.frontend.is_finished(keys[2]));
    let plain = fixture.connect();
    check(&mut fixture, plain, &[("AUTH write right", "-NOTLS")]);
}

#[test]
fn an_account_that_was_removed_and_added_again_loses_its_clients() {
    let mut fixture = secured();
    let (keys, late) = ([log_in(&mut fixture, "read"), log_in(&mut fixture, "write")], fixture.connect());
    fixture.send(late, "AUTH write right\r\n");
    set_policy(&mut fixture, |_, accounts| {
        accounts.get_mut("read").unwrap().passwords.push(hash("B"));
        accounts.get_mut("write").unwrap().passwords = vec![hash("B")];
    });
    assert_eq!(keys.map(|key| fixture.frontend.is_finished(key)), [false, true]);
    check(&mut fixture, late, &[("", "-WRONGPASS")]);
}

#[test]
fn idle_sockets_cannot_fill_the_node() {
    let mut fixture = Fixture::new(Limits { connections_max: 2, ..Limits::default() });
    set_policy(&mut fixture, |_, _| {});
    let keys = [log_in(&mut fixture, "read"), fixture.connect(), log_in(&mut fixture, "admin")];
    assert_eq!(keys.map(|key| fixture.frontend.is_finished(key)), [false, true, false]);
    fixture.frontend.close(keys[1]);
    assert_eq!(fixture.frontend.open(fixture.now), None);
}

#[test]
fn a_client_may_leave_while_its_password_is_checked() {
    let mut fixture = secured();
    let key = fixture.connect();
    fixture.send(key, "AUTH write right\r\nSET k v\r\n");
    let (_, seq, _) = fixture.frontend.take_logins_wanted().remove(0);
    fixture.frontend.close(key);
    fixture.frontend.on_login(fixture.now, key, seq, Verdict::Accepted);
    assert!(fixture.asked().is_empty() && !fixture.frontend.needs_ticks());
    assert_eq!(fixture.connect(), key);
}

fn spare(fixture: &mut Fixture) -> Option<u32> {
    fixture.frontend.open_spare(fixture.now, Full::Connections, true)
}

#[test]
fn spare_connection_serves_only_admin_commands_after_a_login() {
    let mut fixture = secured();
    let key = spare(&mut fixture).unwrap();
    assert!(!fixture.frontend.make_room(fixture.now), "its place is none for an ordinary client");
    check(&mut fixture, key, &[("LOGDRIVE REPORT", "-NOAUTH"), ("AUTH write right", "+OK")]);
    check(
        &mut fixture,
        key,
        &[("CLUSTER NODES", "$"), ("LOGDRIVE GROUP LIST", "-NOPERM"), ("PING", "+PONG")],
    );
    check(&mut fixture, key, &[("SET k v", "-ERR max number of clients")]);
    assert!(fixture.frontend.is_finished(key) && fixture.asked().is_empty());
}

#[test]
fn spare_connections_are_bounded_in_number_and_time() {
    let mut fixture = Fixture::new(Limits::default());
    let keys: Vec<u32> = (0..=SPARES_MAX).map(|_| spare(&mut fixture).unwrap()).collect();
    assert!(fixture.received(keys[0]).starts_with("-ERR max number of clients"));
    for key in &keys[1..] {
        fixture.send(*key, "LOGDRIVE REPORT\r\n");
    }
    fixture.pass(100_000);
    assert_eq!(spare(&mut fixture), None, "requests in progress keep their places");
    for (key, seq, _) in fixture.frontend.take_admin_wanted() {
        fixture.frontend.on_admin(key, seq, &Ok(b"{}".to_vec()));
    }
    fixture.pass(60_000);
    assert!(keys.iter().all(|key| fixture.frontend.is_finished(*key)));
}
