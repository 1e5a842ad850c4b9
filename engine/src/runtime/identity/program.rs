//! This node's program, and what it knows of its peers' and its cluster's. `wire/program.rs` has the rules.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use logdrive_api::{Declaration, VersionGate};
use logdrive_shard::NodeId;

use crate::wire::Reject;
use crate::wire::program::{Agreement, Build};

/// Shared by the cores and the directory writer. A change takes effect before it is saved, so a full disk keeps no node out.
#[derive(Default)]
pub(crate) struct KnownProgram {
    pub(crate) build: Build,
    pub(crate) lacks_version_of: bool,
    pub(super) gate: VersionGate,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    agreement: Option<Agreement>,
    /// From each peer's last handshake.
    builds: BTreeMap<NodeId, Build>,
}

impl KnownProgram {
    /// A machine over rows describes itself, but a server around it may name it.
    pub(crate) fn new(server: &Build, machine: Option<&Declaration>) -> KnownProgram {
        let mut build = machine.map_or_else(|| server.clone(), Build::of_rows);
        if server.name.is_declared {
            build = Build { kind: build.kind, version: build.version, ..server.clone() };
        }
        KnownProgram {
            build,
            lacks_version_of: machine.is_some_and(|it| it.lacks_version_of),
            gate: machine.map(|it| it.gate.clone()).unwrap_or_default(),
            state: Mutex::default(),
        }
    }

    pub(crate) fn agreement(&self) -> Option<Agreement> {
        self.lock().agreement.clone().map(|known| self.with_use(known))
    }

    /// Accepts or refuses a peer's build. `is_founding`: one of the two is a founder that has never connected.
    pub(crate) fn judge(&self, peer: NodeId, theirs: &Build, is_founding: bool) -> Result<(), Reject> {
        match &self.lock().agreement {
            None if is_founding && !self.build.may_found_with(theirs) => {
                Err(Reject::OtherProgram { node: peer })
            }
            agreement => self.build.judge(agreement.as_ref(), peer, theirs),
        }
    }

    /// Records the build of an accepted peer.
    pub(crate) fn meet(&self, peer: NodeId, theirs: &Build) {
        let is_news = self.lock().builds.insert(peer, theirs.clone()).as_ref() != Some(theirs);
        if is_news && self.lacks_version_of && theirs.version != self.build.version {
            tracing::warn!(
                peer = peer.0,
                "the peer has another version of the machine, and this build lacks `version_of`: send new commands only through \
                 `with_version`, or replicas will differ"
            );
        }
        if is_news && self.build.is_in_doubt(&theirs.name) && theirs.is_in_doubt(&self.build.name) {
            tracing::warn!(
                peer = peer.0,
                "the peer runs {theirs}, and this node {}: stop the wrong one, unless it is only renamed",
                self.build
            );
        }
    }

    /// Whether a peer has another version or declared name.
    pub(crate) fn differs_from(&self, peer: NodeId) -> bool {
        let declared = |build: &Build| (build.version, build.name.is_declared.then(|| build.name.clone()));
        self.lock().builds.get(&peer).is_some_and(|theirs| declared(theirs) != declared(&self.build))
    }

    /// Starts from the directory's agreement.
    pub(super) fn load(&self, stored: &Agreement) {
        if self.build.is_in_doubt(&stored.name) {
            tracing::warn!(
                "the data directory belongs to {stored}, but this is {}: stop it, unless it is only renamed",
                self.build
            );
        }
        self.gate.set_agreed(stored.usable());
        self.lock().agreement = Some(stored.clone());
    }

    /// Like the next two, returns whether the agreement has changed.
    pub(crate) fn merge(&self, theirs: &Agreement) -> bool {
        self.change(|state| {
            let mut merged = state.agreement.as_ref().unwrap_or(theirs).clone();
            merged.merge(theirs);
            Some(merged)
        })
    }

    /// See [`Agreement::settle`].
    pub(crate) fn settle(&self, heard: &[NodeId], unheard: usize) -> bool {
        self.change(|state| {
            let builds = Vec::from_iter(heard.iter().filter_map(|peer| state.builds.get(peer)));
            Agreement::settle(
                state.agreement.as_ref(),
                &self.build,
                &builds,
                unheard + heard.len() - builds.len(),
            )
        })
    }

    pub(crate) fn set_held(&self, is_held: bool) -> bool {
        self.change(|state| {
            let mut next = state.agreement.clone()?;
            next.set_held(is_held);
            Some(next)
        })
    }

    fn change(&self, next: impl FnOnce(&State) -> Option<Agreement>) -> bool {
        let mut state = self.lock();
        let next = next(&state).map(|next| self.with_use(next));
        let Some(next) = next.filter(|next| state.agreement.as_ref() != Some(next)) else { return false };
        if state.agreement.is_some() {
            tracing::info!(
                version = next.usable(),
                used = next.used,
                is_held = next.is_held(),
                "the cluster runs {next}"
            );
        }
        self.gate.set_agreed(next.usable());
        state.agreement = Some(next);
        true
    }

    fn with_use(&self, agreement: Agreement) -> Agreement {
        Agreement { used: agreement.used.max(self.gate.used()), ..agreement }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
