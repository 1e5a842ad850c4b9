//! Replies to the expiry commands and to the others of the same feature level. The texts match Redis 7.0.15.

use crate::fake::{check, fixture};

#[test]
fn expiry_commands_answer_as_redis() {
    check(&[
        ("SET k v EX 10", "+OK~"),
        ("TTL k", ":10~"),
        ("PTTL k", ":10000~"),
        ("SET k v KEEPTTL", "+OK~"),
        ("TTL k", ":10~"),
        ("SET k v", "+OK~"),
        ("TTL k", ":-1~"),
        ("SET k w PX 1500 XX GET", "$1~v~"),
        ("TTL k", ":2~"),
        ("PEXPIRETIME k", ":1767225601500~"),
        ("EXPIRETIME k", ":1767225602~"),
        ("SET k v EXAT 1767225700", "+OK~"),
        ("TTL k", ":100~"),
        ("SET k v PXAT 1767225700500 NX", "$-1~"),
        ("SET k v PXAT 1", "+OK~"),
        ("EXISTS k", ":0~"),
        ("SET k v EX 0", "-ERR invalid expire time in 'set' command~"),
        ("SET k v PX -5", "-ERR invalid expire time in 'set' command~"),
        ("SET k v EX 9223372036854775807", "-ERR invalid expire time in 'set' command~"),
        ("SET k v PX 9223372036854775807", "-ERR invalid expire time in 'set' command~"),
        ("SET k v EX x", "-ERR value is not an integer or out of range~"),
        ("SET k v EX", "-ERR syntax error~"),
        ("SET k v EX 1 PX 1", "-ERR syntax error~"),
        ("SET k v EX 1 KEEPTTL", "-ERR syntax error~"),
        ("SET k v KEEPTTL EX 1", "-ERR syntax error~"),
        ("SETEX k 20 v", "+OK~"),
        ("SETEX k 0 v", "-ERR invalid expire time in 'setex' command~"),
        ("PSETEX k -1 v", "-ERR invalid expire time in 'psetex' command~"),
        ("PSETEX k 20000 v", "+OK~"),
        ("TTL k", ":20~"),
        ("GETEX k", "$1~v~"),
        ("GETEX k PERSIST", "$1~v~"),
        ("TTL k", ":-1~"),
        ("GETEX k EX 30", "$1~v~"),
        ("TTL k", ":30~"),
        ("GETEX k EX 0", "-ERR invalid expire time in 'getex' command~"),
        ("GETEX k KEEPTTL", "-ERR syntax error~"),
        ("GETEX k PERSIST EX 1", "-ERR syntax error~"),
        ("GETEX none EX 30", "$-1~"),
        ("EXPIRE k 40 NX", ":0~"),
        ("EXPIRE k 40 GT", ":1~"),
        ("EXPIRE k 50 LT", ":0~"),
        ("PEXPIRE k 5000 XX LT", ":1~"),
        ("TTL k", ":5~"),
        ("PERSIST k", ":1~"),
        ("PERSIST k", ":0~"),
        ("EXPIRE k 40 GT", ":0~"),
        ("EXPIRE k 40 LT", ":1~"),
        ("EXPIRE k 40 NX XX", "-ERR NX and XX, GT or LT options at the same time are not compatible~"),
        ("EXPIRE k 40 GT LT", "-ERR GT and LT options at the same time are not compatible~"),
        ("EXPIRE k 40 foo", "-ERR Unsupported option foo~"),
        ("EXPIRE k x", "-ERR value is not an integer or out of range~"),
        ("EXPIRE k 9223372036854775807", "-ERR invalid expire time in 'expire' command~"),
        ("PEXPIRE k 9223372036854775807", "-ERR invalid expire time in 'pexpire' command~"),
        ("EXPIREAT k 1767225800", ":1~"),
        ("TTL k", ":200~"),
        ("PEXPIREAT k 1767225800000", ":1~"),
        ("EXPIRE none 1", ":0~"),
        ("EXPIRE k -1", ":1~"),
        ("GET k", "$-1~"),
        ("GETDEL k", "$-1~"),
        ("EXPIRE k", "-ERR wrong number of arguments for 'expire' command~"),
    ]);
}

#[test]
fn commands_that_build_strings_answer_as_redis() {
    check(&[
        ("APPEND s Hello", ":5~"),
        ("APPEND s \" World\"", ":11~"),
        ("SETRANGE s 6 Redis", ":11~"),
        ("GET s", "$11~Hello Redis~"),
        ("SETRANGE s 12 !", ":13~"),
        ("GETRANGE s 10 -1", "$3~s\0!~"),
        ("SETRANGE s -1 x", "-ERR offset is out of range~"),
        ("SETRANGE s x x", "-ERR value is not an integer or out of range~"),
        ("SETRANGE s 536870912 x", "-ERR string exceeds maximum allowed size (proto-max-bulk-len)~"),
        ("SETRANGE none 5 \"\"", ":0~"),
        ("EXISTS none", ":0~"),
        ("GETDEL s", "$13~Hello Redis\0!~"),
        ("GETDEL s", "$-1~"),
        ("SET f 10.50", "+OK~"),
        ("INCRBYFLOAT f 0.1", "$4~10.6~"),
        ("INCRBYFLOAT f -5", "$3~5.6~"),
        ("SET f 5.0e3", "+OK~"),
        ("INCRBYFLOAT f 2.0e2", "$4~5200~"),
        ("INCRBYFLOAT f x", "-ERR value is not a valid float~"),
        ("MSETNX {a}1 x {a}2 y", ":1~"),
        ("MSETNX {a}2 x {a}3 y", ":0~"),
        ("MGET {a}1 {a}2 {a}3", "*3~$1~x~$1~y~$-1~"),
        ("MSETNX {a}2 x {a}3", "-ERR wrong number of arguments for 'msetnx' command~"),
        ("MSETNX a x b y", "-CROSSSLOT Keys in request don't hash to the same slot~"),
    ]);
}

#[test]
fn keys_expire_as_time_passes() {
    let (mut fixture, key) = fixture();
    assert_eq!(fixture.ask(key, "SET lock me NX PX 30"), "+OK\r\n");
    assert_eq!(fixture.ask(key, "SET lock you NX PX 30"), "$-1\r\n");
    fixture.pass(29);
    assert_eq!(fixture.ask(key, "PTTL lock"), ":1\r\n");
    fixture.pass(1);
    assert_eq!(fixture.ask(key, "GET lock"), "$-1\r\n");
    assert_eq!(fixture.ask(key, "SET lock you NX PX 30"), "+OK\r\n");
}

#[test]
fn level_1_cluster_keeps_old_commands_and_suggests_upgrade() {
    let (mut fixture, key) = fixture();
    fixture.is_old();
    for line in ["SET k v", "SET k v KEEPTTL", "MSET k v"] {
        assert_eq!(fixture.ask(key, line), "+OK\r\n");
    }
    assert_eq!(fixture.ask(key, "PERSIST k"), ":0\r\n");
    assert_eq!(fixture.ask(key, "TTL k"), ":-1\r\n");
    assert_eq!(fixture.ask(key, "INCR n"), ":1\r\n");
    for line in ["SET k v EX 1", "SETEX k 1 v", "EXPIRE k 1", "APPEND k v", "FLUSHALL", "GETDEL k", "GETEX k"]
    {
        let answer = fixture.ask(key, line);
        assert!(
            answer.starts_with("-ERR ") && answer.contains("logdrive cluster upgrade"),
            "{line}: {answer}"
        );
    }
    assert_eq!(fixture.ask(key, "GET k"), "$1\r\nv\r\n");
}
