//! One group's state machine: the shared digest, with its snapshots in the node's log.

use std::io;
use std::sync::{Arc, Mutex};

use futures_util::{Stream, TryStreamExt};
use openraft::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use peer_common::Digest;

use crate::types::{Types, lock};
use crate::writer::Writer;

pub(crate) type Snapshot = SnapshotOf<Types, Digest>;

#[derive(Clone)]
pub(crate) struct Machine {
    state: Arc<Mutex<State>>,
    writer: Writer,
}

#[derive(Default)]
struct State {
    applied: SnapshotMetaOf<Types>,
    digest: Digest,
    snapshot: Option<Snapshot>,
}

impl Machine {
    pub(crate) fn new(writer: Writer) -> Machine {
        Machine { state: Arc::default(), writer }
    }

    pub(crate) fn digest(&self) -> Digest {
        lock(&self.state).digest
    }

    async fn save(&self, snapshot: Snapshot) -> io::Result<Snapshot> {
        self.writer.save("snapshot", &(&snapshot.meta, snapshot.snapshot)).await?;
        lock(&self.state).snapshot = Some(snapshot.clone());
        Ok(snapshot)
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Digest;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshot = {
            let state = lock(&self.state);
            Snapshot { meta: state.applied.clone(), snapshot: state.digest }
        };
        self.save(snapshot).await
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Digest;
    type SnapshotBuilder = Machine;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let applied = lock(&self.state).applied.clone();
        Ok((applied.last_log_id, applied.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let mut state = lock(&self.state);
            state.applied.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(value) => state.digest.apply(entry.log_id.index, &value.0),
                EntryPayload::Membership(membership) => {
                    state.applied.last_membership =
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

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, digest: Digest) -> io::Result<()> {
        self.save(Snapshot { meta: meta.clone(), snapshot: digest }).await?;
        let mut state = lock(&self.state);
        (state.applied, state.digest) = (meta.clone(), digest);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(lock(&self.state).snapshot.clone())
    }
}
