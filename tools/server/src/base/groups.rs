//! Which groups a command is for: `7`, `1-16,20`, `all`.

use std::collections::BTreeSet;
use std::str::FromStr;

/// Groups as named on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Groups {
    All,
    /// Inclusive ranges.
    Some(Vec<(u64, u64)>),
}

impl Groups {
    /// Whether a group is among them.
    pub fn contains(&self, group: u64) -> bool {
        match self {
            Groups::All => true,
            Groups::Some(ranges) => ranges.iter().any(|&(first, last)| (first..=last).contains(&group)),
        }
    }

    /// The selected groups among those that exist, ascending. The error is an end of a range that does not exist.
    pub fn among(&self, known: &BTreeSet<u64>) -> Result<Vec<u64>, u64> {
        if let Groups::Some(ranges) = self
            && let Some(end) =
                ranges.iter().flat_map(|&(first, last)| [last, first]).find(|end| !known.contains(end))
        {
            return Err(end);
        }
        Ok(known.iter().copied().filter(|group| self.contains(*group)).collect())
    }
}

impl FromStr for Groups {
    type Err = String;

    fn from_str(text: &str) -> Result<Groups, String> {
        if text.eq_ignore_ascii_case("all") {
            return Ok(Groups::All);
        }
        let number = |text: &str| text.parse::<u64>().ok().filter(|number| *number > 0);
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let range = number(first).zip(number(last)).filter(|(first, last)| first <= last);
            range
                .ok_or_else(|| format!("`{part}` is not a group or a range of groups: use 7, 1-16,20 or all"))
        };
        text.split(',').map(range).collect::<Result<Vec<_>, _>>().map(Groups::Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_selected_by_id_range_or_all() {
        let groups = |text: &str| text.parse::<Groups>().expect(text).among(&(1..=20).collect());
        assert_eq!(groups("7"), Ok(vec![7]));
        assert_eq!(groups("3-5,1,4"), Ok(vec![1, 3, 4, 5]));
        assert_eq!(groups("all").map(|all| all.len()), Ok(20));
        assert_eq!(groups("19-21"), Err(21));
        for wrong in ["", "0", "a", "5-3", "1-", "1,,2", "-"] {
            assert!(wrong.parse::<Groups>().is_err(), "{wrong}");
        }
    }
}
