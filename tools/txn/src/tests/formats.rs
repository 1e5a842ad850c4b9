//! The bytes of `FORMAT.md`, and requests that no client sends.

use logdrive_db::{Error, Harness, Machine, Rows, RowsMut};
use logdrive_random::Random;

use crate::format::codec::Codec;
use crate::format::requests::{Answer, Operation, Reply};
use crate::{TransactionId, Versions};

#[test]
fn requests_and_rows_keep_their_bytes() {
    let mut harness = Harness::new(Versions::new().0);
    let steps: [(&[u8], &[u8]); 3] = [
        // Transaction (0, 0, 9, 1) locks "a" with the value "x", for 3,000 ms.
        (b"\x01\x01\0\0\x01a\x04\0\0\x09\x01\0\0\x09\x01\xb8\x17\0\x01x", b"\x01\0\0\x01\0"),
        // It takes number 1, commits and unlocks.
        (
            b"\x01\x02\0\x01\x02\0\x05\0\0\x09\x01\x01\x01\0\x01a\x05\0\0\x09\x01\0\x01",
            b"\x01\0\0\x03\x02\x01\x05\0\x01\0",
        ),
        // Transaction (0, 1, 9, 2) locks it for a delete.
        (b"\x01\x01\0\0\x01a\x04\0\x01\x09\x02\0\x01\x09\x02\xb8\x17\x01", b"\x01\0\0\x01\0"),
    ];
    for (request, reply) in steps {
        assert_eq!(harness.write(b"", request).unwrap(), reply);
    }
    let rows: [(&[u8], &[u8]); 3] = [
        (b"0/c", b"\x01\x01\0\0\0\0\0\0\0\0\0"),
        (b"0/ka\0\x01", b"\x01\x01\x01\x01x\0\0\0\x01\0\x01\x09\x02\0\x01\x09\x02\xb8\x17\0\x01\0\0"),
        (b"0/o1\0\0\0\0\0\0\0\0\x09\x01", b"\x01\0\x01"),
    ];
    assert_eq!(harness.rows(), rows.map(|(row, value)| (row.to_vec(), value.to_vec())));
}

#[test]
fn later_formats_are_not_guessed_at() {
    assert_eq!(Versions::new().0.version_of(b"\x02\x01\0"), None);
    assert_eq!(Reply::decode(b"\x01\0\0\x01\x09").unwrap().answers, [Answer::Conflict]);
    assert_eq!(Reply::decode(b"\x01\0\0\x01\x63"), None);
    let id = TransactionId { domain: 1, start: 2, client: 3, sequence: 0x45 }.to_string();
    assert!((0..id.len()).all(|len| id[..len].parse::<TransactionId>().is_err()));
}

#[test]
fn random_requests_are_answered_or_rejected() {
    let (mut harness, mut random, mut answered) = (Harness::new(Versions::new().0), Random::new(0), 0);
    for _ in 0..10_000 {
        let mut bytes = Vec::new();
        (0..24).for_each(|_| random.pick(&[0, 0, 0, 1, 1, 1, 2, 3, 4, 5, 6, 7, 8, u64::MAX]).put(&mut bytes));
        let mut request = vec![1, 0, 0];
        match Operation::take(&mut &bytes[..]) {
            Some(operation) => {
                request[1] = operation.class() as u8;
                operation.put(&mut request);
            }
            None => request.extend(bytes),
        }
        for result in [harness.read(b"", &request), harness.write(b"", &request)] {
            match result {
                Ok(reply) => answered += Reply::decode(&reply).unwrap().answers.len(),
                Err(error) => assert_eq!(error.kind(), logdrive_db::ErrorKind::Rejected, "{error}"),
            }
        }
    }
    assert!(answered > 2_000, "{answered}");
}

/// The empty command writes a row as a later release might.
struct Later(Versions);

impl Machine for Later {
    const WHOLE_RANGE: bool = true;

    fn apply(&self, row: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        if command.is_empty() {
            rows.put(row, b"\x02").map(|()| Vec::new())
        } else {
            self.0.apply(row, command, rows)
        }
    }

    fn query(&self, row: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        self.0.query(row, query, rows)
    }
}

#[test]
fn head_of_a_later_format_is_left_alone() {
    let (mut harness, head) = (Harness::new(Later(Versions::new().0)), b"0/ka\0\x01");
    harness.write(head, b"").unwrap();
    let lock = &b"\x01\x01\0\0\x01a\x04\0\0\x09\x01\0\0\x09\x01\xb8\x17\x01"[..];
    let (unlock, prune) = (b"\x01\x02\0\0\x01a\x05\0\0\x09\x01\x01", b"\x01\x03\0\0\x01a\x08");
    for request in [lock, unlock, prune] {
        assert_eq!(
            Reply::decode(&harness.write(head, request).unwrap()).unwrap().answers,
            [Answer::Unreadable]
        );
    }
    assert_eq!(harness.rows(), [(head.to_vec(), vec![2])]);
}
