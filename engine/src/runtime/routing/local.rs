//! Executes requests on this node, whichever core has their group.

use std::rc::Rc;
use std::sync::Arc;

use logdrive_shard::{GroupId, LogIndex, MemberStep};

use super::pending::{Outcome, Pending};
use crate::api::{Action, Completions};
use crate::mesh::Kind;
use crate::runtime::shared::node::Node;
use crate::runtime::shared::requests::{change_members, check_known, maintain, operate, transfer};
use crate::runtime::task::core_task::CoreTask;
use crate::runtime::task::port::Port;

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
        if let Some(kind) = Kind::of(&action) {
            return self.pending.ask(|token| self.port.ask(token, group, kind, payload)).await;
        }
        let reply = match action {
            Action::Change { change } => {
                let added = change.steps.iter().filter_map(|step| match step {
                    MemberStep::AddLearner(node) | MemberStep::AddVoter(node) => Some(node),
                    _ => None,
                });
                check_known(&self.node, added)?;
                return Ok((change_members(&self.node, group, change).await?, Vec::new()));
            }
            Action::Operate { operation } => {
                operate(self.node.clone(), group, operation).await.map(|()| Vec::new())?
            }
            Action::Transfer { to } => {
                // A repeated transfer finds its target leading.
                let is_done = to == self.node.settings.node && self.node.leader_of(group) == to;
                let leader = if is_done { to } else { transfer(&self.node, group, to).await? };
                leader.0.to_le_bytes().to_vec()
            }
            _ => maintain(&self.node, payload.to_vec()).await?,
        };
        Ok((LogIndex(0), reply))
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
