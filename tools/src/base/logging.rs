//! Process logging. Every field is escaped here, so untrusted text cannot forge a line or control a terminal.

use std::fmt::{self, Write};

use tracing::field::Field;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::format::{Writer, debug_fn};

/// Longer fields are truncated.
const FIELD_CHARS_MAX: usize = 4_096;

/// Logs to standard error, filtered by `RUST_LOG`.
pub(crate) fn start_tracing() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    // This fails only if a subscriber is already installed, which then does the printing.
    let _ = subscriber.with_ansi(false).fmt_fields(debug_fn(write_field).delimited(" ")).try_init();
}

fn write_field(out: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    if field.name() != "message" {
        write!(out, "{field}=")?;
    }
    write_escaped(out, &format!("{value:?}"))
}

fn write_escaped(out: &mut impl Write, text: &str) -> fmt::Result {
    let mut characters = text.chars();
    for character in characters.by_ref().take(FIELD_CHARS_MAX) {
        match character {
            ' '..='~' => out.write_char(character)?,
            _ => write!(out, "{}", character.escape_debug())?,
        }
    }
    if characters.next().is_some() { out.write_str("...") } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_breaks_and_terminal_controls_are_escaped() {
        let mut out = String::new();
        write_escaped(&mut out, "größe \"a\"\r\n\x1b[2J\u{85}\u{2028}\u{202e}").unwrap();
        assert_eq!(out, r#"größe "a"\r\n\u{1b}[2J\u{85}\u{2028}\u{202e}"#);
    }
}
