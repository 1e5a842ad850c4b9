//! The search of a call, for a program that drives cores itself.

use logdrive_net::routing::route::{self, Step, View};
use logdrive_shard::{GroupId, LogIndex, NodeId};

use crate::api::{Action, Answer, CallError, Error, Request};
use crate::mesh::Kind;

/// The router's [route](route::Route), with what its attempts ask of a core.
pub struct Route {
    /// The group to ask.
    pub group: GroupId,
    search: route::Route,
}

impl Route {
    /// The route of a request whose group's members are unknown.
    pub fn of(group: GroupId, request: &Request) -> Route {
        Route { group, search: route::Route::of(group, request) }
    }

    /// Names nodes that probably have a replica.
    #[must_use]
    pub fn via(self, members: Vec<NodeId>) -> Route {
        Route { search: self.search.via(members), ..self }
    }

    /// What an attempt asks of a port; `None` if no port takes it.
    pub fn kind(&self) -> Option<Kind> {
        Kind::of(self.action())
    }

    /// What the next attempt asks.
    pub fn action(&self) -> &Action {
        self.search.action()
    }

    /// The next step. `nodes` lists the whole cluster.
    pub fn next(&mut self, view: &View, nodes: impl FnOnce() -> Vec<NodeId>) -> Step {
        self.search.group = self.group;
        self.search.next(view, nodes)
    }

    /// Call this when the request leaves for the chosen node.
    pub fn on_sent(&mut self) {
        self.search.on_sent();
    }

    /// Takes the failure of an attempt. Returns an error if that ends the call.
    pub fn on_failure(&mut self, node: NodeId, error: Error) -> Result<(), Error> {
        self.search.on_failure(node, error).map(|()| self.group = self.search.group)
    }

    /// The result of a call whose time is up.
    pub fn on_deadline(&self) -> Error {
        self.search.on_deadline()
    }

    /// The result of a call that `node` has served.
    pub fn answer(&self, node: NodeId, index: LogIndex, reply: Vec<u8>) -> Answer {
        self.search.answer(node, index, reply)
    }

    /// The result of a call that has ended with `error`.
    pub fn failure(&self, error: Error) -> CallError {
        self.search.failure(error)
    }
}
