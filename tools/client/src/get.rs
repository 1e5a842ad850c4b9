//! Reading single rows.

use futures_util::{StreamExt, TryStreamExt, stream};
use logdrive_rows::{Error, wire};

use crate::Client;

/// The most gets of one call that are in flight.
const GETS_MAX: usize = 256;

impl Client {
    /// The value of a row. This reads it directly, without your machine, and a node answers from its cache if it can.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let key = key.as_ref();
        let range = self.ranges()?.for_key(key);
        let send = |deadline| range.read_with(self.reads, move || wire::encode_get(key), deadline);
        wire::decode_get(self.call(true, send).await?.reply)
    }

    /// The values of any number of rows, in the order of the keys. It ends at the first error, so a cluster that is down costs one timeout.
    ///
    /// It is no snapshot: each row is read at its own time. Use a query for rows that must agree.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Vec<u8>>>, Error> {
        let calls = Vec::from_iter(keys.into_iter().map(|key| self.get(key)));
        stream::iter(calls).buffered(GETS_MAX).try_collect().await
    }
}
