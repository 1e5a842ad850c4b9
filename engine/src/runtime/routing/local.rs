//! Executes requests on this node, whichever core has their group.

use std::rc::Rc;
use std::sync::Arc;

use logdrive_shard::{GroupId, LogIndex};

use super::pending::{Outcome, Pending};
use crate::api::Completions;
use crate::mesh::{Kind, SessionKind};
use crate::runtime::shared::node::Node;
use crate::runtime::shared::requests::{maintain, operate, transfer};
use crate::runtime::task::core_task::CoreTask;
use crate::runtime::task::port::Port;
use crate::wire::requests::Action;

pub(super) struct Local {
    node: Arc<Node>,
    port: Port,
    pending: Pending,
}

impl Local {
    pub(super) fn start(task: &Rc<CoreTask>) -> Rc<Local> {
        let (node, port) = (task.base.node.clone(), Port::open(task.clone()));
        let local = Rc::new(Local { node, port, pending: Pending::default() });
        task.base.executor.spawn(local.clone().deliver());
        local
    }

    /// Makes one attempt.
    pub(super) async fn execute(&self, group: GroupId, action: Action, payload: &[u8]) -> Outcome {
        let kind = match action {
            Action::Propose => Kind::Propose,
            Action::Read { policy } => Kind::Read(policy),
            Action::OpenSession => Kind::Session(SessionKind::Open),
            Action::Command { call } => Kind::Session(SessionKind::Command(call)),
            Action::KeepSession { session } => Kind::Session(SessionKind::KeepAlive(session)),
            Action::CloseSession { session } => Kind::Session(SessionKind::Close(session)),
            Action::Operate { operation } => {
                return operate(self.node.clone(), group, operation)
                    .await
                    .map(|()| (LogIndex(0), Vec::new()));
            }
            Action::Maintain { .. } => {
                return maintain(&self.node, payload.to_vec()).await.map(|reply| (LogIndex(0), reply));
            }
            Action::Transfer { to } => {
                // A repeated transfer finds its target leading.
                let is_done = to == self.node.settings.node && self.node.leader_of(group) == to;
                let leader = if is_done { to } else { transfer(&self.node, group, to).await? };
                return Ok((LogIndex(0), leader.0.to_le_bytes().to_vec()));
            }
        };
        self.pending.ask(|token| self.port.ask(token, group, kind, payload)).await
    }

    async fn deliver(self: Rc<Local>) {
        let mut answers = Completions::default();
        loop {
            self.port.answers(&mut answers).await;
            for (completion, reply) in answers.iter() {
                self.pending.answer(completion.token, completion.result.map(|index| (index, reply.to_vec())));
            }
        }
    }
}
