//! Printing. The reader may go away at any time (`| head`, a closed terminal), and that must not stop a node.

use std::fmt::{Display, Write as _};
use std::io::{ErrorKind, Write};

use serde::Serialize;
use tracing::Level;

use crate::base::failure::{Exit, Failure};
use crate::base::logging::{self, Stream};

pub use logdrive_config::printable;

/// Prints a result on standard output.
pub fn print(text: &str) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(Failure::io("standard output", &error)),
        _ => Ok(()),
    }
}

/// Prints and flushes one line on standard output.
pub fn say(line: impl Display) {
    write_line(Stream::Stdout, Level::INFO, &line.to_string());
}

/// One line on standard error.
pub fn note(line: impl Display) {
    write_line(Stream::Stderr, Level::WARN, &line.to_string());
}

/// Says on standard error why the process ends.
pub fn report(failure: &Failure) {
    write_line(Stream::Stderr, Level::ERROR, &format!("{:?}", failure.report));
}

fn write_line(stream: Stream, level: Level, line: &str) {
    if logging::try_queue(stream, level, line) {
        return;
    }
    // Ignore errors: the line is informational, and there is nowhere to report them.
    let _ = match stream {
        Stream::Stdout => writeln!(std::io::stdout(), "{line}").and_then(|()| std::io::stdout().flush()),
        Stream::Stderr => writeln!(std::io::stderr(), "{line}"),
    };
}

/// Pads each column to its widest field. A row's last field is ignored, so it can hold a long message.
pub fn align(rows: &[Vec<String>]) -> String {
    let mut widths: Vec<usize> = Vec::new();
    for row in rows {
        for (at, field) in row.iter().enumerate().take(row.len().saturating_sub(1)) {
            if widths.len() <= at {
                widths.push(0);
            }
            widths[at] = widths[at].max(field.chars().count());
        }
    }
    let mut text = String::new();
    for row in rows {
        let last = row.len().saturating_sub(1);
        for (at, field) in row.iter().enumerate() {
            if at == last {
                text.push_str(field);
            } else {
                let _ = write!(text, "{field:<width$}  ", width = widths[at]);
            }
        }
        text.push('\n');
    }
    text
}

pub fn to_json(value: &impl Serialize) -> Result<String, Failure> {
    let text = serde_json::to_string_pretty(value);
    let text = text.map_err(|error| Failure::with_help(Exit::Failed, error.to_string(), ""))?;
    Ok(text + "\n")
}

/// "1 group", "2 groups".
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Ids as they are written on the command line.
pub fn listed(ids: &[impl ToString]) -> String {
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
