//! Prometheus's text format, version 0.0.4. The values exist already, so there is no registry: only a writer.

use std::fmt::{Display, Write};

use logdrive_wal::Histogram;

/// A series of the program that runs the node. Its name gets no prefix.
pub(crate) struct ProgramMetric {
    pub(crate) name: &'static str,
    pub(crate) kind: &'static str,
    pub(crate) help: &'static str,
    pub(crate) read: Box<dyn Fn() -> u64 + Send + Sync>,
}

impl std::fmt::Debug for ProgramMetric {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

/// The text of a scrape. Samples belong to the most recently started family.
#[derive(Default)]
pub(super) struct Exposition {
    text: String,
    family: &'static str,
}

impl Exposition {
    pub(super) fn counter(&mut self, name: &'static str, help: &str) -> &mut Exposition {
        self.begin(name, "counter", help)
    }

    pub(super) fn gauge(&mut self, name: &'static str, help: &str) -> &mut Exposition {
        self.begin(name, "gauge", help)
    }

    /// A whole family, in seconds.
    pub(super) fn histogram(&mut self, name: &'static str, help: &str, histogram: &Histogram) {
        self.histograms(name, help).buckets(&[], histogram);
    }

    pub(super) fn histograms(&mut self, name: &'static str, help: &str) -> &mut Exposition {
        self.begin(name, "histogram", help)
    }

    /// One histogram of a family.
    pub(super) fn buckets(&mut self, labels: &[(&str, &dyn Display)], histogram: &Histogram) {
        let mut count = 0;
        for (bucket, samples) in histogram.buckets.iter().enumerate() {
            count += samples;
            let bound = Histogram::bound_nanos(bucket)
                .map_or("+Inf".to_owned(), |nanos| (nanos as f64 / 1e9).to_string());
            self.line("_bucket", &[labels, &[("le", &bound as &dyn Display)]].concat(), count);
        }
        self.line("_sum", labels, histogram.sum_nanos as f64 / 1e9);
        self.line("_count", labels, count);
    }

    /// A sample without labels.
    pub(super) fn value(&mut self, value: impl Display) {
        self.line("", &[], value);
    }

    /// A sample without labels, if there is one.
    pub(super) fn optional(&mut self, value: Option<impl Display>) {
        value.into_iter().for_each(|value| self.value(value));
    }

    pub(super) fn labelled(&mut self, labels: &[(&str, &dyn Display)], value: impl Display) {
        self.line("", labels, value);
    }

    /// One sample for each value of a label.
    pub(super) fn by(
        &mut self,
        label: &str,
        samples: impl IntoIterator<Item = (impl Display, impl Display)>,
    ) {
        for (name, value) in samples {
            self.line("", &[(label, &name)], value);
        }
    }

    /// A panic leaves the series out.
    pub(super) fn of_program(&mut self, ProgramMetric { name, kind, help, read }: &ProgramMetric) {
        if let Ok(value) = logdrive::panics::contained(read) {
            let help = help.replace('\\', r"\\").replace('\n', r"\n");
            let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}");
        }
    }

    pub(super) fn finish(self) -> String {
        self.text
    }

    fn begin(&mut self, name: &'static str, kind: &str, help: &str) -> &mut Exposition {
        self.family = name;
        let _ = writeln!(self.text, "# HELP logdrive_{name} {help}\n# TYPE logdrive_{name} {kind}");
        self
    }

    fn line(&mut self, suffix: &str, labels: &[(&str, &dyn Display)], value: impl Display) {
        let _ = write!(self.text, "logdrive_{}{suffix}", self.family);
        for (at, (label, text)) in labels.iter().enumerate() {
            let text = text.to_string().replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            let _ = write!(self.text, "{}{label}=\"{text}\"", if at == 0 { '{' } else { ',' });
        }
        let _ = writeln!(self.text, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }
}
