//! A workload file: how a database is loaded, and its weighted operations. `docs/measure/database.md` describes it.

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use super::template::{Filler, Template};

/// What each account of a transfer is loaded with. A balance may fall below zero.
pub(crate) const BALANCE: i64 = 1000;

/// All but `transfers` have the commands of the tutorial's database.
const PRESETS: [(&str, &str); 9] = [
    ("a", include_str!("../../workloads/a.toml")),
    ("b", include_str!("../../workloads/b.toml")),
    ("c", include_str!("../../workloads/c.toml")),
    ("d", include_str!("../../workloads/d.toml")),
    ("e", include_str!("../../workloads/e.toml")),
    ("f", include_str!("../../workloads/f.toml")),
    ("r", include_str!("../../workloads/r.toml")),
    ("transfers", include_str!("../../workloads/transfers.toml")),
    ("writes", include_str!("../../workloads/writes.toml")),
];

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Script {
    /// Defaults for some options of `run`.
    #[serde(default)]
    pub(crate) options: String,
    /// Every key begins with this.
    #[serde(default)]
    pub(crate) prefix: String,
    pub(crate) key: Template,
    #[serde(default)]
    pub(crate) load: Loading,
    #[serde(rename = "operation")]
    pub(crate) steps: Vec<Step>,
    #[serde(skip)]
    pub(crate) is_preset: bool,
}

/// What each key gets before the first run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Loading {
    pub(crate) row: Option<Template>,
    pub(crate) commands: Vec<Template>,
}

/// One `[[operation]]`: a get, query or scan, a command, or the first and then the second.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Step {
    pub(crate) name: String,
    pub(super) weight: u32,
    pub(super) key: Option<Template>,
    #[serde(default)]
    pub(super) new_key: bool,
    #[serde(default)]
    pub(super) get: bool,
    pub(super) query: Option<Template>,
    /// The least and the most rows to ask for.
    pub(super) scan: Option<[u32; 2]>,
    pub(super) end: Option<Template>,
    pub(super) command: Option<Template>,
    /// The reply to its first request.
    pub(super) expect: Option<Template>,
    #[serde(default)]
    pub(super) may_reject: bool,
    /// A transaction on two keys, instead of all the above.
    #[serde(default)]
    pub(super) transfer: bool,
}

impl Script {
    /// A preset, or else a file.
    pub(crate) fn named(name: &str) -> Result<Script> {
        if let Some((_, text)) = PRESETS.iter().find(|preset| preset.0.eq_ignore_ascii_case(name)) {
            return Ok(Script { is_preset: true, ..Script::parse(text)? });
        }
        let bytes = logdrive_db::lower::server::config::read(name.as_ref()).with_context(|| {
            format!("--workload {name} is neither a to f, nor r, transfers or writes, nor a readable file")
        })?;
        let parse = || Script::parse(str::from_utf8(&bytes)?);
        parse().with_context(|| format!("--workload {name}"))
    }

    fn parse(text: &str) -> Result<Script> {
        let mut script: Script = toml::from_str(text)?;
        ensure!(
            script.key.is_fixed(),
            "`key` must be the same each time: use only {{n}}, {{hash}} and {{hex}}"
        );
        ensure!(script.weight() > 0, "add an [[operation]] with a weight above 0");
        for step in &script.steps {
            step.check().with_context(|| format!("operation `{}`", step.name))?;
        }
        if script.has_transfers() {
            ensure!(
                script.steps.len() == 1 && script.load.row.is_none() && script.load.commands.is_empty(),
                "a transfer loads its own accounts: leave out `load` and the other operations"
            );
            script.load.row = Template::try_from(BALANCE.to_string()).ok();
        }
        Ok(script)
    }

    pub(crate) fn has_transfers(&self) -> bool {
        self.steps.iter().any(|step| step.transfer)
    }

    pub(crate) fn only_writes(&self) -> bool {
        !self
            .steps
            .iter()
            .any(|step| step.get || step.transfer || step.query.is_some() || step.scan.is_some())
    }

    pub(crate) fn key_from(&self, template: &Template, filler: &mut Filler) -> Vec<u8> {
        let key = template.fill(b"", filler);
        if self.prefix.is_empty() { key } else { [self.prefix.as_bytes(), &key].concat() }
    }

    fn weight(&self) -> u64 {
        self.steps.iter().map(|step| u64::from(step.weight)).sum()
    }

    /// The index of a random step.
    pub(super) fn draw(&self, filler: &mut Filler) -> usize {
        let (drawn, mut sum) = (filler.random.below(self.weight()), 0);
        let has_it = |step: &Step| {
            sum += u64::from(step.weight);
            drawn < sum
        };
        self.steps.iter().position(has_it).unwrap_or(0)
    }

    /// The share of the operations that write nothing.
    pub(crate) fn reads(&self) -> f64 {
        let reads = self.steps.iter().filter(|step| !step.writes());
        reads.fold(0.0, |sum, step| sum + f64::from(step.weight)) / self.weight() as f64
    }
}

impl Step {
    pub(super) fn writes(&self) -> bool {
        self.command.is_some() || self.transfer
    }

    fn check(&self) -> Result<()> {
        let Step { query, scan, command, expect, .. } = self;
        ensure!(!self.get || (query.is_none() && scan.is_none()), "a get takes the place of a query or scan");
        let has_request = self.get || query.is_some() || scan.is_some() || command.is_some();
        ensure!(has_request || self.transfer, "give it a command, query or scan");
        ensure!(
            !self.transfer || !has_request && expect.is_none() && self.key.is_none(),
            "a transfer takes only a name and a weight"
        );
        ensure!(query.is_none() || scan.is_none(), "give it a query or a scan, not both");
        ensure!(
            scan.is_none_or(|[low, high]| (1..=high).contains(&low)),
            "`scan` is the least and the most rows, as in [1, 100]"
        );
        ensure!(self.end.is_none() || scan.is_some(), "`end` needs a scan");
        ensure!(!self.new_key || command.is_some(), "`new_key` needs a command");
        ensure!(
            expect.as_ref().is_none_or(|expect| expect.is_value() || expect.is_fixed()),
            "`expect` must be \"{{value}}\", or have no random part"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Sizes;

    #[test]
    fn operations_follow_their_weights() {
        assert_eq!(
            PRESETS.map(|(name, _)| Script::named(name).unwrap().reads()),
            [0.5, 0.95, 1.0, 0.95, 0.95, 0.5, 0.5, 0.0, 0.0]
        );
        let script = Script::parse(include_str!("../../workloads/orders.toml")).unwrap();
        let (mut filler, mut counts) = (Filler::new(1, 0, Sizes { min: 8, max: 8 }), [0; 3]);
        (0..10_000).for_each(|_| counts[script.draw(&mut filler)] += 1);
        assert_eq!(counts.map(|count| (count + 250) / 500), [6, 12, 2]);
    }

    #[test]
    fn bad_file_names_its_mistake() {
        for (rest, reason) in [
            ("weight = 0\nquery = ''", "weight above 0"),
            ("weight = 1", "operation `x`: give it a command"),
            ("weight = 1\ntransfer = true\nquery = ''", "only a name and a weight"),
            ("weight = 1\nscan = [5, 1]", "the least and the most"),
            ("weight = 1\nquery = '{m}'", "line 5"),
            ("weight = 1\nqeury = ''", "unknown field `qeury`"),
        ] {
            let error =
                Script::parse(&format!("key = '{{n}}'\n[[operation]]\nname = 'x'\n{rest}")).unwrap_err();
            assert!(format!("{error:#}").contains(reason), "{error:#}");
        }
    }
}
