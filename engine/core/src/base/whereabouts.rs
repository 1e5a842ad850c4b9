//! Deciding at a start which core has a group, from what all the node's logs say about it.
//!
//! Together the logs are the node's table of replicas. A move leaves a record in two of them, and each names the other core.

use crate::ids::CoreId;

/// One life of a group on this node, and the core that has it. Each move begins a new life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stay {
    pub(crate) core: CoreId,
    pub(crate) life: u16,
}

/// What a move has put before a replica's state record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// The replica is over there, and nothing in this stream counts. No other state follows in it.
    Away(Stay),
    /// The stream gets a copy of that replica, which is not complete.
    Copying(Stay),
    /// The copy is complete. It counts only if another record names it.
    Copied(Stay),
}

impl Mark {
    /// A replica that has run, or has the right to.
    pub(crate) fn names(self) -> Stay {
        let (Mark::Away(stay) | Mark::Copying(stay) | Mark::Copied(stay)) = self;
        stay
    }
}

/// What one core has found of a group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Finding {
    pub(crate) stay: Stay,
    pub(crate) mark: Option<Mark>,
    /// The log may have lost the newest state record, and with it a mark.
    pub(crate) is_in_doubt: bool,
    pub(crate) has_state: bool,
}

/// The core that has a group, and the life that a new replica there must exceed.
///
/// Without damage, exactly one finding is a claim. With it, a replica in doubt is safe to run wherever it is, so the only rule is never to
/// choose one that is known to be superseded.
pub(crate) fn decide(findings: &[Finding]) -> Option<Stay> {
    let named = || findings.iter().filter_map(|finding| Some(finding.mark?.names()));
    let latest = named().max_by_key(|stay| stay.life);
    let is_claim = |finding: &&Finding| match finding.mark {
        Some(Mark::Away(_) | Mark::Copying(_)) => false,
        Some(Mark::Copied(_)) => {
            named().any(|stay| stay == finding.stay) || crate::mutant::UNCONFIRMED_COPY_RUNS.on()
        }
        None => true,
    };
    let is_current = |finding: &&Finding| latest.is_none_or(|latest| finding.stay.life >= latest.life);
    let rank = |finding: &&Finding| {
        (!finding.is_in_doubt, !finding.is_in_doubt || finding.has_state, finding.stay.life)
    };
    // Of equals the first wins, so that a later finding changes nothing.
    findings.iter().rev().filter(is_claim).filter(is_current).max_by_key(rank).map(|it| it.stay).or(latest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stay(core: u16, life: u16) -> Stay {
        Stay { core: CoreId(core), life }
    }

    fn found(core: u16, life: u16, mark: Option<Mark>) -> Finding {
        Finding { stay: stay(core, life), mark, is_in_doubt: false, has_state: true }
    }

    fn in_doubt(core: u16, life: u16, has_state: bool) -> Finding {
        Finding { is_in_doubt: true, has_state, ..found(core, life, None) }
    }

    #[track_caller]
    fn assert_decides(findings: &[Finding], expected: Stay) {
        assert_eq!(decide(findings), Some(expected));
        assert_eq!(decide(&findings.iter().rev().copied().collect::<Vec<_>>()), Some(expected));
    }

    #[test]
    fn old_cores_record_decides_a_move() {
        let (old, new) = (stay(0, 5), stay(1, 6));
        for mark in [Mark::Copying(old), Mark::Copied(old), Mark::Away(old)] {
            assert_decides(&[found(0, 5, None), found(1, 6, Some(mark))], old);
        }
        for mark in [Some(Mark::Copied(old)), None] {
            assert_decides(&[found(0, 5, Some(Mark::Away(new))), found(1, 6, mark)], new);
        }
    }

    #[test]
    fn lost_mark_does_not_displace_healthy_replica() {
        // The mark of a finished move, and that of a copy which was called off.
        assert_decides(&[in_doubt(0, 5, true), found(1, 6, None)], stay(1, 6));
        assert_decides(&[found(0, 5, None), in_doubt(1, 6, true)], stay(0, 5));
        assert_decides(&[in_doubt(0, 5, true), in_doubt(1, 6, false)], stay(0, 5));
    }

    #[test]
    fn core_that_lost_all_records_keeps_the_group() {
        let marks = [found(0, 5, Some(Mark::Away(stay(1, 6)))), found(1, 6, Some(Mark::Away(stay(2, 7))))];
        assert_decides(&marks, stay(2, 7));
        assert_decides(&[in_doubt(0, 5, true), marks[1]], stay(2, 7));
    }
}
