//! The subcommands of XGROUP and XINFO. As in Redis, their names and arities are checked before they run or are queued.

use logdrive_port::resp::request::{Arguments, is};

use crate::backend::Backend;
use crate::connection::Connection;
use crate::context::CoreContext;
use crate::table::{Command, fits};

impl Connection {
    /// Returns false, and replies, if the request has a subcommand that is not for the state machine.
    pub(super) fn check_stream_subcommand<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        command: &Command,
        arguments: Arguments<'_>,
    ) -> bool {
        if command.subcommands.is_empty() {
            return true;
        }
        match command.subcommands.iter().find(|(name, _)| is(arguments.get(1), name)) {
            Some((name, arity)) if !fits(*arity, arguments.len()) => {
                self.wrong_sub_arity(context, command.name, name.as_bytes());
            }
            None | Some(("help", _)) => self.unknown_subcommand(context, arguments),
            Some(_) => return true,
        }
        false
    }
}
