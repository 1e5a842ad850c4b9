//! Panic handling. A state machine's panic is contained; any other panic must end the process.

use std::any::Any;
use std::cell::Cell;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Panic messages are truncated to this length.
const MESSAGE_BYTES_MAX: usize = 512;

/// How glommio panics on a thread without its executor, by default and with its feature `native-tls`.
const GLOMMIO_PANICS: [&str; 2] =
    ["cannot access a scoped thread local variable", "this thread doesn't have a LocalExecutor"];
/// What we say instead.
pub const NO_GLOMMIO: &str = "a scoped thread-local variable is not set, as when glommio is used on a thread without it. A core \
    has glommio only with `StartOptions::glommio` and io_uring; set `StartOptions::disk_backend` to `IoUring` to refuse a start without";

thread_local! {
    /// Set while this thread runs state machine code whose panics are caught.
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Calls `f` and returns its result or its panic message. After a panic, anything `f` could modify may be
/// inconsistent.
pub fn contained<R>(f: impl FnOnce() -> R) -> Result<R, String> {
    let before = IS_CONTAINED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(f));
    IS_CONTAINED.set(before);
    result.map_err(|payload| message_of(payload.as_ref()).to_owned())
}

/// The panic message, truncated if necessary.
pub fn message_of(payload: &(dyn Any + Send)) -> &str {
    let text = payload.downcast_ref::<&str>().copied();
    let text = text.or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    let text = text.unwrap_or("a panic without a message");
    let text = if GLOMMIO_PANICS.iter().any(|start| text.starts_with(start)) { NO_GLOMMIO } else { text };
    &text[..text.floor_char_boundary(MESSAGE_BYTES_MAX)]
}

/// Makes a panic on any thread abort the process, except for a state machine's panic, which stops one group
/// (see [`StateMachine::apply`](crate::StateMachine::apply)).
///
/// This is meant for programs that only run a node. With `panic = "abort"`, state machine panics end the
/// process too.
pub fn abort_on_panics() {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        before(info);
        if message_of(info.payload()) == NO_GLOMMIO {
            // If stderr fails, there is nobody to tell.
            let _ = writeln!(std::io::stderr(), "logdrive: {NO_GLOMMIO}");
        }
        if !IS_CONTAINED.get() {
            std::process::abort();
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_message_is_captured_and_truncated() {
        assert_eq!(contained(|| 7), Ok(7));
        assert_eq!(contained(|| panic!("a constant")), Err::<(), _>("a constant".to_owned()));
        let long = "\u{e4}".repeat(400);
        let caught: Result<(), String> = contained(|| panic!("x{long}"));
        assert_eq!(caught.unwrap_err().len(), 511);
        let caught: Result<(), String> = contained(|| std::panic::panic_any(7));
        assert_eq!(caught.unwrap_err(), "a panic without a message");
    }
}
