//! Testing a machine without a cluster.

use logdrive_api::{ApplyEntry, DiskMachine, Replies, write_time};
use logdrive_shard::{GroupId, LogIndex};

use crate::wire::spans::{Ask, Bounds, Part, SpanQuery, SpanWrite};
use crate::{Error, Machine, MemoryStore, RangeHandle, RowMachine, wire};

const IN_MEMORY: &str = "a store in memory does not fail";
/// The default of a node's `limits.payload_bytes`.
const PAYLOAD_BYTES: usize = 1 << 20;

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
    /// Ascending.
    ranges: Vec<RangeHandle>,
    last_group: u64,
    payload_bytes_max: usize,
    time_ms: u64,
}

impl<M: Machine> Harness<M> {
    /// Starts with one range without rows, at time 0.
    pub fn new(machine: M) -> Harness<M> {
        let machine = RowMachine::new(MemoryStore::default(), machine);
        let ranges = vec![machine.open(GroupId(1)).expect(IN_MEMORY)];
        Harness { machine, ranges, last_group: 1, payload_bytes_max: PAYLOAD_BYTES, time_ms: 0 }
    }

    /// Sets the largest request, as a node's `limits.payload_bytes` does. The default is 1 MiB.
    #[must_use]
    pub fn with_payload_bytes(self, payload_bytes_max: usize) -> Harness<M> {
        Harness { payload_bytes_max, ..self }
    }

    /// Moves the [time](crate::Rows::time) forward.
    pub fn advance_time(&mut self, by_ms: u64) {
        self.time_ms += by_ms;
    }

    /// Applies a command.
    pub fn write(&mut self, key: &[u8], command: impl AsRef<[u8]>) -> Result<Vec<u8>, Error> {
        self.propose(key, wire::encode_command(key, M::VERSION, None, command.as_ref()))
    }

    /// Answers a query.
    pub fn read(&self, key: &[u8], query: impl AsRef<[u8]>) -> Result<Vec<u8>, Error> {
        let request = self.admit(wire::encode_query(key, M::VERSION, query.as_ref()))?;
        wire::decode_reply(self.ask(key, &request))
    }

    /// Applies a command to [each part](Machine::apply_span) of a span, up to the first error. Returns their replies.
    pub fn write_span(
        &mut self,
        from: &[u8],
        end: Option<&[u8]>,
        command: impl AsRef<[u8]>,
    ) -> Result<Vec<Vec<u8>>, Error> {
        let (parts, command) =
            (self.parts(Ask::PartBounds, Bounds { from, end }, &[])?, Some(command.as_ref()));
        let entry = |bounds| SpanWrite { bounds, version: M::VERSION, id: None, command }.encode();
        parts.iter().map(|part| self.propose(&part.from, entry(part.bounds()))).collect()
    }

    /// Answers a query for each part of a span.
    pub fn read_span(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        query: impl AsRef<[u8]>,
    ) -> Result<Vec<Vec<u8>>, Error> {
        Ok(self
            .parts(Ask::Machine, Bounds { from, end }, query.as_ref())?
            .into_iter()
            .map(|part| part.data)
            .collect())
    }

    /// Makes a range begin at `key`, unless one does.
    pub fn split(&mut self, key: &[u8]) -> Result<(), Error> {
        let at = self.locate(key);
        let (machine, lower) = (&self.machine, &mut self.ranges[at]);
        if lower.header.keys.start() == key {
            return Ok(());
        }
        if !machine.accepts_split(lower, key) {
            let key = key.escape_ascii();
            return Err(Error::invalid(format_args!(
                "no range can begin at \"{key}\"; use a key of at most 4 KiB that divides no partition"
            )));
        }
        self.last_group += 1;
        let mut upper = machine.open(GroupId(self.last_group)).expect(IN_MEMORY);
        machine.fork(lower, &mut upper, key).expect(IN_MEMORY);
        machine.split(lower, upper.id, key).expect(IN_MEMORY);
        machine.commit(&mut [lower, &mut upper], &[]).expect(IN_MEMORY);
        self.ranges.insert(at + 1, upper);
        Ok(())
    }

    /// Undoes the split at `key`.
    pub fn merge(&mut self, key: &[u8]) -> Result<(), Error> {
        let at = self.locate(key);
        if at == 0 || self.ranges[at].header.keys.start() != key {
            return Err(Error::invalid(format_args!(
                "no two ranges meet at \"{}\"; split there first",
                key.escape_ascii()
            )));
        }
        let (machine, upper, lower) = (&self.machine, self.ranges.remove(at), &mut self.ranges[at - 1]);
        machine.merge(lower, upper.id, &crate::snapshot::in_place(&upper.header)).expect(IN_MEMORY);
        machine.commit(&mut [lower], &[]).and_then(|()| machine.destroy(upper.id)).expect(IN_MEMORY);
        Ok(())
    }

    /// Puts the range of `key` [in doubt](crate::Rows::doubt), as a recovery or restore does. It keeps its rows.
    pub fn recover(&mut self, key: &[u8]) {
        let at = self.locate(key);
        self.machine.refound(&mut self.ranges[at]).expect(IN_MEMORY);
        self.apply(key, wire::TIME_ENTRY.to_vec());
    }

    /// All keys and values, in order.
    pub fn rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let rows = self
            .ranges
            .iter()
            .flat_map(|range| range.view(self.machine.store()).rows(Bounds::of(&range.header.keys)));
        rows.collect::<Result<_, _>>().expect(IN_MEMORY)
    }

    fn locate(&self, key: &[u8]) -> usize {
        self.ranges.partition_point(|range| range.header.keys.start() <= key) - 1
    }

    fn admit(&self, request: Vec<u8>) -> Result<Vec<u8>, Error> {
        Error::check_size("a request", request.len(), self.payload_bytes_max).map(|()| request)
    }

    fn propose(&mut self, key: &[u8], payload: Vec<u8>) -> Result<Vec<u8>, Error> {
        wire::decode_reply(self.apply(key, self.admit(payload)?))
    }

    fn apply(&mut self, key: &[u8], mut payload: Vec<u8>) -> Vec<u8> {
        let (at, place) = (self.locate(key), self.machine.time_at(&payload).unwrap_or(wire::TIME_AT));
        write_time(&mut payload, place, self.time_ms);
        let (range, mut replies) = (&mut self.ranges[at], Replies::default());
        let entry = ApplyEntry {
            slot: 0,
            group: range.id,
            index: LogIndex(range.header.index + 1),
            payload: &payload,
        };
        self.machine.apply(range, &[entry], &mut replies).expect(IN_MEMORY);
        self.machine.commit(&mut [range], &[]).expect(IN_MEMORY);
        replies.get(0).to_vec()
    }

    fn parts(&self, ask: Ask, bounds: Bounds<'_>, body: &[u8]) -> Result<Vec<Part>, Error> {
        let (mut parts, mut next) = (Vec::new(), (!bounds.is_empty()).then(|| bounds.from.to_vec()));
        while let Some(from) = next {
            let query = SpanQuery {
                version: M::VERSION,
                body,
                ..SpanQuery::new(ask, Bounds { from: &from, ..bounds })
            };
            let part = wire::decode_part(&self.ask(&from, &self.admit(query.encode(&from))?))?;
            next = part.next(bounds.end);
            parts.push(part);
        }
        Ok(parts)
    }

    fn ask(&self, key: &[u8], request: &[u8]) -> Vec<u8> {
        let mut reply = Vec::new();
        self.machine
            .query_at(self.time_ms, &self.ranges[self.locate(key)], request, &mut reply)
            .expect(IN_MEMORY);
        reply
    }
}
