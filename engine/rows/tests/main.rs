//! What a user's machine sees. `logdrive-store` tests several ranges, both in memory and on disk.

#![allow(clippy::unwrap_used, reason = "the helpers of tests fail the test")]

mod spans;
mod upgrades;

use logdrive_rows::{Error, ErrorKind, Harness, Machine, RequestId, Rows, RowsMut, wire};

type Reply = Result<Vec<u8>, Error>;
type Step = fn(&mut RowsMut<'_>) -> Reply;

/// A command is the number of a step. A partition ends with the first slash.
struct Steps(Vec<Step>);

impl Machine for Steps {
    fn apply(&self, _: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Reply {
        self.0[usize::from(command[0])](rows)
    }

    fn query(&self, _: &[u8], key: &[u8], rows: &Rows<'_>) -> Reply {
        Ok(rows.get(key)?.unwrap_or_else(|| rows.time().to_string().into()))
    }

    fn partition<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        key.iter().position(|byte| *byte == b'/').map_or(key, |at| &key[..=at])
    }
}

fn text(rows: impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), Error>>) -> Reply {
    let rows = rows.map(|row| row.map(|(key, value)| [&key[..], b"=", &value].concat()));
    Ok(rows.collect::<Result<Vec<_>, _>>()?.join(&b' '))
}

fn fill(rows: &mut RowsMut<'_>) -> Reply {
    [b"u/a", b"u/c", b"u/e"].into_iter().try_for_each(|key| rows.put(key, b"old")).map(|()| Vec::new())
}

#[test]
fn command_reads_its_own_writes_in_order() {
    let mut harness =
        Harness::new(Steps(vec![fill, |rows| rows.put(b"u0", b"beyond").map(|()| Vec::new()), |rows| {
            rows.put(b"u/b", b"new")?;
            rows.put(b"u/c", b"new")?;
            rows.delete(b"u/e")?;
            assert_eq!((rows.get(b"u/c")?, rows.get(b"u/e")?), (Some(b"new".to_vec()), None));
            assert_eq!(text(rows.range(&b"u/b"[..]..b"u/c"))?, b"u/b=new");
            assert_eq!(text(rows.range(&b"u/c"[..]..=b"u/e"))?, b"u/c=new");
            assert_eq!(text(rows.range(&b"u/c"[..]..b"u/a"))?, b"");
            text(rows.range(..))
        }]));
    harness.write(b"u/", [0]).unwrap();
    harness.write(b"u0", [1]).unwrap();
    assert_eq!(harness.write(b"u/x", [2]).unwrap(), b"u/a=old u/b=new u/c=new");
    assert_eq!(harness.rows().len(), 4);
}

#[test]
fn error_undoes_the_command_and_keeps_its_text() {
    let mut harness =
        Harness::new(Steps(vec![|rows| fill(rows).and(Err(Error::rejected("sold out"))), |rows| {
            fill(rows).and(Err(Error::new(ErrorKind::Unknown, "é".repeat(9_000))))
        }]));
    let error = harness.write(b"u/", [0]).unwrap_err();
    assert_eq!((error.kind(), error.to_string()), (ErrorKind::Rejected, "sold out".to_owned()));
    let error = harness.write(b"u/", [1]).unwrap_err();
    assert_eq!((error.kind(), error.to_string()), (ErrorKind::Rejected, "é".repeat(2_048)));
    assert_eq!(harness.rows(), []);
}

#[test]
fn reaching_beyond_the_partition_or_a_limit_is_invalid() {
    let steps: Vec<Step> = vec![
        |rows| rows.put(b"v/a", b"").map(|()| Vec::new()),
        |rows| rows.delete(b"u").map(|()| Vec::new()),
        |rows| text(rows.range(&b"t"[..]..)),
        |rows| text(rows.range(&b"v"[..]..)),
        |rows| text(rows.range(..=&b"u0"[..])),
        |rows| text(rows.range(&b"u/".repeat(40_000)[..]..)),
        |rows| rows.put(&b"u/".repeat(wire::KEY_BYTES_MAX), b"").map(|()| Vec::new()),
        |rows| rows.put(b"u/", &vec![0; wire::VALUE_BYTES_MAX + 1]).map(|()| Vec::new()),
        |rows| (0..2).try_for_each(|_| rows.put(b"u/", &vec![0; wire::VALUE_BYTES_MAX])).map(|()| Vec::new()),
        |rows| fill(rows).map(|_| vec![0; wire::COMMAND_REPLY_BYTES_MAX + 1]),
    ];
    let mut harness = Harness::new(Steps(steps.clone()));
    for step in 0..steps.len() as u8 {
        assert_eq!(harness.write(b"u/a", [step]).unwrap_err().kind(), ErrorKind::Invalid, "step {step}");
    }
    assert_eq!(harness.read(b"u/a", b"v/a").unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(harness.rows(), []);
}

#[test]
fn key_without_a_partition_reaches_only_itself() {
    let mut harness = Harness::new(Steps(vec![|rows| text(rows.range(&b"u"[..]..)), fill]));
    for step in 0..2 {
        assert_eq!(harness.write(b"u", [step]).unwrap_err().kind(), ErrorKind::Invalid);
    }
}

#[test]
fn commands_and_queries_see_the_time() {
    let mut harness = Harness::new(Steps(vec![|rows| Ok(rows.time().to_string().into())]));
    harness.advance_time(40);
    assert_eq!(harness.write(b"u", [0]).unwrap(), b"40");
    harness.advance_time(2);
    assert_eq!(harness.read(b"u", b"u").unwrap(), b"42");
}

#[test]
fn request_id_survives_text_and_bytes() {
    let id = RequestId::from_parts(1_800_000_000_000, u128::MAX);
    assert_eq!((id.time_ms(), RequestId::from_bytes(id.to_bytes())), (1_800_000_000_000, id));
    assert_eq!(id.to_string().parse::<RequestId>().unwrap(), id);
    for bad in ["", "12", &"g".repeat(32), &format!("+{}", "0".repeat(31))] {
        assert_eq!(bad.parse::<RequestId>().unwrap_err().kind(), ErrorKind::Invalid);
    }
}

#[test]
fn feed_payloads_decode_to_their_changes() {
    let id = Some(RequestId::from_parts(7, 8));
    let (command, load) =
        (wire::encode_command(b"key", 3, id, b"body"), wire::encode_load(&[("a", "1"), ("b", "")]));
    let expected = wire::Command { key: b"key", version: 3, id, body: b"body" };
    assert_eq!(wire::decode_changes(&command).unwrap().1, [wire::Change::Command(expected)]);
    let rows = [(b"a", &b"1"[..]), (b"b", b"")].map(|(key, value)| wire::Change::Loaded { key, value });
    assert_eq!(wire::decode_changes(&load).unwrap().1, rows);
    assert_eq!([&command, &load].map(|payload| wire::needs_admin(payload)), [false, true]);
    assert!(wire::decode_changes(&load[..load.len() - 1]).is_err());
    for reply in [&b""[..], b"\x09text", b"\0\x01"] {
        assert_eq!(wire::decode_page(reply).unwrap_err().kind(), ErrorKind::Failed);
    }
}
