//! Testing a machine without a cluster.

use logdrive_api::{ApplyEntry, DiskMachine, Replies, write_time};
use logdrive_shard::{GroupId, LogIndex};

use crate::{Error, Machine, MemoryStore, RangeHandle, RowMachine, wire};

const IN_MEMORY: &str = "a store in memory does not fail";

/// Runs a [`Machine`] on rows in memory, with the rules and limits of a node.
///
/// ```
/// use logdrive_rows::{Error, ErrorKind, Harness, Machine, Rows, RowsMut};
///
/// /// Each key can be claimed once.
/// struct Claims;
///
/// impl Machine for Claims {
///     fn apply(&self, key: &[u8], owner: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
///         match rows.get(key)? {
///             Some(_) => Err(Error::rejected("it is taken")),
///             None => rows.put(key, owner).map(|()| Vec::new()),
///         }
///     }
///
///     fn query(&self, key: &[u8], _: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
///         Ok(rows.get(key)?.unwrap_or_default())
///     }
/// }
///
/// let mut claims = Harness::new(Claims);
/// claims.write(b"desk", b"ada")?;
/// assert_eq!(claims.write(b"desk", b"bob").unwrap_err().kind(), ErrorKind::Rejected);
/// assert_eq!(claims.read(b"desk", b"")?, b"ada");
/// # Ok::<(), Error>(())
/// ```
#[derive(Debug)]
pub struct Harness<M> {
    machine: RowMachine<M, MemoryStore>,
    range: RangeHandle,
    time_ms: u64,
}

impl<M: Machine> Harness<M> {
    /// Starts without rows, at time 0.
    pub fn new(machine: M) -> Harness<M> {
        let machine = RowMachine::new(MemoryStore::default(), machine);
        Harness { range: machine.open(GroupId(1)).expect(IN_MEMORY), machine, time_ms: 0 }
    }

    /// Moves the [time](crate::Rows::time) forward.
    pub fn advance_time(&mut self, by_ms: u64) {
        self.time_ms += by_ms;
    }

    /// Applies a command.
    pub fn write(&mut self, key: &[u8], command: impl AsRef<[u8]>) -> Result<Vec<u8>, Error> {
        let (mut payload, mut replies) =
            (wire::encode_command(key, M::VERSION, None, command.as_ref()), Replies::default());
        let place = self.machine.time_at(&payload).unwrap_or(wire::TIME_AT);
        write_time(&mut payload, place, self.time_ms);
        let entry = ApplyEntry {
            slot: 0,
            group: self.range.id,
            index: LogIndex(self.range.header.index + 1),
            payload: &payload,
        };
        self.machine.apply(&mut self.range, &[entry], &mut replies).expect(IN_MEMORY);
        self.machine.commit(&mut [&mut self.range], &[]).expect(IN_MEMORY);
        wire::decode_reply(replies.get(0).to_vec())
    }

    /// Answers a query.
    pub fn read(&self, key: &[u8], query: impl AsRef<[u8]>) -> Result<Vec<u8>, Error> {
        wire::decode_reply(self.ask(&wire::encode_query(key, M::VERSION, query.as_ref())))
    }

    /// All keys and values, in order.
    pub fn rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let (mut rows, mut next) = (Vec::new(), Some(Vec::new()));
        while let Some(from) = next {
            let page = wire::decode_page(&self.ask(&wire::encode_scan(&from, None, u32::MAX, u32::MAX)))
                .expect(IN_MEMORY);
            rows.extend(page.rows);
            next = page.next;
        }
        rows
    }

    fn ask(&self, request: &[u8]) -> Vec<u8> {
        let mut reply = Vec::new();
        self.machine.query_at(self.time_ms, &self.range, request, &mut reply).expect(IN_MEMORY);
        reply
    }
}
