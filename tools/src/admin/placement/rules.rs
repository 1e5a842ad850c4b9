//! `logdrive rule`: sets, clears, confirms and lists the rules of regions.

use std::io::IsTerminal;
use std::ops::Range;
use std::time::Duration;

use logdrive::kv::slots::SLOTS;
use logdrive_catalog::{Key, Rule, RuleEffect, RuleMove, RuleOverview};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{self, count, printable, to_json};
use logdrive_server::base::product::Keyspace;
use logdrive_server::base::units::Bytes;
use logdrive_server::diagnosis::placement::{rule_problems, zone_majority};
use serde_json::{Value, json};

use super::doubt::doubt_text;
use super::groups::key;
use super::{CatalogClient, INDEX_WAIT, OperationArgs, refused};
use crate::admin::args::{CommonArgs, is_confirmed};
use crate::admin::cluster::Deadline;

/// How long `list` waits for the planner's first pass.
const PASS_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Give a span its regions, in place of any earlier rule there, and wait until its ranges are in place.
    Set {
        #[command(flatten)]
        span: Span,
        /// The regions over which the voters are spread.
        #[arg(long, value_name = "REGION,...", value_delimiter = ',', required = true)]
        voters: Vec<String>,
        /// The number of voters.
        #[arg(long, value_name = "N", default_value_t = 3)]
        replicas: u8,
        /// The one of those regions that leads.
        #[arg(long, value_name = "REGION")]
        leader: Option<String>,
        /// The regions that each hold a read-only copy.
        #[arg(long, value_name = "REGION,...", value_delimiter = ',')]
        copies: Vec<String>,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        operation: OperationArgs,
    },
    /// Take the rules off a span. Its ranges lose their copies, and their voters may go anywhere.
    Clear {
        #[command(flatten)]
        span: Span,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Accept the listed rules after the catalog was rebuilt or recovered, so that ranges may change their regions again.
    Confirm {
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// List the rules, and say why any is not met or in doubt. Exits with 5 in that case.
    List(CommonArgs),
}

/// Without any of these, it is everything.
#[derive(Debug, clap::Args)]
pub(crate) struct Span {
    /// The first key (default: the lowest). Write any byte as \xNN.
    #[arg(long, value_name = "KEY", value_parser = key)]
    from: Option<Key>,
    /// The first key after the span (default: none).
    #[arg(long, value_name = "KEY", value_parser = key)]
    to: Option<Key>,
    /// The first and the last hash slot, in a cluster that has those instead of key ranges.
    #[arg(long, value_name = "FIRST-LAST", value_parser = slots, conflicts_with_all = ["from", "to"])]
    slots: Option<Range<u16>>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Consent {
    /// Say which rules it would replace and which ranges would move, and change nothing.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask first. It asks only if both input and output are a terminal, and never with --json.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Set { span, voters, replicas, leader, copies, consent, operation } => {
            let client = CatalogClient::open(&operation.common)?;
            let mut rule = span.rule(client.keyspace)?;
            (rule.voters, rule.replicas) = (voters.clone(), *replicas);
            (rule.leader, rule.copies) = (leader.clone(), copies.clone());
            change(client, Some(&rule), consent, operation.wait, &operation.common)
        }
        Command::Clear { span, consent, common } => {
            let client = CatalogClient::open(common)?;
            let rule = span.rule(client.keyspace)?;
            change(client, Some(&rule), consent, 0, common)
        }
        Command::Confirm { consent, common } => {
            change(CatalogClient::open(common)?, None, consent, 0, common)
        }
        Command::List(common) => {
            let (mut client, deadline) = (CatalogClient::open(common)?, Deadline::after(PASS_WAIT));
            while client.overview.rules.iter().any(|found| found.ranges == 0) && deadline.pause() {
                client.refresh()?;
            }
            print(&client, json!({}), common)?;
            let is_met = client.overview.rules.iter().all(RuleOverview::is_met);
            Ok(if is_met && client.overview.doubt.is_none() { Exit::Done } else { Exit::Unhealthy })
        }
    }
}

/// Sets a rule, or with `None` confirms all. The request fails if the rules have changed since their preview.
fn change(
    mut client: CatalogClient,
    rule: Option<&Rule>,
    consent: &Consent,
    wait_s: u32,
    common: &CommonArgs,
) -> Result<Exit, Failure> {
    let mut request = client.request()?;
    request.rules.extend(rule.cloned());
    request.confirms_rules = rule.is_none() && client.overview.doubt.is_some();
    let is_needed = rule.is_some() || request.confirms_rules;
    let (level, what) = match rule {
        Some(_) => (logdrive::levels::REGIONS, "rules need"),
        None => (logdrive::levels::KEPT_RULES, "give all keys a rule instead: a confirmation needs"),
    };
    if is_needed && client.level < level {
        let what = format!("{what} feature level {level}");
        return Err(Failure::with_help(Exit::Refused, what, "see `logdrive cluster upgrade`"));
    }
    let preview = client.catalog.clone().execute(logdrive_catalog::Command::Request(request.clone()));
    preview.map_err(|refusal| refused(&refusal))?;
    let effect = client.catalog.effect_of(rule);
    let replaces = Vec::from_iter(effect.replaces.iter().map(|(_, rule)| rule));
    let report = json!({ "replaces": replaces, "moves": effect.moves });
    if consent.dry_run {
        let text = effect_text(&effect) + "\nnothing was changed\n";
        return output::print(&if common.json { to_json(&report)? } else { text }).map(|()| Exit::Done);
    }
    if is_needed {
        if !common.json {
            consent.ask(&effect)?;
        }
        client.submit(&request)?;
        await_overview(&mut client)?;
    }
    let awaited = rule.filter(|rule| !rule.voters.is_empty());
    let is_met = awaited.map_or(Ok(true), |rule| follow(&mut client, rule, wait_s, common))?;
    print(&client, report, common)?;
    Ok(if is_met || wait_s == 0 { Exit::Done } else { Exit::TimedOut })
}

impl Consent {
    /// Says what will happen, and fails if the user declines.
    fn ask(&self, effect: &RuleEffect) -> Result<(), Failure> {
        output::note(effect_text(effect));
        let is_harmless = effect.replaces.is_empty() && effect.moves.is_empty();
        let can_ask = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        if self.yes || is_harmless || !can_ask || is_confirmed("This takes effect at once.") {
            return Ok(());
        }
        Err(Failure::with_help(Exit::Refused, "nothing was changed", "to go on, answer yes, or add --yes"))
    }
}

fn effect_text(RuleEffect { replaces, moves, .. }: &RuleEffect) -> String {
    let ranges = moves.iter().map(|planned| planned.ranges).sum();
    let head = format!(
        "this replaces {}, and may move {}",
        count(replaces.len() as u64, "rule"),
        count(ranges, "range")
    );
    let replaced = replaces.iter().map(|(span, rule)| format!("replaces the rule for {span}: {rule}"));
    let moved = moves.iter().map(|RuleMove { from, to, ranges, bytes, .. }| {
        let size = if *bytes > 0 { format!(" ({})", Bytes(*bytes)) } else { String::new() };
        format!("moves {}{size} from {from} to {to}", count(*ranges, "range"))
    });
    replaced.chain(moved).fold(head, |text, line| text + "\n  " + &printable(&line))
}

/// Returns once the overview has the catalog's rules.
fn await_overview(client: &mut CatalogClient) -> Result<(), Failure> {
    let deadline = Deadline::after(client.patience);
    loop {
        client.refresh()?;
        let CatalogClient { catalog, overview, .. } = &*client;
        let has_rules = catalog.rules().iter().eq(overview.rules.iter().map(|found| &found.rule));
        if (has_rules && (overview.doubt.is_none() || catalog.has_doubt())) || !deadline.pause() {
            return Ok(());
        }
    }
}

/// Waits while the catalog checks its rules, as long as it answers.
pub(super) fn await_verdict(client: &mut CatalogClient) {
    let deadline = Deadline::after(INDEX_WAIT);
    while client.overview.doubt.as_ref().is_some_and(|doubt| doubt.is_checking)
        && deadline.pause()
        && client.try_refresh().is_ok()
    {}
}

/// Waits until a rule is met, and says what it waits for. Returns whether it is.
fn follow(
    client: &mut CatalogClient,
    rule: &Rule,
    wait_s: u32,
    common: &CommonArgs,
) -> Result<bool, Failure> {
    let (deadline, mut noted) = (Deadline::after(Duration::from_secs(wait_s.into())), None);
    loop {
        if !client.catalog.rules().contains(rule) {
            let help = "`logdrive rule list` shows the rules that hold now";
            return Err(Failure::with_help(
                Exit::Mismatch,
                "another operator has replaced the rule meanwhile",
                help,
            ));
        }
        let found = client.overview.rules.iter().find(|found| found.rule == *rule);
        if found.is_some_and(RuleOverview::is_met) || deadline.is_over() {
            return Ok(found.is_some_and(RuleOverview::is_met));
        }
        let problem =
            found.filter(|found| found.ranges > 0).and_then(|found| rule_problems(found).into_iter().next());
        if let Some(problem) = problem.filter(|problem| !common.json && noted.as_ref() != Some(problem)) {
            output::note(noted.insert(problem));
        }
        client.pause_and_refresh()?;
    }
}

fn print(client: &CatalogClient, mut report: Value, common: &CommonArgs) -> Result<(), Failure> {
    let rules = &client.overview.rules;
    report["rules"] = json!(rules);
    client.overview.doubt.iter().for_each(|doubt| report["doubt"] = json!(doubt));
    let table = if rules.is_empty() { "there are no rules\n".to_owned() } else { text(rules) };
    output::print(&if common.json {
        to_json(&report)?
    } else {
        table + &doubt_text(&client.overview, common)
    })
}

/// A table of the rules, and what is wrong with them.
pub(super) fn text(rules: &[RuleOverview]) -> String {
    let mut rows =
        vec![["rule", "voters", "leader", "copies", "ranges", "state"].map(str::to_owned).to_vec()];
    let regions = |names: &[String]| {
        if names.is_empty() { "-".to_owned() } else { printable(&names.join(",")) }
    };
    rows.extend(rules.iter().map(|found @ RuleOverview { rule, .. }| {
        vec![
            printable(&found.span),
            format!("{} in {}", rule.replicas, regions(&rule.voters)),
            regions(rule.leader.as_slice()),
            regions(&rule.copies),
            found.ranges.to_string(),
            if found.is_met() { "met" } else { "not met" }.to_owned(),
        ]
    }));
    let notes = rules.iter().flat_map(|found| rule_problems(found).into_iter().chain(zone_majority(found)));
    notes.fold(output::align(&rows), |text, note| text + &note + "\n")
}

impl Span {
    /// A rule without voters.
    fn rule(&self, keyspace: Keyspace) -> Result<Rule, Failure> {
        let refuse = |what, help| Err(Failure::with_help(Exit::Refused, what, help));
        match keyspace {
            Keyspace::Ranges if self.slots.is_some() => {
                refuse("this cluster has key ranges, not hash slots", "use --from and --to")
            }
            Keyspace::Ranges => {
                Ok(Rule::for_keys(self.from.as_deref().unwrap_or_default(), self.to.as_deref(), &[]))
            }
            Keyspace::Slots if self.from.is_some() || self.to.is_some() => {
                refuse("this cluster has hash slots, not key ranges", "use --slots")
            }
            Keyspace::Slots => Ok(Rule::for_slots(self.slots.clone().unwrap_or(0..SLOTS), &[])),
            Keyspace::Plain => refuse(
                "this cluster has plain groups, and a rule needs keys or slots",
                "use `logdrive group move`",
            ),
        }
    }
}

fn slots(text: &str) -> Result<Range<u16>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.trim().parse(), last.trim().parse::<u16>()) {
        (Ok(first), Ok(last)) if first <= last && last < SLOTS => Ok(first..last + 1),
        _ => Err(format!("expected FIRST-LAST, within 0-{}", SLOTS - 1)),
    }
}
