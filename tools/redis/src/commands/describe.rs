//! The replies to COMMAND and its subcommands.

use crate::resp::reply::Writer;
use crate::table::{ALL, Command, find};

/// `COMMAND` and `COMMAND INFO`: one element per command; null for an unknown one.
pub(crate) fn write_infos<'n>(
    writer: &mut Writer<'_>,
    names: Option<impl ExactSizeIterator<Item = &'n [u8]>>,
) {
    let Some(names) = names else {
        writer.array(ALL.len());
        ALL.iter().for_each(|command| write_info(writer, command));
        return;
    };
    writer.array(names.len());
    for name in names {
        match find(name) {
            Some(command) => write_info(writer, command),
            None => writer.null(),
        }
    }
}

/// `COMMAND DOCS`: a map of the commands asked for, all if none is named; unknown ones are left out.
pub(crate) fn write_docs<'n>(writer: &mut Writer<'_>, names: impl ExactSizeIterator<Item = &'n [u8]>) {
    let commands: Vec<&Command> =
        if names.len() == 0 { ALL.iter().collect() } else { names.filter_map(find).collect() };
    writer.map(commands.len());
    for command in commands {
        writer.bulk(command.name);
        writer.map(3);
        for (field, value) in
            [("summary", command.summary), ("since", command.since), ("group", command.family.name)]
        {
            writer.bulk(field);
            writer.bulk(value);
        }
    }
}

fn write_info(writer: &mut Writer<'_>, command: &Command) {
    writer.array(10);
    writer.bulk(command.name);
    writer.integer(command.arity);
    let has_counted = command.keys.is_some_and(|keys| keys.counted_at.is_some());
    let has_streams = command.stream_list().is_some();
    let movable = (has_counted || has_streams).then_some("movablekeys");
    write_names(writer, &command.flag_names().chain(movable).collect::<Vec<_>>());
    let (first, last, step) = command.keys.map_or((0, 0, 0), |keys| (keys.first, keys.last, keys.step));
    for position in [first, last, step] {
        writer.integer(position);
    }
    write_names(writer, &command.categories());
    writer.set(command.tips.len());
    command.tips.iter().for_each(|tip| writer.bulk(tip));
    let specs = command.keys.map_or(0, |keys| usize::from(keys.first > 0) + usize::from(has_counted));
    writer.set(specs + usize::from(has_streams));
    if let Some(keys) = command.keys {
        if keys.first > 0 {
            // In a key spec, the last key is relative to the first.
            let last = if keys.last < 0 { keys.last } else { keys.last - keys.first };
            let range = [("lastkey", last), ("keystep", keys.step), ("limit", 0)];
            write_key_spec(writer, keys.access, Start::Index(keys.first), "range", range);
        }
        if let Some(at) = keys.counted_at {
            let count = [("keynumidx", 0), ("firstkey", 1), ("keystep", 1)];
            write_key_spec(writer, keys.access, Start::Index(at as i64), "keynum", count);
        }
        if has_streams {
            // The first half of what follows. XREADGROUP's group and consumer might be called STREAMS.
            let start = Start::Keyword("STREAMS", if command.is_write() { 4 } else { 1 });
            write_key_spec(
                writer,
                keys.access,
                start,
                "range",
                [("lastkey", -1), ("keystep", 1), ("limit", 2)],
            );
        }
    }
    // Subcommands.
    writer.set(0);
}

fn write_names(writer: &mut Writer<'_>, names: &[&str]) {
    writer.set(names.len());
    names.iter().for_each(|name| writer.simple(name));
}

/// Where a command's keys start.
enum Start {
    Index(i64),
    /// After a word, which is searched for from this argument on.
    Keyword(&'static str, i64),
}

/// Writes a key spec: the argument at which the keys start, and whether a range or a count delimits them.
fn write_key_spec(
    writer: &mut Writer<'_>,
    access: &[&str],
    start: Start,
    way: &str,
    numbers: [(&str, i64); 3],
) {
    writer.map(3);
    writer.bulk("flags");
    write_names(writer, access);
    writer.bulk("begin_search");
    writer.map(2);
    writer.bulk("type");
    match start {
        Start::Index(index) => {
            ["index", "spec"].iter().for_each(|text| writer.bulk(text));
            writer.map(1);
            writer.bulk("index");
            writer.integer(index);
        }
        Start::Keyword(word, from) => {
            ["keyword", "spec"].iter().for_each(|text| writer.bulk(text));
            writer.map(2);
            ["keyword", word, "startfrom"].iter().for_each(|text| writer.bulk(text));
            writer.integer(from);
        }
    }
    writer.bulk("find_keys");
    writer.map(2);
    writer.bulk("type");
    writer.bulk(way);
    writer.bulk("spec");
    writer.map(3);
    for (field, value) in numbers {
        writer.bulk(field);
        writer.integer(value);
    }
}

#[cfg(test)]
mod tests {
    use sha1::{Digest, Sha1};

    use super::*;
    use crate::resp::reply::Protocol;

    /// Clients route by these replies. Rows that are added at the end of the table do not affect the digest.
    #[test]
    fn existing_commands_keep_their_descriptions() {
        let names = || ALL[..194].iter().map(|command| command.name.as_bytes());
        let mut replies = Vec::new();
        write_infos(&mut Writer::new(&mut replies, Protocol::Resp2), Some(names()));
        write_docs(&mut Writer::new(&mut replies, Protocol::Resp2), names());
        assert_eq!(format!("{:x}", Sha1::digest(&replies)), "7f2a68b3cc96a57ab3daf094545e76a1cf8d2406");
    }
}
