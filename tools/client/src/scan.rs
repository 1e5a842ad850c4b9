//! Reading rows in order.

use logdrive_rows::{Error, wire};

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
    page: wire::LentPage,
    /// Where the next page begins.
    from: Option<Vec<u8>>,
    end: Option<Vec<u8>>,
    rows_left: usize,
}

impl Client {
    /// The rows from `from` up to but not including `end`. This reads them directly, without your machine.
    pub fn scan(&self, from: impl AsRef<[u8]>, end: Option<&[u8]>) -> Scan {
        let from = Some(from.as_ref().to_vec()).filter(|from| end.is_none_or(|end| **from < *end));
        Scan {
            client: self.clone(),
            page: Default::default(),
            from,
            end: end.map(<[u8]>::to_vec),
            rows_left: usize::MAX,
        }
    }
}

impl Scan {
    /// Fetches no more than this many rows.
    pub fn limit(self, rows: usize) -> Scan {
        Scan { rows_left: rows, ..self }
    }

    /// The next key and value; `None` at the end. After an error, or if the future is dropped, the scan stays where it was.
    pub async fn next(&mut self) -> Result<Option<(Vec<u8>, Vec<u8>)>, Error> {
        Ok(self.next_ref().await?.map(|(key, value)| (key.to_vec(), value.to_vec())))
    }

    /// Like [`Scan::next`], but it lends the row from its page, without a copy or an allocation.
    pub async fn next_ref(&mut self) -> Result<Option<(&[u8], &[u8])>, Error> {
        while self.page.rows_left == 0
            && let Some(from) = self.from.as_deref().filter(|_| self.rows_left > 0)
        {
            let (range, rows) =
                (self.client.ranges()?.for_key(from), self.rows_left.min(PAGE_ROWS_MAX) as u32);
            let query = || wire::encode_scan(from, self.end.as_deref(), rows, PAGE_BYTES);
            let answer = self
                .client
                .call(true, |deadline| range.read_by(self.client.reads, query(), deadline))
                .await?;
            self.page = wire::LentPage::decode(answer.reply)?;
            self.rows_left = self.rows_left.saturating_sub(self.page.rows_left);
            self.from = self.page.next.take();
        }
        Ok(self.page.next_row())
    }
}
