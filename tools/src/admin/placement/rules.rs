//! `logdrive rule`: sets, clears and lists the rules of regions.

use std::ops::Range;
use std::time::Duration;

use logdrive::kv::slots::SLOTS;
use logdrive_catalog::{Key, Rule, RuleOverview};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{self, to_json};
use logdrive_server::base::product::Keyspace;
use logdrive_server::diagnosis::placement::{rule_problems, zone_majority};
use serde_json::json;

use super::groups::key;
use super::{CatalogClient, OperationArgs};
use crate::admin::args::CommonArgs;
use crate::admin::cluster::Deadline;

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
        operation: OperationArgs,
    },
    /// Take the rules off a span. Its ranges lose their copies, and their voters may go anywhere.
    Clear {
        #[command(flatten)]
        span: Span,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// List the rules, and say why any is not met. Exits with 5 in that case.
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

pub(crate) fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Set {
            span,
            voters,
            replicas,
            leader,
            copies,
            operation: OperationArgs { wait, common },
        } => {
            let mut client = CatalogClient::open(common)?;
            let mut rule = span.rule(client.keyspace)?;
            (rule.voters, rule.replicas) = (voters.clone(), *replicas);
            (rule.leader, rule.copies) = (leader.clone(), copies.clone());
            submit(&mut client, &rule)?;
            let is_met = follow(&mut client, &rule, *wait, common)?;
            print(&client.overview.rules, common)?;
            Ok(if is_met || *wait == 0 { Exit::Done } else { Exit::TimedOut })
        }
        Command::Clear { span, common } => {
            let mut client = CatalogClient::open(common)?;
            let rule = span.rule(client.keyspace)?;
            submit(&mut client, &rule)?;
            print(&client.overview.rules, common).map(|()| Exit::Done)
        }
        Command::List(common) => {
            let rules = CatalogClient::open(common)?.overview.rules;
            print(&rules, common)?;
            Ok(if rules.iter().all(RuleOverview::is_met) { Exit::Done } else { Exit::Unhealthy })
        }
    }
}

/// Returns once the overview lists the new rules.
fn submit(client: &mut CatalogClient, rule: &Rule) -> Result<(), Failure> {
    if client.level < logdrive::levels::REGIONS {
        return Err(Failure::with_help(
            Exit::Refused,
            "rules need feature level 7",
            "see `logdrive cluster upgrade`",
        ));
    }
    let mut request = client.request()?;
    request.rules.push(rule.clone());
    client.submit(&request)?;
    let deadline = Deadline::after(client.patience);
    client.refresh()?;
    while !client.catalog.rules().iter().eq(client.overview.rules.iter().map(|found| &found.rule))
        && deadline.pause()
    {
        client.refresh()?;
    }
    Ok(())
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

fn print(rules: &[RuleOverview], common: &CommonArgs) -> Result<(), Failure> {
    output::print(&match rules {
        _ if common.json => to_json(&json!({ "rules": rules }))?,
        [] => "there are no rules\n".to_owned(),
        _ => text(rules),
    })
}

/// A table of the rules, and what is wrong with them.
pub(super) fn text(rules: &[RuleOverview]) -> String {
    let mut rows =
        vec![["rule", "voters", "leader", "copies", "ranges", "state"].map(str::to_owned).to_vec()];
    let regions = |names: &[String]| {
        if names.is_empty() { "-".to_owned() } else { output::printable(&names.join(",")) }
    };
    rows.extend(rules.iter().map(|found @ RuleOverview { rule, .. }| {
        vec![
            output::printable(&found.span),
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
