//! The subcommands of XGROUP and XINFO. As in Redis, their names and arities are checked before they run or are queued.

use logdrive::kv::Operation;

use crate::backend::Backend;
use crate::connection::Connection;
use crate::context::CoreContext;
use crate::resp::request::{Arguments, is};
use crate::table::{Command, Id, fits};

const OF_XGROUP: &[(&str, i64)] =
    &[("create", -5), ("setid", -5), ("destroy", 4), ("createconsumer", 5), ("delconsumer", 5), ("help", 2)];
const OF_XINFO: &[(&str, i64)] = &[("stream", -3), ("groups", 3), ("consumers", 4), ("help", 2)];

impl Connection {
    /// Returns false, and replies, if the request has a subcommand that is not for the state machine.
    pub(super) fn check_stream_subcommand<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        command: &Command,
        arguments: Arguments<'_>,
    ) -> bool {
        let known = match command.id {
            Id::Call(Operation::XGroup) => OF_XGROUP,
            Id::Call(Operation::XInfo) => OF_XINFO,
            _ => return true,
        };
        match known.iter().find(|(name, _)| is(arguments.get(1), name)) {
            Some((name, arity)) if !fits(*arity, arguments.len()) => {
                self.wrong_sub_arity(context, command.name, name.as_bytes());
            }
            None | Some(("help", _)) => self.unknown_subcommand(context, arguments),
            Some(_) => return true,
        }
        false
    }
}
