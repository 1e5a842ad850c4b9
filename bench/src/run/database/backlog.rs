//! The store's compaction backlog: the size of the tables outside its main level.
//!
//! It is read from lsm-tree's list of tables, which works for the nodes of every release.

use std::fs;
use std::path::Path;

/// The first byte of a list.
const FORMAT: u8 = 3;
/// A table's id, checksum and sequence number.
const TABLE_BYTES: usize = 33;
/// Two means that differ by less than this share are level.
const LEVEL_SHARE: f64 = 0.1;
/// They must also be within this share of the swing. On a steady climb, however slow, they are half of it apart.
const SWING_SHARE: f64 = 0.25;

/// For a node's data directory. `None` if the format is unknown.
pub(super) fn bytes(directory: &Path) -> Option<u64> {
    let trees = fs::read_dir(directory.join("store/tree/keyspaces")).ok()?.flatten();
    // The first only lists the others. A compaction may delete a file that was just listed.
    trees.filter(|tree| tree.file_name() != "0").map(|tree| (0..3).find_map(|_| of_tree(&tree.path()))).sum()
}

fn of_tree(tree: &Path) -> Option<u64> {
    let version = u64::from_le_bytes(*fs::read(tree.join("current")).ok()?.first_chunk()?);
    let levels = levels(&fs::read(tree.join(format!("v{version}"))).ok()?)?;
    let size = |id: &u64| Some(tree.join(format!("tables/{id}")).metadata().ok()?.len());
    let sizes: Option<Vec<u64>> =
        levels.iter().map(|tables| tables.iter().map(size).sum::<Option<u64>>()).collect();
    Some(outside_main_level(&sizes?))
}

/// The main level is the largest after the first. It need not be the deepest, which a running compaction may be emptying.
fn outside_main_level(sizes: &[u64]) -> u64 {
    sizes.iter().sum::<u64>() - sizes.iter().skip(1).copied().max().unwrap_or(0)
}

/// The ids of each level's tables. They follow the format, the crate's version as text, and three more bytes.
fn levels(list: &[u8]) -> Option<Vec<Vec<u64>>> {
    let list = list.strip_prefix(&[FORMAT])?;
    let mut rest = list.get(list.iter().position(u8::is_ascii_control)? + 3..)?;
    let mut levels = vec![Vec::new(); usize::from(*rest.split_off_first()?)];
    for tables in &mut levels {
        for _run in 0..*rest.split_off_first()? {
            for _ in 0..u32::from_le_bytes(*rest.split_off(..4)?.first_chunk()?) {
                tables.push(u64::from_le_bytes(*rest.split_off(..TABLE_BYTES)?.first_chunk()?));
            }
        }
    }
    Some(levels)
}

/// Whether a series has stopped rising and falling. A backlog is a sawtooth, so the means of its last two thirds are compared.
pub(super) fn is_level(series: &[f64]) -> bool {
    let third = (series.len() / 3).max(1);
    let Some(recent) = series.rchunks_exact(2 * third).next() else { return false };
    let [before, last] = [&recent[..third], &recent[third..]].map(|it| it.iter().sum::<f64>() / third as f64);
    let (low, high) = crate::stats::range(recent);
    (last - before).abs() <= (LEVEL_SHARE * before).min(SWING_SHARE * (high - low))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sawtooth_is_level_unless_it_drifts() {
        let level = |slope: f64| {
            is_level(&Vec::from_iter(
                (0..120).map(|at| f64::from(200 + at % 13 * 20) + slope * f64::from(at)),
            ))
        };
        assert_eq!([-1.5, 0.0, 2.0].map(level), [false, true, false]);
    }

    #[test]
    fn slow_climb_from_a_large_backlog_is_not_level() {
        assert!(!is_level(&Vec::from_iter((1000..1120_u32).map(f64::from))));
        assert!(is_level(&[1000.0; 120]) && !is_level(&[1000.0]));
    }

    #[test]
    fn output_of_an_almost_finished_compaction_is_no_backlog() {
        let sizes = [[50, 0, 0], [50, 200, 2000], [50, 1900, 100]];
        assert_eq!(sizes.map(|levels| outside_main_level(&levels)), [50, 250, 150]);
    }
}
