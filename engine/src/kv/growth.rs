//! Which commands a full node still accepts.

use super::basic::CommandView;
use super::codec::AnyCommandView;
use super::operations::Operation;

/// Whether an encoded command can add data. As in Redis, overwriting a value counts as adding one, and setting an expiry does not.
pub(super) fn may_grow(payload: &[u8]) -> bool {
    match AnyCommandView::decode(payload) {
        Ok(AnyCommandView::Transaction { mut steps, .. }) => {
            steps.any(|step| AnyCommandView::decode(step).is_ok_and(|command| adds(&command)))
        }
        Ok(command) => adds(&command),
        Err(_) => false,
    }
}

fn adds(command: &AnyCommandView<'_>) -> bool {
    match command {
        AnyCommandView::Call { operation, .. } => operation.is_write() && !removes(*operation),
        AnyCommandView::Basic(CommandView::Delete { .. })
        | AnyCommandView::Expire { .. }
        | AnyCommandView::GetExpire { .. }
        | AnyCommandView::GetDelete { .. }
        | AnyCommandView::Clear
        | AnyCommandView::Time => false,
        _ => true,
    }
}

fn removes(operation: Operation) -> bool {
    use Operation::*;
    matches!(
        operation,
        HDel | SRem
            | SPop
            | SMove
            | LPop
            | RPop
            | LRem
            | LTrim
            | LMPop
            | ZRem
            | ZPopMin
            | ZPopMax
            | ZMPop
            | ZRemRangeByRank
            | ZRemRangeByScore
            | ZRemRangeByLex
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{AnyCommand, Command, Query};

    fn encoded(command: AnyCommand<'_>) -> Vec<u8> {
        let mut payload = Vec::new();
        command.encode_timed(&mut payload);
        payload
    }

    #[test]
    fn transaction_grows_if_any_step_does() {
        let delete = encoded(Command::Delete { keys: &[b"k"] }.into());
        let pop = encoded(AnyCommand::Call { operation: Operation::LPop, arguments: &[b"k"] });
        let append = encoded(AnyCommand::Append { key: b"k", value: b"v" });
        let mut get = Vec::new();
        Query::Get { key: b"k" }.encode(&mut get);
        let grows = |steps: &[&[u8]]| may_grow(&encoded(AnyCommand::Transaction { watched: &[], steps }));
        assert_eq!([&delete, &pop, &append].map(|payload| may_grow(payload)), [false, false, true]);
        assert!(!grows(&[&get, &delete, &pop]) && grows(&[&delete, &append]));
    }
}
