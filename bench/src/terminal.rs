//! Terminal output: at most 100 columns, no control characters, and no failure on a closed pipe.

use std::io::{ErrorKind, IsTerminal, Write};

use anyhow::{Context, Result};

pub(crate) const COLUMNS: usize = 100;

/// Wraps `text` after `prefix` with a hanging indent. Runs of spaces inside a line are kept.
pub(crate) fn wrap(prefix: &str, text: &str) -> String {
    let printable =
        |text: &str| text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect::<Vec<_>>();
    let mut lead = printable(prefix);
    lead.truncate(COLUMNS / 2);
    let (text, width) = (printable(text.trim_end()), COLUMNS - lead.len());
    let (mut rest, mut lines) = (&text[..], String::new());
    loop {
        // A number stays with its percent sign.
        let is_break = |at: &usize| rest[*at] == ' ' && rest.get(at + 1) != Some(&'%');
        let end = if rest.len() <= width { rest.len() } else { (1..=width).rfind(is_break).unwrap_or(width) };
        lines += lead.iter().chain(&rest[..end]).collect::<String>().trim_end();
        lines.push('\n');
        let Some(next) = rest[end..].iter().position(|c| *c != ' ') else { return lines };
        rest = &rest[end + next..];
        lead.fill(' ');
    }
}

/// Left-aligns the first column and right-aligns the others. A first cell that does not fit gets its own line.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let width = |column| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell: &String| cell.chars().count()).max()
    };
    let widths: Vec<usize> = (1..).map_while(width).map(|width| width.min(COLUMNS) + 2).collect();
    let first = width(0).unwrap_or(0).min((COLUMNS - 2).saturating_sub(widths.iter().sum()));
    let mut text = String::new();
    for (label, cells) in rows.iter().filter_map(|row| row.split_first()) {
        let fits = label.chars().count() <= first;
        if !fits {
            text += &wrap("  ", label);
        }
        let cells: String =
            cells.iter().zip(&widths).map(|(cell, &width)| format!("{cell:>width$}")).collect();
        text += &wrap("  ", &format!("{:<first$}{cells}", if fits { label } else { "" }));
    }
    text
}

/// Bars from zero to the highest value. If there are more than `width` values, each bar shows the highest of several.
pub(crate) fn sparkline(values: &[f64], width: usize) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let highest = |values: &[f64]| values.iter().copied().fold(0.0, f64::max);
    let top = highest(values);
    let bar = |value: f64| if value > 0.0 { BARS[((value / top * 8.0) as usize).min(7)] } else { '·' };
    values.chunks(values.len().div_ceil(width).max(1)).map(|chunk| bar(highest(chunk))).collect()
}

/// Writes to standard output. A closed pipe, as after `| head`, is not an error.
pub(crate) fn print(text: &str) -> Result<()> {
    match std::io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        result => result.context("cannot print the report"),
    }
}

/// Writes a message to standard error.
pub(crate) fn note(text: &str) {
    // There is nowhere else to report a failure.
    let _ = std::io::stderr().write_all(wrap("", text).as_bytes());
}

/// Writes an error message. Scripts search these, so only a terminal gets them wrapped.
pub(crate) fn error(text: &str) {
    for line in text.lines() {
        if std::io::stderr().is_terminal() {
            note(line);
        } else {
            let _ = writeln!(std::io::stderr(), "{}", line.replace(char::is_control, " "));
        }
    }
}

/// The sink for the engine's log messages, one per write.
pub(crate) struct StderrLog;

impl Write for StderrLog {
    fn write(&mut self, message: &[u8]) -> std::io::Result<usize> {
        note(&String::from_utf8_lossy(message));
        Ok(message.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_wraps_to_terminal_width_without_loss() {
        let text = format!("{} {}\x1b[31m", "wörd ".repeat(50), "x".repeat(250));
        let rows = [vec![text.clone(), "1".to_owned()], vec!["short".to_owned(), "22".to_owned()]];
        for lines in [wrap("  label  ", &text), table(&rows)] {
            assert!(lines.lines().all(|line| line.chars().count() <= COLUMNS), "{lines}");
            assert_eq!((lines.matches("wörd").count(), lines.matches('x').count()), (50, 250));
            assert!(!lines.contains('\x1b'));
        }
    }

    #[test]
    fn a_narrow_sparkline_keeps_the_peak() {
        assert_eq!(sparkline(&[1.0, 0.0, 5.0, 10.0], 10), "▁·▅█");
        assert_eq!(sparkline(&[1.0, 1.0, 10.0, 1.0], 2), "▁█");
    }
}
