//! Loads of sorted rows, and the splits that prepare for them.

use std::collections::{BTreeMap, BTreeSet};

use futures_timer::Delay;
use futures_util::{TryStreamExt, stream};
use logdrive_catalog::{Change, Command, Operation, Phase, Refusal};
use logdrive_formats::api::{Error as Reason, KeyRange};
use logdrive_rows::wire::{self, Loaded};
use logdrive_rows::{Error, ErrorKind};

use crate::Client;
use crate::client::RETRY_PAUSE;

/// The most entries of one load that are in flight, and their size.
const LOADS_MAX: usize = 8;
const LOAD_BYTES: usize = 512 << 10;
/// Such an entry waits behind the others, so it gets this many timeouts.
const LOAD_TIMEOUTS: u32 = 6;
/// The most splits in one request to the catalog.
const SPLITS_MAX: usize = 16;

impl Client {
    /// Stores rows in large batches, without your machine, and returns their number. Keys must ascend. It needs the admin right.
    ///
    /// It fails at a key that has another value already. After an error, some batches are stored, and repeating the whole load is safe.
    /// To spread the rows over the nodes from the start, call [`Client::split_at`] first.
    pub async fn load(
        &self,
        rows: impl IntoIterator<Item = (impl Into<Vec<u8>>, impl Into<Vec<u8>>)>,
    ) -> Result<u64, Error> {
        // With an adapter such as `map`, the compiler could not prove this future `Send` for borrowed rows.
        let mut rows = rows.into_iter();
        let mut take = || rows.next().map(|(key, value)| (key.into(), value.into()));
        let size = |(key, value): &(Vec<u8>, Vec<u8>)| wire::ROW_HEADER_BYTES + key.len() + value.len();
        let patient = self.with_timeout(self.timeout.saturating_mul(LOAD_TIMEOUTS));
        let mut loads = stream::FuturesUnordered::new();
        let (mut count, mut next) = (0, take());
        while next.is_some() {
            let (mut bytes, mut batch) = (0, Vec::new());
            while let Some(row) = next.take_if(|row| batch.is_empty() || bytes + size(row) <= LOAD_BYTES) {
                bytes += size(&row);
                batch.push(row);
                next = take();
            }
            count += batch.len() as u64;
            loads.push(patient.load_batch(batch));
            if loads.len() == LOADS_MAX {
                loads.try_next().await?;
            }
        }
        loads.try_collect::<()>().await.map(|()| count)
    }

    async fn load_batch(&self, batch: Vec<(Vec<u8>, Vec<u8>)>) -> Result<(), Error> {
        let mut parts = vec![&batch[..]];
        while let Some(part) = parts.pop() {
            let range = self.ranges()?.for_key(&part[0].0);
            let cut = match self
                .call(true, |deadline| range.propose_by(wire::encode_load(part), deadline))
                .await
            {
                // The cluster takes only smaller entries.
                Err(error) if error.kind() == ErrorKind::Invalid && part.len() > 1 => part.len() / 2,
                Err(error) if matches!(error.kind(), ErrorKind::Unknown | ErrorKind::Unavailable) => {
                    let key = part[0].0.escape_ascii();
                    let text = format_args!("the load stopped near \"{key}\", and can be repeated: {error}");
                    return Err(Error::new(ErrorKind::Unknown, text));
                }
                answer => match wire::decode_loaded(&answer?.reply)? {
                    Loaded::Cut(rows) if (1..part.len()).contains(&rows) => rows,
                    Loaded::Cut(_) => {
                        return Err(Error::new(ErrorKind::Failed, "a node has cut a load outside its rows"));
                    }
                    Loaded::All => continue,
                },
            };
            parts.extend([&part[cut..], &part[..cut]]);
        }
        Ok(())
    }

    /// Makes each key the first of a range, and waits for that. It needs the admin right. A key has at most 4 KiB (240 bytes below feature level 8), and must not
    /// lie inside a [partition](logdrive_rows::Machine::partition).
    ///
    /// Ranges that stay small and cold are merged again, after five minutes by default.
    pub async fn split_at(&self, keys: impl IntoIterator<Item = impl Into<Vec<u8>>>) -> Result<(), Error> {
        let mut keys = BTreeSet::from_iter(keys.into_iter().map(Into::into).filter(|key| !key.is_empty()));
        if let Some(key) = keys.iter().find(|key| KeyRange::is_reclaim(key)) {
            let (bytes, limit) = (key.len(), KeyRange::LONG_BOUND_BYTES_MAX.min(key.len() - 1));
            let text = format_args!("cannot split at a key of {bytes} bytes: use at most its first {limit}");
            return Err(Error::new(ErrorKind::Invalid, text));
        }
        let (mut deadline, mut begun) = (self.deadline(), Vec::new());
        while !keys.is_empty() {
            let left = keys.len();
            self.advance_splits(&mut keys, &mut begun).await?;
            deadline = if keys.len() < left { self.deadline() } else { deadline };
            if self.now() >= deadline {
                let text = format_args!(
                    "timed out with {left} splits to go, which may still happen: see `logdrive status`"
                );
                return Err(Error::new(ErrorKind::Unknown, text));
            }
            Delay::new(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Drops the keys that begin a range, and asks each idle range to split at the middle one of its keys.
    async fn advance_splits(
        &self,
        keys: &mut BTreeSet<Vec<u8>>,
        begun: &mut Vec<Operation>,
    ) -> Result<(), Error> {
        let (ranges, deadline) = (self.ranges()?, self.deadline());
        let catalog = match ranges.catalog_by(deadline).await {
            // A new cluster is still creating it.
            Err(failure) if failure.error == Reason::NoSuchGroup => return Ok(()),
            catalog => catalog.map_err(|failure| self.explain(failure))?,
        };
        for operation in catalog.operations.iter().filter(|it| begun.iter().any(|own| own.id == it.id)) {
            if let (Change::SplitAt { key, .. }, Phase::Failed(why)) = (&operation.change, &operation.phase) {
                let text = format_args!("cannot split at \"{}\": {why}", key.escape_ascii());
                return Err(Error::new(ErrorKind::Failed, text));
            }
        }
        let first = keys.first().cloned().unwrap_or_default();
        let listed = ranges.list_by(&first, deadline).await.map_err(|failure| self.explain(failure))?;
        let mut middles = BTreeMap::new();
        for (group, range) in listed.iter().filter_map(|range| Some((range.group, range.keys.as_ref()?))) {
            keys.remove(&*range.start);
            let inside =
                Vec::from_iter(keys.range(range.start.to_vec()..).take_while(|key| range.contains(key)));
            middles.extend(inside.get(inside.len() / 2).map(|key| (group, key[..].into())));
        }
        for operation in catalog.operations.iter().filter(|operation| !operation.has_ended()) {
            operation.change.group().and_then(|group| middles.remove(&group));
        }
        if middles.is_empty() {
            return Ok(());
        }
        let mut request =
            catalog.request(std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ()));
        request
            .changes
            .extend(middles.into_iter().take(SPLITS_MAX).map(|(group, key)| Change::SplitAt { group, key }));
        match ranges
            .submit_by(&Command::Request(request), deadline)
            .await
            .map_err(|failure| self.explain(failure))?
        {
            Ok(operations) => begun.extend(operations),
            // The ranges have changed since they were listed.
            Err(
                Refusal::Outdated { .. }
                | Refusal::InProgress { .. }
                | Refusal::NoSuchGroup { .. }
                | Refusal::BadKey { .. },
            ) => {}
            Err(refusal) => return Err(Error::new(ErrorKind::Failed, refusal)),
        }
        Ok(())
    }
}
