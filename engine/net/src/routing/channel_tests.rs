use futures_lite::future::{block_on, poll_once};
use logdrive_shard::LogIndex;

use super::*;
use crate::api::PagePool;

/// Returns what was written, in reads of up to `step` bytes.
#[derive(Default)]
struct Echo {
    bytes: RefCell<Vec<u8>>,
    read: Cell<usize>,
    step: usize,
    writes: Cell<usize>,
    is_vectored: bool,
    /// Where the written slices began.
    addresses: RefCell<Vec<*const u8>>,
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

    fn is_write_vectored(&self) -> bool {
        self.is_vectored
    }

    fn write_vectored<'a>(&'a self, slices: &'a [IoSlice<'a>]) -> IoFuture<'a, usize> {
        self.addresses.borrow_mut().extend(slices.iter().map(|slice| slice.as_ptr()));
        let mut bytes = Vec::from_iter(slices.iter().map(|slice| &**slice)).concat();
        bytes.truncate(self.step);
        let count = bytes.len();
        Box::pin(async move { self.write_all(bytes).await.map(|()| count) })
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

fn answers(pool: &PagePool, sizes: &[usize]) -> Completions {
    let mut answers = Completions::default();
    for (token, &size) in (0..).zip(sizes) {
        let mut reply = vec![(size % 251) as u8; size];
        match pool.page_of(&mut reply) {
            Some(page) => answers.push_page(token, LogIndex(7), page),
            None => answers.push(token, if size == 0 { Err(Error::Denied) } else { Ok(LogIndex(7)) }, &reply),
        }
    }
    answers
}

fn flush(outbox: &Outbox, echo: &Echo) {
    let mut writer = Box::pin(outbox.write_to(echo, drop));
    while outbox.held_bytes() > 0 {
        assert!(block_on(poll_once(&mut writer)).is_none());
    }
}

#[test]
fn ready_answers_leave_in_one_send_without_a_copy_and_their_pages_return() {
    let (pool, outbox) = (PagePool::default(), Outbox::default());
    let echo = Echo { step: usize::MAX, is_vectored: true, ..Echo::default() };
    let mut answers = answers(&pool, &[&[50_000; 2][..], &[1_000; 100]].concat());
    let replies = Vec::from_iter(answers.iter().map(|(_, reply)| reply.as_ptr()));
    outbox.push_answers(&mut answers);
    assert!(outbox.held_bytes() >= 200_000);
    flush(&outbox, &echo);
    assert_eq!(echo.writes.get(), 1);
    assert!(replies.iter().all(|reply| echo.addresses.borrow().contains(reply)));
    let mut returned = Vec::new();
    pool.take_returned(&mut returned);
    assert_eq!(Vec::from_iter(returned.iter().map(Vec::as_ptr)), replies[..2]);
}

#[test]
fn answers_are_the_same_bytes_in_short_sends_and_without_slices() {
    for (step, is_vectored) in [(9_973, true), (usize::MAX, true), (usize::MAX, false)] {
        let (pool, outbox, copied) = (PagePool::default(), Outbox::default(), <Outbox>::default());
        let echo = Echo { step, is_vectored, ..Echo::default() };
        for sizes in [&[5, 9_000, 0, 700][..], &[1, 2 * WRITE_BYTES + 1, 20_000, 3], &[SLICE_BYTES_MIN; 500]]
        {
            let mut answers = answers(&pool, sizes);
            for (answer, reply) in answers.iter() {
                copied.push_answer(answer.token, answer.result.map(|index| (index, reply)));
            }
            outbox.push_answers(&mut answers);
        }
        flush(&outbox, &echo);
        assert!(echo.bytes == copied.bytes, "in steps of {step}");
    }
}
