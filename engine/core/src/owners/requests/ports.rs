//! Ports: the consumers of answers.

use logdrive_shard::LogIndex;

use crate::api::{Completions, Error, Page};
use crate::base::context::RequestContext;
use crate::base::tokens::TokenTable;
use crate::ids::PortId;

/// An idle port keeps room for at most this many contexts.
const CONTEXTS_KEPT: usize = 1024;

#[derive(Debug, Default)]
struct PortState {
    open: bool,
    /// Is in the list of ports with answers.
    listed: bool,
    /// Requests that wait for their answer.
    outstanding: u32,
    answers: Completions,
    /// By token, for the unanswered requests that have one.
    contexts: TokenTable<RequestContext>,
}

impl PortState {
    #[inline(never)]
    fn end_context(&mut self, token: u64, reply_bytes: usize) {
        if let Some(context) = self.contexts.remove(token) {
            context.on_reply(reply_bytes);
        }
        self.contexts.trim(if self.open { CONTEXTS_KEPT } else { 0 });
    }
}

/// The consumers of answers.
#[derive(Debug, Default)]
pub(crate) struct Ports {
    ports: Vec<PortState>,
    free: Vec<u32>,
    with_answers: Vec<PortId>,
}

impl Ports {
    pub(crate) fn add(&mut self) -> PortId {
        let id = self.free.pop().unwrap_or_else(|| {
            self.ports.push(PortState::default());
            (self.ports.len() - 1) as u32
        });
        self.ports[id as usize].open = true;
        PortId(id)
    }

    pub(crate) fn remove(&mut self, port: PortId) {
        let gone = &mut self.ports[port.0 as usize];
        assert!(gone.open, "port {} is removed twice", port.0);
        gone.open = false;
        gone.answers.clear();
        if gone.outstanding == 0 {
            self.free.push(port.0);
        }
    }

    /// Whether answers to `port` reach anybody.
    pub(super) fn is_open(&self, port: PortId) -> bool {
        self.ports.get(port.0 as usize).is_some_and(|port| port.open)
    }

    pub(crate) fn attach(&mut self, port: PortId, token: u64, context: RequestContext) {
        if let Some(port) = self.ports.get_mut(port.0 as usize).filter(|port| port.open) {
            port.contexts.insert(token, context);
        }
    }

    #[inline]
    pub(super) fn context(&self, (port, token): (PortId, u64)) -> Option<&RequestContext> {
        self.ports.get(port.0 as usize)?.contexts.get(token)
    }

    /// Expects an answer for `port`.
    pub(crate) fn expect(&mut self, port: PortId) {
        self.ports[port.0 as usize].outstanding += 1;
    }

    /// Expects one answer less for `port`.
    pub(super) fn forget(&mut self, port: PortId) {
        let state = &mut self.ports[port.0 as usize];
        state.outstanding -= 1;
        if !state.open && state.outstanding == 0 {
            self.free.push(port.0);
        }
    }

    /// Answers a request that was refused at once.
    pub(super) fn refuse(&mut self, port: PortId, token: u64, error: Error) {
        self.expect(port);
        self.answer(port, token, Err(error), &[]);
    }

    #[inline]
    pub(super) fn answer(&mut self, port: PortId, token: u64, result: Result<LogIndex, Error>, reply: &[u8]) {
        if let Some(answers) = self.end(port, token, reply.len()) {
            answers.push(token, result, reply);
        }
    }

    pub(super) fn answer_with_page(&mut self, (port, token): (PortId, u64), index: LogIndex, page: Page) {
        if let Some(answers) = self.end(port, token, page.bytes().len()) {
            answers.push_page(token, index, page);
        }
    }

    /// Ends a request. Returns where its answer goes, unless the port has closed.
    #[inline(always)]
    fn end(&mut self, port: PortId, token: u64, reply_bytes: usize) -> Option<&mut Completions> {
        let to = &mut self.ports[port.0 as usize];
        to.outstanding -= 1;
        if !to.contexts.is_empty() {
            to.end_context(token, reply_bytes);
        }
        if !to.open {
            if to.outstanding == 0 {
                self.free.push(port.0);
            }
            return None;
        }
        if !to.listed {
            to.listed = true;
            self.with_answers.push(port);
        }
        Some(&mut to.answers)
    }

    pub(crate) fn with_answers(&mut self, ports: &mut Vec<PortId>) {
        for port in self.with_answers.drain(..) {
            let from = &mut self.ports[port.0 as usize];
            from.listed = false;
            if from.open && !from.answers.is_empty() {
                ports.push(port);
            }
        }
    }

    pub(crate) fn take(&mut self, port: PortId, answers: &mut Completions) {
        assert!(answers.is_empty(), "answers are swapped into an empty array");
        std::mem::swap(&mut self.ports[port.0 as usize].answers, answers);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answers(ports: &mut Ports, port: PortId) -> Vec<u64> {
        let mut answers = Completions::default();
        ports.take(port, &mut answers);
        answers.iter().map(|(completion, _)| completion.token).collect()
    }

    #[test]
    fn port_is_listed_once_and_its_id_reused_after_last_answer() {
        let mut ports = Ports::default();
        let (a, b) = (ports.add(), ports.add());
        for token in 0..3 {
            ports.expect(a);
            ports.answer(a, token, Ok(LogIndex(1)), b"x");
        }
        ports.expect(b);
        let mut listed = Vec::new();
        ports.with_answers(&mut listed);
        assert_eq!(listed, [a]);
        assert_eq!(answers(&mut ports, a), [0, 1, 2]);
        ports.remove(b);
        assert!(!ports.is_open(b));
        let c = ports.add();
        assert_ne!(c, b, "an answer to the old owner is on its way");
        ports.answer(b, 9, Ok(LogIndex(1)), b"");
        assert_eq!(ports.add(), b);
        listed.clear();
        ports.with_answers(&mut listed);
        assert!(listed.is_empty());
        assert!(answers(&mut ports, b).is_empty(), "the new owner sees nothing of the old one");
    }

    #[test]
    fn port_removed_with_pending_answers_is_listed_for_next_owner() {
        let mut ports = Ports::default();
        let a = ports.add();
        ports.refuse(a, 1, Error::Stopped);
        ports.remove(a);
        let mut listed = Vec::new();
        ports.with_answers(&mut listed);
        assert!(listed.is_empty());
        assert_eq!(ports.add(), a);
        ports.refuse(a, 2, Error::Stopped);
        ports.with_answers(&mut listed);
        assert_eq!(listed, [a]);
        assert_eq!(answers(&mut ports, a), [2]);
    }
}
