//! The search of a call, for a program that drives cores itself.

use std::ops::{Deref, DerefMut};

use logdrive_net::routing::route;
use logdrive_shard::{GroupId, NodeId};

use crate::api::Request;
use crate::mesh::Kind;

/// The router's [route](route::Route), with what its attempts ask of a core.
pub struct Route(route::Route);

impl Route {
    /// The route of a request whose group's members are unknown.
    pub fn of(group: GroupId, request: &Request) -> Route {
        Route(route::Route::of(group, request))
    }

    /// Names nodes that probably have a replica.
    #[must_use]
    pub fn via(self, members: Vec<NodeId>) -> Route {
        Route(self.0.via(members))
    }

    /// What an attempt asks of a port; `None` if no port takes it.
    pub fn kind(&self) -> Option<Kind> {
        Kind::of(self.action())
    }
}

impl Deref for Route {
    type Target = route::Route;

    fn deref(&self) -> &route::Route {
        &self.0
    }
}

impl DerefMut for Route {
    fn deref_mut(&mut self) -> &mut route::Route {
        &mut self.0
    }
}
