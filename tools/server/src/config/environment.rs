//! What lets one file serve all nodes: values from the environment, and a node that finds its number by its address.
//!
//! The parsed document is rewritten before it is read, so a problem still points at the place in the file.

use std::env::VarError;

use logdrive_config::{Problem, Source};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

const OPENING: &str = "${env:";
const DEFAULT: &str = ":-";
/// Stands for the node's number under `[security]`.
const NODE: &str = "${node}";

/// Looks up a variable.
pub(super) type Variables<'a> = &'a dyn Fn(&str) -> Result<String, VarError>;

pub(super) fn apply(
    source: &Source,
    file: &mut DeTable<'_>,
    variables: Variables<'_>,
) -> Result<(), Problem> {
    file.iter_mut().try_for_each(|(_, value)| expand_value(source, value, variables))?;
    find_node(source, file)?;
    let node = file.get("node").and_then(|node| number(node.get_ref()));
    if let (Some(node), Some(DeValue::Table(security))) =
        (node, file.get_mut("security").map(Spanned::get_mut))
    {
        for (_, value) in security.iter_mut() {
            if let DeValue::String(text) = value.get_mut() {
                *text = text.replace(NODE, &node.to_string()).into();
            }
        }
    }
    Ok(())
}

fn expand_value(
    source: &Source,
    value: &mut Spanned<DeValue<'_>>,
    variables: Variables<'_>,
) -> Result<(), Problem> {
    let span = value.span();
    let expanded = match value.get_mut() {
        DeValue::Table(table) => {
            return table.iter_mut().try_for_each(|(_, value)| expand_value(source, value, variables));
        }
        DeValue::Array(items) => {
            return items.iter_mut().try_for_each(|value| expand_value(source, value, variables));
        }
        DeValue::String(text) if text.contains(OPENING) => {
            expand(text, variables).map_err(|reason| Problem::error(source, span, reason))?
        }
        _ => return Ok(()),
    };
    *value.get_mut() = DeValue::String(expanded.into());
    Ok(())
}

/// The variables that a value refers to.
pub(super) fn variables_in(text: &str) -> Vec<String> {
    text.split(OPENING).skip(1).filter_map(|rest| Some(rest.split(['}', ':']).next()?.to_owned())).collect()
}

/// Replaces each `${env:NAME}` and `${env:NAME:-default}`. What a variable holds is not expanded again.
fn expand(mut rest: &str, variables: Variables<'_>) -> Result<String, String> {
    let mut expanded = String::new();
    while let Some((before, reference)) = rest.split_once(OPENING) {
        let (reference, after) =
            reference.split_once('}').ok_or(format!("`{OPENING}` has no closing brace"))?;
        let (name, default) =
            reference.split_once(DEFAULT).map_or((reference, None), |(name, default)| (name, Some(default)));
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return Err(format!(
                "`{name}` is not the name of a variable: write {OPENING}NAME}} or {OPENING}NAME{DEFAULT}default}}"
            ));
        }
        let value = match variables(name) {
            Ok(value) if !value.is_empty() => value,
            Err(VarError::NotUnicode(_)) => return Err(format!("the environment variable {name} is not UTF-8")),
            _ => default.map(str::to_owned).ok_or(format!(
                "the environment variable {name} is not set, or is empty: set it, or write {OPENING}{name}{DEFAULT}default}}"
            ))?,
        };
        expanded.extend([before, &value]);
        rest = after;
    }
    Ok(expanded + rest)
}

/// Replaces an address in `node` with the id of the entry that has it as `peers`.
fn find_node(source: &Source, file: &mut DeTable<'_>) -> Result<(), Problem> {
    let Some(node) = file.get("node") else { return Ok(()) };
    let Some(address) = node.get_ref().as_str().filter(|text| text.contains(':')) else { return Ok(()) };
    let entries = file.get("nodes").and_then(|nodes| nodes.get_ref().as_array());
    let mut known = Vec::new();
    for entry in entries.into_iter().flat_map(|entries| entries.iter()).map(Spanned::get_ref) {
        if let (Some(id), Some(peers)) = (entry.get("id"), entry.get("peers")) {
            known.extend(peers.get_ref().as_str().map(|peers| (peers, id)));
        }
    }
    let Some((_, id)) = known.iter().find(|(peers, _)| *peers == address) else {
        let known: Vec<&str> = known.iter().map(|(peers, _)| *peers).collect();
        let reason =
            format!("this node is at {address}, but `nodes` lists as `peers` only {}", known.join(", "));
        return Err(Problem::error(source, node.span(), reason));
    };
    let id = id.get_ref().clone();
    if let Some(node) = file.get_mut("node") {
        *node.get_mut() = id;
    }
    Ok(())
}

/// An integer, with or without quotes.
fn number(value: &DeValue<'_>) -> Option<u32> {
    match value {
        DeValue::Integer(integer) => u32::from_str_radix(integer.as_str(), integer.radix()).ok(),
        value => value.as_str()?.trim().parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_replaced_once_and_bad_ones_are_explained() {
        let variables = |name: &str| match name {
            "A" => Ok("${env:B}\"".to_owned()),
            "EMPTY" => Ok(String::new()),
            _ => Err(VarError::NotPresent),
        };
        let expand = |text| expand(text, &variables);
        assert_eq!(expand("<${env:A}${env:A:-x}>").unwrap(), "<${env:B}\"${env:B}\">");
        assert_eq!(expand("${env:B:-a:1} ${env:EMPTY:-b}${env:B:-} $A ${A}").unwrap(), "a:1 b $A ${A}");
        for (text, reason) in [
            ("${env:B}", "B is not set"),
            ("${env:EMPTY}", "is empty"),
            ("${env:A", "closing brace"),
            ("${env:}", "not the name"),
            ("${env:A=1}", "not the name"),
        ] {
            assert!(expand(text).unwrap_err().contains(reason), "{text}");
        }
    }
}
