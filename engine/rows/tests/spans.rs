//! Descending order, spans, and machines that reach their whole range.

use logdrive_rows::{ErrorKind, Harness, Machine, Rows, RowsMut};

use crate::{Reply, Steps, fill, text};

#[test]
fn descending_order_and_deleted_spans_show_the_commands_own_writes() {
    let mut harness = Harness::new(Steps(vec![
        fill,
        |rows| rows.delete_range(..).and(rows.delete_range(&b"a"[..]..)).map(|()| Vec::new()),
        |rows| {
            [b"u/b", b"u/e", b"u/f"].into_iter().try_for_each(|key| rows.put(key, b"new"))?;
            assert_eq!(text(rows.range_rev(..&b"u/f"[..]))?, b"u/e=new u/c=old u/b=new u/a=old");
            rows.delete_range(&b"u/b"[..]..b"u/f")?;
            rows.put(b"u/d", b"last")?;
            assert_eq!((rows.get(b"u/c")?, rows.bounds()), (None, (&b"u/"[..], Some(&b"u0"[..]))));
            text(rows.range_rev(..))
        },
    ]));
    harness.write(b"u/", [0]).unwrap();
    assert_eq!(harness.write(b"u/", [1]).unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(harness.write(b"u/", [2]).unwrap(), b"u/f=new u/d=last u/a=old");
    assert_eq!(text(harness.rows().into_iter().map(Ok)).unwrap(), b"u/a=old u/d=last u/f=new");
}

#[test]
fn harness_refuses_what_a_node_refuses() {
    let mut harness = Harness::new(Steps(vec![fill, |rows| rows.raise(0, 1).map(|()| Vec::new())]));
    for error in [
        harness.write(b"u/", vec![0; 2_000_000]).unwrap_err(),
        harness.write(b"u/", [1]).unwrap_err(),
        harness.write_span(b"", None, [0]).unwrap_err(),
        harness.split(b"u/a").unwrap_err(),
        harness.merge(b"u/").unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    }
    harness.with_payload_bytes(4 << 20).write(b"u/", vec![0; 2_000_000]).unwrap();
}

/// A command writes as many rows of 300 KB as it says. The first byte of a key is its partition.
struct Bulky;

impl Machine for Bulky {
    fn apply(&self, key: &[u8], count: &[u8], rows: &mut RowsMut<'_>) -> Reply {
        (0..count[0]).try_for_each(|at| rows.put(&[key[0], at], &vec![0; 300_000])).map(|()| Vec::new())
    }

    fn query(&self, _: &[u8], query: &[u8], rows: &Rows<'_>) -> Reply {
        self.query_span(query, rows)
    }

    fn apply_span(&self, _: &[u8], rows: &mut RowsMut<'_>) -> Reply {
        let before = self.query_span(b"", rows);
        rows.delete_range(..).and(before)
    }

    fn query_span(&self, _: &[u8], rows: &Rows<'_>) -> Reply {
        rows.range(..).map(|row| Ok(row?.0[0])).collect()
    }

    fn partition<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        &key[..key.len().min(1)]
    }
}

#[test]
fn parts_end_at_ranges_and_divide_no_partition() {
    let mut harness = Harness::new(Bulky);
    for (key, count) in [(b"a", 1), (b"b", 2), (b"c", 6), (b"d", 1), (b"e", 1)] {
        harness.write(key, [count]).unwrap();
    }
    harness.split(b"e").unwrap();
    assert_eq!(harness.read_span(b"", None, "").unwrap().join(&b' '), b"abb cccccc d e");
    assert_eq!(harness.write_span(b"b", Some(b"d"), "").unwrap().join(&b' '), b"bb cccccc");
    harness.merge(b"e").unwrap();
    assert_eq!(harness.read_span(b"", None, "").unwrap(), [b"ade"]);
}

struct Layer;

impl Machine for Layer {
    const WHOLE_RANGE: bool = true;

    fn apply(&self, _: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Reply {
        match *command {
            [slot, to, key] => {
                rows.raise(slot.into(), to.into()).and(rows.put(&[key], b"")).map(|()| Vec::new())
            }
            _ => Ok(vec![rows.clear_doubt(0, u64::from_le_bytes(command.try_into().unwrap()))?.into()]),
        }
    }

    fn query(&self, _: &[u8], query: &[u8], rows: &Rows<'_>) -> Reply {
        match *query {
            [slot] => Ok(rows.doubt(slot.into())?.into_iter().flat_map(u64::to_le_bytes).collect()),
            _ => {
                Ok([format!("{} {} ", rows.number(0)?, rows.number(31)?).into(), text(rows.range(..))?]
                    .concat())
            }
        }
    }
}

#[test]
fn numbers_only_rise_through_splits_and_merges() {
    let mut harness = Harness::new(Layer);
    harness.write(b"a", [0, 5, b'z']).unwrap();
    harness.split(b"m").unwrap();
    for beyond in [[0, 9, b'm'], [32, 9, b'b']] {
        assert_eq!(harness.write(b"a", beyond).unwrap_err().kind(), ErrorKind::Invalid);
    }
    for (key, slot, to) in [(b'a', 0, 7), (b'z', 0, 1), (b'z', 31, 2)] {
        harness.write(&[key], [slot, to, key]).unwrap();
    }
    assert_eq!([b"b", b"n"].map(|key| harness.read(key, "").unwrap()), [b"7 0 a=", b"5 2 z="]);
    harness.merge(b"m").unwrap();
    assert_eq!(harness.read(b"", "").unwrap(), b"7 2 a= z=");
}

#[test]
fn doubt_is_passed_on_and_only_its_own_id_clears_it() {
    let mut harness = Harness::new(Layer);
    assert_eq!(harness.read(b"a", [0]).unwrap(), b"");
    harness.recover(b"a");
    let first = harness.read(b"a", [0]).unwrap();
    [b"g", b"m"].into_iter().for_each(|key| harness.split(key).unwrap());
    assert_eq!(harness.write(b"a", &first).unwrap(), [1]);
    assert_eq!([0, 1].map(|slot| harness.read(b"a", [slot]).unwrap()), [Vec::new(), first.clone()]);
    harness.merge(b"g").unwrap();
    assert_eq!(harness.read(b"a", [0]).unwrap(), first);
    harness.recover(b"m");
    let second = harness.read(b"m", [0]).unwrap();
    harness.merge(b"m").unwrap();
    let both = harness.read(b"a", [0]).unwrap();
    assert_eq!([first, second, both].map(|id| harness.write(b"a", id).unwrap()[0]), [0, 0, 1]);
}
