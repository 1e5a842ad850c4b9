//! Decodes the file, and explains syntax errors caused by editors or by habits from other formats.

use std::ops::Range;

use crate::problem::{Problem, Source};

const CURLY_QUOTES: [char; 8] = ['“', '”', '„', '‘', '’', '‚', '«', '»'];

/// Accepts UTF-8 with or without a byte-order mark. For any other encoding, the error names it.
pub fn decode(name: &str, bytes: &[u8]) -> Result<String, Problem> {
    let wide = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Some("UTF-32"),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => Some("UTF-16"),
        [1..=255, 0, 1..=255, 0, ..] => Some("UTF-16LE"),
        [0, 1..=255, 0, 1..=255, ..] => Some("UTF-16BE"),
        _ => None,
    };
    if let Some(encoding) = wide {
        let reason = format!("the file is encoded as {encoding}, but TOML must be UTF-8");
        let help = format!("save it as UTF-8, or convert it with `iconv -f {encoding} -t UTF-8`");
        return Err(Problem::error(&Source::new(name, String::new()), 0..0, reason).with_help(help));
    }
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
        let (source, at) =
            (Source::new(name, String::from_utf8_lossy(bytes).into_owned()), error.valid_up_to());
        let reason = format!(
            "byte {:#04x} is not UTF-8: the file may be encoded as Windows-1252 or Latin-1",
            bytes[at]
        );
        Problem::error(&source, at..at, reason)
            .with_help("save it as UTF-8, or convert it with `iconv -f WINDOWS-1252 -t UTF-8`")
    })
}

/// Mends a bare `True` or `FALSE`, as templates write them. Every position in the text stays the same.
pub fn with_lowercase_booleans(text: &str) -> String {
    let mut mended = text.to_owned();
    for span in toml::de::DeTable::parse_recoverable(text).1.iter().filter_map(toml::de::Error::span) {
        if let Some(word) = mended.get_mut(span)
            && ["true", "false"].iter().any(|boolean| word.eq_ignore_ascii_case(boolean))
        {
            word.make_ascii_lowercase();
        }
    }
    mended
}

/// Reports a syntax error with its likely cause, falling back to the parser's message.
pub(crate) fn syntax_problem(source: &Source, error: &toml::de::Error) -> Problem {
    let text = source.text();
    let at = text.floor_char_boundary(error.span().map_or(0, |span| span.start));
    let start = text[..at].rfind('\n').map_or(0, |end| end + 1);
    let line = text[start..].lines().next().unwrap_or_default();
    match stray_character(line).or_else(|| misspelt_pair(line)) {
        Some(Cause { span, reason, help }) => {
            Problem::error(source, start + span.start..start + span.end, reason).with_help(help)
        }
        None => shape_problem(source, error),
    }
}

/// Reports the TOML library's error, with a hint if a key or table is misplaced or has the wrong form.
pub(crate) fn shape_problem(source: &Source, error: &toml::de::Error) -> Problem {
    let (text, message) = (source.text(), error.message());
    let unknown = message.strip_prefix("unknown field `").and_then(|rest| rest.split('`').next());
    let help = if text.lines().any(|line| without_comment(line).trim() == "[nodes]") {
        "each node is an entry of a list: write [[nodes]] with double brackets"
    } else if matches!(
        unknown,
        Some(
            "cluster"
                | "node"
                | "directory"
                | "groups"
                | "cores"
                | "pin_from"
                | "spin_us"
                | "disk_backend"
                | "executor"
        )
    ) {
        "this key belongs at the top of the file, before the first [table]"
    } else if message.ends_with("expected a string") {
        "write it in quotes; a duration needs a unit, and an address needs host and port, as in \"127.0.0.1:7001\""
    } else {
        ""
    };
    Problem::from_toml(source, error).with_help(help)
}

/// The cause of an error within a line.
struct Cause {
    span: Range<usize>,
    reason: String,
    help: String,
}

impl Cause {
    fn new(span: Range<usize>, reason: impl Into<String>, help: impl Into<String>) -> Cause {
        Cause { span, reason: reason.into(), help: help.into() }
    }
}

fn without_comment(line: &str) -> &str {
    let is_outside_quotes = |at: &usize| line[..*at].matches('"').count().is_multiple_of(2);
    line.match_indices('#')
        .map(|(at, _)| at)
        .find(is_outside_quotes)
        .map_or(line, |at| &line[..at])
        .trim_ascii_end()
}

fn stray_character(line: &str) -> Option<Cause> {
    if let Some(at) = line.find('\r') {
        return Some(Cause::new(
            at..at,
            "a line ends with a bare carriage return",
            "save the file with LF or CRLF line endings",
        ));
    }
    without_comment(line).char_indices().find_map(|(at, character)| {
        let span = at..at + character.len_utf8();
        if CURLY_QUOTES.contains(&character) {
            let help =
                "replace it with a straight quote (\"); word processors and chat programs change quotes";
            return Some(Cause::new(span, format!("{character} is a curly quote"), help));
        }
        let is_blank = character.is_whitespace()
            || character.is_control()
            || matches!(character, '\u{200b}'..='\u{200f}' | '\u{feff}');
        (is_blank && !matches!(character, ' ' | '\t')).then(|| {
            let what = if character == '\u{a0}' { "a no-break space" } else { "an invisible character" };
            Cause::new(
                span,
                format!("U+{:04X} is {what}", u32::from(character)),
                "delete it, or replace it with a plain space",
            )
        })
    })
}

fn misspelt_pair(line: &str) -> Option<Cause> {
    let line = without_comment(line);
    if line.trim_start().starts_with(';') || line.trim_start().starts_with("//") {
        return Some(Cause::new(0..line.len(), "this is not a TOML comment", "start comments with #"));
    }
    if line.trim_start().starts_with("```") {
        return Some(Cause::new(0..line.len(), "this is a Markdown code fence, not TOML", "delete the line"));
    }
    let at = line.find(['=', ':'])?;
    let (key, value) = (line[..at].trim(), line[at + 1..].trim_start());
    if line[at..].starts_with(':') {
        return Some(Cause::new(
            at..at + 1,
            "TOML has `=` between key and value, not `:`",
            format!("write {key} = ..."),
        ));
    }
    if value.is_empty() {
        return Some(Cause::new(
            at..at + 1,
            format!("`{key}` has no value"),
            "give it one, or delete the line",
        ));
    }
    if value.starts_with(['[', '{']) || toml::de::DeValue::parse(value).is_ok() {
        return None;
    }
    let span = line.len() - value.len()..line.len();
    if value.ends_with([',', ';']) {
        return Some(Cause::new(
            span.end - 1..span.end,
            "a TOML line does not end with a comma or semicolon",
            "delete it",
        ));
    }
    let help = format!("write {key} = \"{}\"", value.trim_matches(['"', '\'']));
    match value.matches(['"', '\'']).count() {
        0 if value.chars().all(|c| c.is_ascii_digit() || matches!(c, ',' | ' ')) => Some(Cause::new(
            span,
            format!("`{value}` is not a number"),
            "write it without commas, spaces or leading zeros",
        )),
        0 if matches!(value.to_lowercase().as_str(), "true" | "false" | "yes" | "no") => {
            Some(Cause::new(span, format!("`{value}` is not a TOML boolean"), "write true or false"))
        }
        0 => Some(Cause::new(span, format!("the quotes around `{value}` are missing"), help)),
        1 if value.starts_with(['"', '\'']) => Some(Cause::new(span, "the closing quote is missing", help)),
        1 => Some(Cause::new(span, "the opening quote is missing", help)),
        _ => None,
    }
}
