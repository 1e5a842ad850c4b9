//! Progress on standard error: a live line on a terminal, and a line per step elsewhere.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use crate::format::{count, micros};
use crate::terminal;

const SPARKLINE_SECONDS: usize = 20;
const BAR_STEPS: u64 = 1000;

/// A status line on standard error, shown only on a terminal.
pub(crate) fn spinner(what: &'static str) -> ProgressBar {
    styled(ProgressBar::new_spinner().with_prefix(what), "{spinner} {prefix}: {msg:80!}")
}

fn styled(bar: ProgressBar, template: &str) -> ProgressBar {
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style.progress_chars("=> "));
    }
    bar.with_finish(ProgressFinish::AndClear)
}

/// A bar over the steps of a command, with the figures of the last seconds.
pub(crate) struct ProgressDisplay {
    bar: ProgressBar,
    is_silent: bool,
    steps: usize,
    done: usize,
    p99s: Vec<f64>,
    has_shown_figures: bool,
}

impl ProgressDisplay {
    pub(crate) fn new(steps: usize) -> ProgressDisplay {
        let bar = styled(ProgressBar::new(BAR_STEPS), "[{bar:14}] {elapsed:>3} {msg:58!}");
        bar.enable_steady_tick(Duration::from_millis(250));
        ProgressDisplay { bar, is_silent: false, steps, ..ProgressDisplay::silent() }
    }

    /// For one more step after the first figures have been shown.
    pub(crate) fn follow_up() -> ProgressDisplay {
        ProgressDisplay { has_shown_figures: true, ..ProgressDisplay::new(1) }
    }

    /// For a child process, whose parent shows the progress.
    pub(crate) fn silent() -> ProgressDisplay {
        let bar = ProgressBar::hidden();
        ProgressDisplay {
            bar,
            is_silent: true,
            steps: 1,
            done: 0,
            p99s: Vec::new(),
            has_shown_figures: false,
        }
    }

    pub(crate) fn status(&self, text: &str) {
        self.bar.set_message(text.to_owned());
    }

    /// Prints a permanent line above the bar.
    pub(crate) fn say(&self, line: &str) {
        if !self.is_silent {
            self.bar.suspend(|| terminal::note(line));
        }
    }

    /// Sets how much of the current step is done, from 0 to 1.
    pub(crate) fn advance(&self, part: f64) {
        self.bar
            .set_position(((self.done as f64 + part.min(1.0)) / self.steps as f64 * BAR_STEPS as f64) as u64);
    }

    pub(crate) fn finish_step(&mut self) {
        self.done += 1;
        self.p99s.clear();
        self.advance(0.0);
    }

    /// Finishes a step. On a terminal, its line only replaces the status.
    pub(crate) fn round(&mut self, line: &str) {
        self.finish_step();
        if self.bar.is_hidden() { self.say(line) } else { self.status(line) }
    }

    /// Shows the figures of a second that has just ended.
    pub(crate) fn second(&mut self, is_warmup: bool, rate: f64, p99: f64) {
        self.p99s.push(p99);
        self.p99s.drain(..self.p99s.len().saturating_sub(SPARKLINE_SECONDS));
        let phase = if is_warmup { "warm-up: " } else { "" };
        let figures = if p99 > 0.0 {
            format!("{phase}{}/s, p99 {}", count(rate), micros(p99))
        } else {
            format!("{phase}no request completed")
        };
        if self.bar.is_hidden() && !std::mem::replace(&mut self.has_shown_figures, true) {
            self.say(&format!("first second, {figures}"));
        }
        self.status(&format!("{figures} {}", terminal::sparkline(&self.p99s, SPARKLINE_SECONDS)));
    }
}
