//! One group's state machine: the shared state. A checksum has its snapshots in the node's log, and a map in a file.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use peer_common::{Digest, State, save_snapshot};

use crate::types::{Types, lock};
use crate::writer::Writer;

pub(crate) type Snapshot = SnapshotOf<Types, Bytes>;

#[derive(Clone)]
pub(crate) struct Machine {
    inner: Arc<Mutex<Inner>>,
    writer: Writer,
    /// For a map: the node's directory and the group.
    file: Option<(Arc<Path>, usize)>,
}

#[derive(Default)]
struct Inner {
    applied: SnapshotMetaOf<Types>,
    state: State,
    snapshot: Option<Snapshot>,
}

impl Machine {
    pub(crate) fn new(state: State, writer: Writer, directory: Arc<Path>, group: usize) -> Machine {
        let file = state.has_keys().then_some((directory, group));
        Machine { inner: Arc::new(Mutex::new(Inner { state, ..Inner::default() })), writer, file }
    }

    pub(crate) fn digest(&self) -> Digest {
        lock(&self.inner).state.digest()
    }

    async fn save(&self, snapshot: Snapshot) -> io::Result<Snapshot> {
        let mut bytes = snapshot.snapshot.clone();
        if let Some((directory, group)) = self.file.clone() {
            let bytes = std::mem::take(&mut bytes);
            tokio::task::spawn_blocking(move || save_snapshot(&directory, group, &bytes)).await??;
        }
        self.writer.save("snapshot", &(&snapshot.meta, bytes)).await?;
        lock(&self.inner).snapshot = Some(snapshot.clone());
        Ok(snapshot)
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshot = {
            let inner = lock(&self.inner);
            Snapshot { meta: inner.applied.clone(), snapshot: inner.state.to_snapshot().into() }
        };
        self.save(snapshot).await
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Machine;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let applied = lock(&self.inner).applied.clone();
        Ok((applied.last_log_id, applied.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let mut inner = lock(&self.inner);
            inner.applied.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(value) => inner.state.apply(entry.log_id.index, &value.0),
                EntryPayload::Membership(membership) => {
                    inner.applied.last_membership =
                        StoredMembershipOf::<Types>::new(Some(entry.log_id), membership);
                }
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, bytes: Bytes) -> io::Result<()> {
        let state =
            State::from_snapshot(&bytes).ok_or_else(|| io::Error::other("a snapshot is incomplete"))?;
        self.save(Snapshot { meta: meta.clone(), snapshot: bytes }).await?;
        let mut inner = lock(&self.inner);
        (inner.applied, inner.state) = (meta.clone(), state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(lock(&self.inner).snapshot.clone())
    }
}
