//! Sets of fault numbers, as `--only-faults` takes them.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use super::fault::FaultId;

/// A set of fault numbers, written as `3,17-20`; `none` is the empty set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FaultSet(pub BTreeSet<FaultId>);

impl fmt::Display for FaultSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("none");
        }
        let mut runs: Vec<(u32, u32)> = Vec::new();
        for FaultId(id) in &self.0 {
            match runs.last_mut() {
                Some((_, last)) if *last + 1 == *id => *last = *id,
                _ => runs.push((*id, *id)),
            }
        }
        let text: Vec<String> = runs
            .into_iter()
            .map(|(first, last)| if first == last { first.to_string() } else { format!("{first}-{last}") })
            .collect();
        f.write_str(&text.join(","))
    }
}

/// Not a set of fault numbers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected fault numbers such as `3,17-20` or `none`, found `{text}`")]
pub struct BadFaultSet {
    text: String,
}

impl FromStr for FaultSet {
    type Err = BadFaultSet;

    fn from_str(text: &str) -> Result<FaultSet, BadFaultSet> {
        let bad = || BadFaultSet { text: text.to_owned() };
        let mut set = BTreeSet::new();
        if text == "none" {
            return Ok(FaultSet(set));
        }
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last): (u32, u32) =
                (first.parse().map_err(|_| bad())?, last.parse().map_err(|_| bad())?);
            if first > last || last - first > 1_000_000 {
                return Err(bad());
            }
            set.extend((first..=last).map(FaultId));
        }
        Ok(FaultSet(set))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_set_round_trips() {
        for text in ["none", "0", "3,17-20", "1-2,4,9-12"] {
            let set: FaultSet = text.parse().unwrap();
            assert_eq!(set.to_string(), text);
        }
        for text in ["", "a", "4-2", "1,,2", "1-"] {
            assert!(text.parse::<FaultSet>().is_err(), "{text}");
        }
    }
}
