//! A log line as text or as JSON. Every field is escaped here, so untrusted text cannot forge a line or control a terminal.

use std::fmt::{self, Write};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Longer fields are truncated.
const FIELD_CHARS_MAX: usize = 4_096;
/// The target of lines that are not events of `tracing`.
const TARGET: &str = "logdrive";

/// How a node writes its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    #[default]
    Text,
    /// One object per line.
    Json,
}

impl Format {
    /// A line that looks like an event's, for a message of our own.
    pub(super) fn line(self, level: Level, message: &str) -> String {
        match self {
            Format::Text => format!("{} {level:>5} {TARGET}: {message}\n", timestamp()),
            Format::Json => Record { message: message.to_owned(), ..Record::new(level, TARGET) }.line(),
        }
    }
}

fn timestamp() -> String {
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut text));
    text
}

/// A field of a line of text.
pub(super) fn write_field(out: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    if field.name() != "message" {
        write!(out, "{field}=")?;
    }
    write_escaped(out, &truncated(format!("{value:?}")))
}

fn truncated(mut text: String) -> String {
    if let Some((end, _)) = text.char_indices().nth(FIELD_CHARS_MAX) {
        text.replace_range(end.., "...");
    }
    text
}

fn write_escaped(out: &mut impl Write, text: &str) -> fmt::Result {
    text.chars().try_for_each(|character| match character {
        ' '..='~' => out.write_char(character),
        _ => write!(out, "{}", character.escape_debug()),
    })
}

/// Formats events as JSON. The formatter of `tracing-subscriber` neither bounds a field nor escapes all controls.
pub(super) struct Json;

impl<S: Subscriber + for<'a> LookupSpan<'a>, N: for<'a> FormatFields<'a> + 'static> FormatEvent<S, N>
    for Json
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut record = Record::new(*event.metadata().level(), event.metadata().target());
        event.record(&mut record);
        out.write_str(&record.line())
    }
}

#[derive(Serialize)]
struct Record<'a> {
    timestamp: String,
    level: &'static str,
    target: &'a str,
    message: String,
    fields: Map<String, Value>,
}

impl<'a> Record<'a> {
    fn new(level: Level, target: &'a str) -> Record<'a> {
        Record {
            timestamp: timestamp(),
            level: level.as_str(),
            target,
            message: String::new(),
            fields: Map::new(),
        }
    }

    /// In ASCII only.
    fn line(&self) -> String {
        let mut line = String::new();
        for unit in serde_json::to_string(self).expect("numbers and strings always serialize").encode_utf16()
        {
            match u8::try_from(unit) {
                Ok(byte @ b' '..=b'~') => line.push(byte.into()),
                _ => line += &format!("\\u{unit:04x}"),
            }
        }
        line + "\n"
    }

    fn set(&mut self, field: &Field, value: impl Into<Value>) {
        match (field.name(), value.into()) {
            ("message", Value::String(text)) => self.message = text,
            (name, value) => _ = self.fields.insert(name.to_owned(), value),
        }
    }
}

impl Visit for Record<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.set(field, truncated(format!("{value:?}")));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.set(field, truncated(value.to_owned()));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.set(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.set(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.set(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.set(field, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: &str = "größe \"a\"\r\n\x1b[2J\u{85}\u{2028}\u{202e}";

    #[test]
    fn line_breaks_and_terminal_controls_are_escaped() {
        let mut out = String::new();
        write_escaped(&mut out, HOSTILE).unwrap();
        assert_eq!(out, r#"größe "a"\r\n\u{1b}[2J\u{85}\u{2028}\u{202e}"#);
        assert_eq!(truncated("ü".repeat(5_000)), "ü".repeat(FIELD_CHARS_MAX) + "...");
    }

    #[test]
    fn json_is_one_line_of_ascii_and_keeps_the_text() {
        let message = format!("{HOSTILE}\u{7f}\u{1f600}");
        let line = Format::Json.line(Level::WARN, &message);
        assert!(line.strip_suffix('\n').unwrap().bytes().all(|byte| matches!(byte, b' '..=b'~')), "{line}");
        assert_eq!(serde_json::from_str::<Value>(&line).unwrap()["message"], message);
    }
}
