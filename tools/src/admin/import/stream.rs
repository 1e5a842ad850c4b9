//! Reads a stream as the commands that rebuild it, with its groups, consumers and pending entries.

use std::collections::BTreeMap;

use redis::{FromRedisValue, RedisResult, Value, cmd, from_redis_value, from_redis_value_ref};

use super::source::{ELEMENTS, Source};

/// The words of a command.
pub(super) type Step = Vec<Vec<u8>>;

/// A reply of XINFO.
type Info = BTreeMap<String, Value>;

/// Passes `write` the commands for a key in batches. Entries that are added meanwhile are left out.
pub(super) fn read<E: From<redis::RedisError>>(
    source: &mut Source,
    key: &[u8],
    mut write: impl FnMut(Vec<Step>) -> Result<(), E>,
) -> Result<(), E> {
    // The groups come first, so that none has read beyond the last entry.
    let groups: Vec<Info> = items(source.ask(cmd("XINFO").arg("GROUPS").arg(key))?)?;
    let stream: Info = source.ask(cmd("XINFO").arg("STREAM").arg(key))?;
    let last: Vec<u8> = field(&stream, "last-generated-id")?;
    // Only a group can create a stream without entries.
    write(vec![
        step(&[b"DEL", key]),
        step(&[b"XGROUP", b"CREATE", key, b"import", b"0", b"MKSTREAM"]),
        step(&[b"XGROUP", b"DESTROY", key, b"import"]),
    ])?;
    let mut from = Some("-".to_owned());
    while let Some(start) = from {
        let page = source.ask(cmd("XRANGE").arg(key).arg(start).arg(&last).arg("COUNT").arg(ELEMENTS))?;
        let entries: Vec<(String, Vec<Vec<u8>>)> = items(page)?;
        from = entries.last().and_then(|(id, _)| successor(id));
        let add = |(id, fields): (String, _)| [step(&[b"XADD", key, id.as_bytes()]), fields].concat();
        write(entries.into_iter().map(add).collect())?;
    }
    let counters = [("ENTRIESADDED", "entries-added"), ("MAXDELETEDID", "max-deleted-entry-id")];
    write(vec![[step(&[b"XSETID", key, &last]), options(&stream, &counters)].concat()])?;
    groups.iter().try_for_each(|group| read_group(source, key, group, &mut write))
}

fn read_group<E: From<redis::RedisError>>(
    source: &mut Source,
    key: &[u8],
    group: &Info,
    write: &mut impl FnMut(Vec<Step>) -> Result<(), E>,
) -> Result<(), E> {
    let (name, last): (Vec<u8>, Vec<u8>) = (field(group, "name")?, field(group, "last-delivered-id")?);
    let create = step(&[b"XGROUP", b"CREATE", key, &name, &last]);
    let mut steps = vec![[create, options(group, &[("ENTRIESREAD", "entries-read")])].concat()];
    for consumer in items::<Info>(source.ask(cmd("XINFO").arg("CONSUMERS").arg(key).arg(&name))?)? {
        steps.push(step(&[b"XGROUP", b"CREATECONSUMER", key, &name, &field::<Vec<u8>>(&consumer, "name")?]));
    }
    write(steps)?;
    let mut from = Some("-".to_owned());
    while let Some(start) = from {
        let page = source.ask(cmd("XPENDING").arg(key).arg(&name).arg(start).arg("+").arg(ELEMENTS))?;
        let pending: Vec<(String, Vec<u8>, String, String)> = items(page)?;
        from = pending.last().and_then(|(id, ..)| successor(id));
        let claim = |(id, consumer, idle, deliveries): (String, Vec<u8>, String, String)| {
            let options = ["0", &id, "IDLE", &idle, "RETRYCOUNT", &deliveries, "FORCE", "JUSTID"];
            [step(&[b"XCLAIM", key, &name, &consumer]), step(&options.map(str::as_bytes))].concat()
        };
        write(pending.into_iter().map(claim).collect())?;
    }
    Ok(())
}

fn step(words: &[&[u8]]) -> Step {
    words.iter().map(|word| word.to_vec()).collect()
}

fn items<T: FromRedisValue>(array: Vec<Value>) -> RedisResult<Vec<T>> {
    array.into_iter().map(|item| Ok(from_redis_value(item)?)).collect()
}

fn field<T: FromRedisValue>(info: &Info, name: &str) -> RedisResult<T> {
    Ok(from_redis_value_ref(info.get(name).unwrap_or(&Value::Nil))?)
}

/// Each option with the value of its field. Redis has these fields from version 7, and not always a value.
fn options(info: &Info, options: &[(&str, &str)]) -> Step {
    let with_value = |(option, name): &(&str, &str)| {
        Some([option.as_bytes().to_vec(), field::<String>(info, name).ok()?.into_bytes()])
    };
    options.iter().filter_map(with_value).flatten().collect()
}

/// The next possible id. Redis has exclusive ranges only from version 6.2.
fn successor(id: &str) -> Option<String> {
    let (time, number) = id.split_once('-')?;
    let (time, number): (u64, u64) = (time.parse().ok()?, number.parse().ok()?);
    let (time, number) =
        number.checked_add(1).map(|next| (time, next)).or(time.checked_add(1).map(|next| (next, 0)))?;
    Some(format!("{time}-{number}"))
}
