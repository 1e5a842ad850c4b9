//! A catalog that cannot vouch for its rules.

use super::Severity::Warning;
use super::{Cluster, Finding, Rule};
use crate::base::output::printable;

pub(super) const RULES: &[Rule] = &[unconfirmed_rules];

fn unconfirmed_rules(cluster: &Cluster) -> Option<Finding> {
    let doubt = cluster.overview()?.doubt.as_ref()?;
    let next = match doubt.can_confirm {
        true => format!(
            "The catalog was rebuilt or recovered, and may lack the latest rules. Check them with {}, and set any that are wrong or missing. Then run {}.",
            cluster.command("rule list"),
            cluster.command("rule confirm")
        ),
        false => format!(
            "Give all keys their rules again with {}. Or run {}: the catalog then looks for the old rules by itself.",
            cluster.command("rule set"),
            cluster.command("cluster upgrade")
        ),
    };
    let evidence = doubt.reasons.iter().map(|reason| printable(reason)).collect();
    Warning.finding(
        "rules_unconfirmed",
        "Ranges stay in their regions until the rules are confirmed",
        evidence,
        next,
    )
}
