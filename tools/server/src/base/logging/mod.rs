//! Process logging, filtered by `RUST_LOG`.
//!
//! After [`start_queued`], everything that the process prints goes through a `queue`: events, the lines of
//! [`output`](super::output), and panics. A reader that stalls then costs lines, and never holds up a core.

mod format;
mod queue;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io;
use std::panic::PanicHookInfo;
use std::sync::OnceLock;
use std::time::Duration;

use logdrive_config::printable;
use signal_hook::consts::SIGABRT;
use tracing::Level;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::debug_fn;

pub use format::Format;
use queue::Queue;

/// How long a process that ends waits for the reader of each stream.
const FLUSH_PATIENCE: Duration = Duration::from_secs(1);

static STDERR: Queue = Queue::new();
static STDOUT: Queue = Queue::new();
/// Set once the queues are in use.
static FORMAT: OnceLock<Format> = OnceLock::new();

/// Where a line goes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stream {
    Stdout,
    Stderr,
}

/// Logs straight to standard error, for a command that may wait for its reader and must lose no line.
pub fn start_tracing() {
    subscribe(Format::Text, io::stderr);
}

/// Logs without ever waiting for a reader. The last lines are flushed however the process exits or aborts.
pub fn start_queued(format: Format) -> io::Result<()> {
    let gap = move |count| {
        format.line(
            Level::WARN,
            &format!("{count} lines were dropped here, because their reader did not take them"),
        )
    };
    STDERR.start("stderr", io::stderr(), gap)?;
    STDOUT.start("stdout", io::stdout(), gap)?;
    extern "C" fn on_exit() {
        flush();
    }
    let on_abort = || {
        flush();
        // It ends the process.
        let _ = signal_hook::low_level::emulate_default_handler(SIGABRT);
    };
    // SAFETY: both handlers only read atomics and sleep, and the second then raises a signal, all of which is async-signal-safe.
    unsafe {
        libc::atexit(on_exit);
        signal_hook::low_level::register(SIGABRT, on_abort)?;
    }
    FORMAT.get_or_init(|| format);
    subscribe(format, || &STDERR);
    // The standard hook writes by itself, also on a core whose state machine has panicked.
    std::panic::set_hook(Box::new(log_panic));
    logdrive::runtime::abort_on_panics();
    Ok(())
}

/// Gives the readers a moment to take what is queued. Never call it on a core.
pub fn flush() {
    STDERR.flush(FLUSH_PATIENCE);
    STDOUT.flush(FLUSH_PATIENCE);
}

/// The lines that their readers never got.
pub fn dropped_lines() -> u64 {
    STDERR.dropped() + STDOUT.dropped()
}

/// How long standard error has taken no line; zero if it took the last one.
pub fn stalled_for() -> Duration {
    STDERR.stalled_for()
}

/// Queues text that is not an event. Returns false if the queues are not in use.
pub(super) fn try_queue(stream: Stream, level: Level, text: &str) -> bool {
    let line = match FORMAT.get() {
        None => return false,
        Some(Format::Text) => format!("{text}\n"),
        Some(format) => format.line(level, text.trim()),
    };
    match stream {
        Stream::Stdout => STDOUT.push(line.into()),
        Stream::Stderr => STDERR.push(line.into()),
    }
    true
}

fn subscribe(format: Format, writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static) {
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info,fjall=warn,lsm_tree=warn"));
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).with_ansi(false);
    // This fails only if a subscriber is already installed, which then does the printing.
    let _ = match format {
        Format::Text => subscriber.fmt_fields(debug_fn(format::write_field).delimited(" ")).try_init(),
        Format::Json => subscriber.event_format(format::Json).try_init(),
    };
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let mut text = format!(
        "thread '{}' panicked at {}: {}",
        std::thread::current().name().unwrap_or("<unnamed>"),
        panic.location().map(ToString::to_string).unwrap_or_default(),
        printable(panic.payload_as_str().unwrap_or("no message")),
    );
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        text += &format!("\n{backtrace}");
    }
    try_queue(Stream::Stderr, Level::ERROR, &text);
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::process::ExitStatusExt;
    use std::process::Stdio;

    use logdrive_testkit_base::child::{Running, test_command};
    use logdrive_testkit_base::wait::wait_for;

    use super::*;

    const CHILD: &str = "LOGDRIVE_TEST_PANICS";

    #[test]
    fn panic_is_flushed_and_aborts_even_if_nobody_reads() {
        if std::env::var_os(CHILD).is_some() {
            rustix::process::setrlimit(
                rustix::process::Resource::Core,
                rustix::process::Rlimit { current: Some(0), maximum: Some(0) },
            )
            .unwrap();
            start_queued(Format::Text).unwrap();
            (0..200).for_each(|_| tracing::error!("{:1000}", "more than a pipe holds"));
            panic!("last\nwords");
        }
        for is_read in [true, false] {
            let mut command =
                test_command("base::logging::tests::panic_is_flushed_and_aborts_even_if_nobody_reads");
            command.env(CHILD, "1").stdout(Stdio::null()).stderr(Stdio::piped());
            let mut child = Running(command.spawn().unwrap());
            if is_read {
                let mut said = String::new();
                child.0.stderr.as_mut().unwrap().read_to_string(&mut said).unwrap();
                assert!(said.contains("panicked at") && said.contains(r"last\nwords"), "{said}");
            }
            assert_eq!(wait_for("the abort", || child.0.try_wait().unwrap()).signal(), Some(SIGABRT));
        }
    }
}
