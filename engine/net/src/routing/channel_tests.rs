use futures_lite::future::{block_on, poll_once};

use super::*;

/// Returns what was written, in reads of up to `step` bytes.
#[derive(Default)]
struct Echo {
    bytes: RefCell<Vec<u8>>,
    read: Cell<usize>,
    step: usize,
    writes: Cell<usize>,
}

impl Duplex for Echo {
    fn read<'a>(&'a self, buffer: &'a mut [u8]) -> IoFuture<'a, usize> {
        let rest = &self.bytes.borrow()[self.read.get()..];
        let count = rest.len().min(buffer.len()).min(self.step);
        buffer[..count].copy_from_slice(&rest[..count]);
        self.read.update(|read| read + count);
        Box::pin(async move { Ok(count) })
    }

    fn write_all(&self, bytes: Vec<u8>) -> IoFuture<'_, ()> {
        self.bytes.borrow_mut().extend(bytes);
        self.writes.update(|writes| writes + 1);
        Box::pin(async { Ok(()) })
    }
}

#[test]
fn waiting_messages_share_a_write_and_arrive_whole_in_reads_of_any_size() {
    let sizes = [0, 9, READ_BYTES, 1000, 3 * KEPT_BYTES_MAX, KEPT_BYTES_MAX - 22, 2 * KEPT_BYTES_MAX, 7];
    let sent = sizes.map(|len| Vec::from_iter((0..len).map(|at| (at % 251) as u8)));
    for step in [997, READ_BYTES, usize::MAX] {
        let (outbox, echo) = (<Outbox>::default(), Echo { step, ..Echo::default() });
        let mut writer = Box::pin(outbox.write_to(&echo, drop));
        // The first is alone, and waits for no other.
        for (writes, batch) in [(1, &sent[..1]), (2, &sent[1..])] {
            batch.iter().for_each(|data| outbox.push(&Message::Service { topic: 1 }, data));
            assert!(block_on(poll_once(&mut writer)).is_none());
            assert_eq!(echo.writes.get(), writes);
        }
        let mut received = Vec::new();
        let take = async |_, data: &[u8]| {
            received.push(data.to_vec());
            Ok(())
        };
        assert!(block_on(read_from(&echo, |_| Ok(()), take)).is_err());
        assert!(received == sent, "in steps of {step}");
    }
}
