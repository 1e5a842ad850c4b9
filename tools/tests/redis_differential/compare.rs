//! Removes from a reply what two correct servers may answer differently: order, chance, time and internal layout.

use logdrive_testkit_processes::commands::Command;

use crate::redis_common::Reply;

/// The fields of XINFO that depend on the clock or on Redis's radix tree.
const FREE_FIELDS: [&str; 4] = ["radix-tree-keys", "radix-tree-nodes", "idle", "seen-time"];

pub(super) fn normalise(command: &Command, reply: &mut Reply) {
    let has = |word: &str| command.iter().any(|argument| argument == word);
    match (command[0].as_str(), &mut *reply) {
        (_, Reply::Error(_)) => {}
        ("HGETALL", reply) => sort(reply, 2),
        ("HKEYS" | "HVALS" | "SMEMBERS" | "SINTER" | "SUNION" | "SDIFF" | "KEYS", reply) => sort(reply, 1),
        ("PUBSUB", reply) if command[1].ends_with("CHANNELS") => sort(reply, 1),
        ("SCAN" | "SSCAN", Reply::Array(page)) => sort(&mut page[1], 1),
        ("HSCAN" | "ZSCAN", Reply::Array(page)) => sort(&mut page[1], 2),
        ("SPOP" | "SRANDMEMBER" | "HRANDFIELD" | "ZRANDMEMBER" | "TIME", reply) => keep_shape(reply),
        ("XADD", reply) if has("*") => keep_shape(reply),
        // The generated times are a million seconds apart.
        ("TTL", Reply::Integer(left @ 0..)) if *left < 10_000_000 => *left = (*left + 500_000) / 1_000_000,
        ("PTTL", Reply::Integer(left @ 0..)) if *left < 10_000_000_000 => {
            *left = (*left + 500_000_000) / 1_000_000_000
        }
        ("TTL" | "PTTL", Reply::Integer(left @ 0..)) => *left = left.ilog10().into(),
        ("EXPIRETIME", Reply::Integer(end @ 0..5_000_000_000)) => *end = 0,
        ("PEXPIRETIME", Reply::Integer(end @ 0..5_000_000_000_000)) => *end = 0,
        ("XPENDING", Reply::Array(entries)) if command.len() > 3 => {
            entries.iter_mut().for_each(|entry| items(entry)[2] = Reply::Nil);
        }
        ("XINFO", reply) => blank_free_fields(reply),
        _ => {}
    }
    if command[0].starts_with('Z') || command[0].starts_with("BZ") {
        drop_sign_of_zero(reply);
    }
}

/// A sorted set stores -0 as 0.
fn drop_sign_of_zero(reply: &mut Reply) {
    match reply {
        Reply::Bulk(score) if score == b"-0" => _ = score.remove(0),
        Reply::Double(score) if score == "-0" => _ = score.remove(0),
        _ => items(reply).iter_mut().for_each(drop_sign_of_zero),
    }
}

fn items(reply: &mut Reply) -> &mut [Reply] {
    match reply {
        Reply::Array(items) | Reply::Set(items) => items,
        _ => &mut [],
    }
}

/// Sorts runs of `len` items.
pub(super) fn sort(reply: &mut Reply, len: usize) {
    if let Reply::Map(pairs) = reply {
        return pairs.sort_by_cached_key(|pair| format!("{pair:?}"));
    }
    let mut runs: Vec<Vec<Reply>> = items(reply).chunks(len).map(<[Reply]>::to_vec).collect();
    runs.sort_by_cached_key(|run| format!("{run:?}"));
    items(reply).clone_from_slice(&runs.concat());
}

fn keep_shape(reply: &mut Reply) {
    match reply {
        Reply::Bulk(bytes) => bytes.clear(),
        Reply::Double(text) => text.clear(),
        _ => items(reply).iter_mut().for_each(keep_shape),
    }
}

fn blank_free_fields(reply: &mut Reply) {
    let is_free = |name: &Reply| FREE_FIELDS.iter().any(|field| *name == Reply::bulk(field));
    match reply {
        // The time of a delivery. An id would be text.
        Reply::Integer(time @ 1_000_000_000_000..) => *time = 0,
        Reply::Map(pairs) => {
            for (name, value) in pairs {
                if is_free(name) { *value = Reply::Nil } else { blank_free_fields(value) }
            }
        }
        _ => {
            let items = items(reply);
            for at in 0..items.len() {
                if at > 0 && is_free(&items[at - 1]) {
                    items[at] = Reply::Nil
                } else {
                    blank_free_fields(&mut items[at])
                }
            }
        }
    }
}
