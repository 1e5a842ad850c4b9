//! Reading rows in order.

use logdrive_rows::Error;
use logdrive_rows::wire::spans::{Ask, Bounds, SpanQuery};
use logdrive_rows::wire::{self, LentPage};

use crate::Client;

/// The most rows in one request, and the size at which it ends.
const PAGE_ROWS_MAX: usize = 1_024;
const PAGE_BYTES: u32 = 1 << 20;

/// The rows of a span of keys, from [`Client::scan`]. It returns each key at most once, in order, whatever is split or merged meanwhile.
///
/// It is no snapshot: each page of up to 1,024 rows is read at its own time.
#[derive(Debug)]
#[must_use]
pub struct Scan {
    client: Client,
    page: LentPage,
    /// The keys of the further pages. `from` is `None` after the last.
    from: Option<Vec<u8>>,
    end: Option<Vec<u8>>,
    rows_left: usize,
    is_descending: bool,
    has_values: bool,
}

impl Client {
    /// The rows from `from` up to but not including `end`. This reads them directly, without your machine.
    pub fn scan(&self, from: impl AsRef<[u8]>, end: Option<&[u8]>) -> Scan {
        let from = Some(from.as_ref().to_vec());
        Scan {
            client: self.clone(),
            page: Default::default(),
            from,
            end: end.map(<[u8]>::to_vec),
            rows_left: usize::MAX,
            is_descending: false,
            has_values: true,
        }
    }
}

impl Scan {
    /// Fetches no more than this many rows.
    pub fn limit(self, rows: usize) -> Scan {
        Scan { rows_left: rows, ..self }
    }

    /// Returns the highest key first. Call it before the first row. Like `keys_only`, it needs nodes later than 0.1.3.
    pub fn rev(self) -> Scan {
        Scan { is_descending: true, ..self }
    }

    /// Leaves the values on the nodes, and returns empty ones.
    pub fn keys_only(self) -> Scan {
        Scan { has_values: false, ..self }
    }

    /// The next key and value; `None` at the end. After an error, or if the future is dropped, the scan stays where it was.
    pub async fn next(&mut self) -> Result<Option<(Vec<u8>, Vec<u8>)>, Error> {
        Ok(self.next_ref().await?.map(|(key, value)| (key.to_vec(), value.to_vec())))
    }

    /// Like [`Scan::next`], without copying the row out of its page.
    pub async fn next_ref(&mut self) -> Result<Option<(&[u8], &[u8])>, Error> {
        while self.page.rows_left == 0
            && let Some(bounds) = self.rest()
        {
            self.page = LentPage::decode(Box::pin(self.fetch(bounds)).await?)?;
            self.rows_left = self.rows_left.saturating_sub(self.page.rows_left);
            match self.page.next.take() {
                Some(end) if self.is_descending => self.end = Some(end),
                from => self.from = from,
            }
        }
        Ok(self.page.next_row())
    }

    fn rest(&self) -> Option<Bounds<'_>> {
        Some(Bounds { from: self.from.as_deref()?, end: self.end.as_deref() })
            .filter(|rest| !rest.is_empty() && self.rows_left > 0)
    }

    async fn fetch(&self, bounds: Bounds<'_>) -> Result<Vec<u8>, Error> {
        let (client, rows_max) = (&self.client, self.rows_left.min(PAGE_ROWS_MAX) as u32);
        let (ask, key) = match (self.is_descending, self.has_values) {
            (true, true) => (Ask::LastRows, bounds.short_key_of_last_range()),
            (true, false) => (Ask::LastKeys, bounds.short_key_of_last_range()),
            (false, false) => (Ask::Keys, bounds.from.to_vec()),
            (false, true) => {
                let range = client.ranges()?.for_key(bounds.from);
                let query = || wire::encode_scan(bounds.from, bounds.end, rows_max, PAGE_BYTES);
                return Ok(client
                    .call(true, |deadline| range.read_with(client.reads, query, deadline))
                    .await?
                    .reply);
            }
        };
        let query = SpanQuery { rows_max, ..SpanQuery::new(ask, bounds) };
        let reply = client.ask_span(&key, client.reads, query).await?;
        if reply.get(1..) == Some(wire::NOT_LAST_RANGE.as_bytes()) {
            return client.ask_span(&bounds.key_of_last_range(), client.reads, query).await;
        }
        Ok(reply)
    }
}
