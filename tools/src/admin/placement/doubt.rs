//! What commands say about the rules of a catalog that was rebuilt or recovered.

use logdrive_catalog::{Catalog, Overview};
use logdrive_server::base::output::{count, printable};

use crate::admin::args::CommonArgs;

/// What has become of the rules in a rebuild or a recovery.
pub(super) fn aftermath(catalog: &Catalog, overview: &Overview, common: &CommonArgs) -> String {
    let (rules, nodes) = (catalog.rules(), &catalog.nodes);
    let mut text = String::new();
    if !rules.is_empty() {
        text += &format!("the catalog has {}\n", count(rules.len() as u64, "rule"));
    }
    let is_gone = |region: &String| nodes.values().all(|node| node.region.as_ref() != Some(region));
    if rules.iter().any(|rule| rule.voters.iter().chain(&rule.copies).any(is_gone)) {
        text += &format!(
            "a rule names a region without nodes, and no other takes its place until you run {}\n",
            common.command("rule set")
        );
    }
    if overview.is_paused && nodes.values().any(|node| node.region.is_some()) {
        text += &format!(
            "automatic placement is paused, repairs included. A recovered catalog may lack the latest rules: check {}, set any that are wrong or missing with --wait 0, then run {}\n",
            common.command("rule list"),
            common.command("rebalance --unpause")
        );
    }
    text + &doubt_text(overview, common)
}

/// Empty unless the rules are in doubt.
pub(super) fn doubt_text(overview: &Overview, common: &CommonArgs) -> String {
    let Some(doubt) = &overview.doubt else { return String::new() };
    let reasons = String::from_iter(doubt.reasons.iter().map(|reason| format!("  {}\n", printable(reason))));
    let next = match doubt.can_confirm {
        true => {
            format!("set any rules that are wrong or missing, then run {}", common.command("rule confirm"))
        }
        false => format!("give all keys their rules again with {}", common.command("rule set")),
    };
    format!("the rules are in doubt, so ranges stay in their regions\n{reasons}{next}\n")
}
