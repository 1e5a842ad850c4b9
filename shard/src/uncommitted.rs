//! Limits a leader's uncommitted proposals. Entries are counted by index, and bytes in two parts.
//!
//! Sizes are not stored per entry. The older part's bytes (up to `older_end`) are released once all of it
//! commits, and the newer part then becomes the older one. The total never undercounts, and overcounts by at
//! most the bytes proposed during two commits. In the usual case everything is committed, and it resets to
//! zero without touching cold state.

use crate::role::Flags;
use crate::{Config, Group, Refused};

impl Group {
    /// An upper bound on the uncommitted payload bytes that this leader has proposed.
    pub fn uncommitted_bytes(&self) -> u32 {
        self.uncommitted_bytes
    }

    /// Whether `count` more entries may be proposed.
    pub(crate) fn check_uncommitted(&self, config: &Config, count: u32) -> Result<(), Refused> {
        let entries = self.tail.last.0 - self.commit.0;
        let too_many = entries + u64::from(count) > u64::from(config.uncommitted_entries_max);
        if too_many || self.uncommitted_bytes >= config.uncommitted_bytes_max {
            return Err(Refused::TooMuchUncommitted { entries, bytes: u64::from(self.uncommitted_bytes) });
        }
        Ok(())
    }

    /// Releases bytes after the commit index advances.
    pub(crate) fn release_uncommitted(&mut self) {
        if self.commit == self.tail.last {
            self.uncommitted_bytes = 0;
            self.flags.clear(Flags::OLDER_BYTES);
            return;
        }
        let cold = &mut self.cold.leader;
        if self.flags.has(Flags::OLDER_BYTES) {
            if self.commit < cold.older_end {
                return;
            }
            self.uncommitted_bytes -= cold.older_bytes;
        }
        cold.older_bytes = self.uncommitted_bytes;
        cold.older_end = self.tail.last;
        self.flags.set(Flags::OLDER_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::SingleVoter;
    use crate::{Config, Random, Refused};

    /// The count is never too low, and is zero when everything is committed.
    #[test]
    fn the_count_of_uncommitted_bytes_is_never_too_low() {
        let mut random = Random::new(3);
        let mut alone = SingleVoter::leading();
        let mut sizes: Vec<u32> = vec![0];
        for _ in 0..20_000 {
            if random.below(2) == 0 {
                let bytes = random.below(1_000) as u32;
                alone.propose(&Config::default(), bytes).expect("far below the limit");
                sizes.push(bytes);
            } else {
                let last = alone.group.last_index().0;
                let to = alone.group.commit().0 + random.below(last - alone.group.commit().0 + 1);
                alone.durable(to);
            }
            let truth: u32 = sizes[alone.group.commit().0 as usize..].iter().sum();
            let full = Config { uncommitted_bytes_max: 0, ..Config::default() };
            let Err(Refused::TooMuchUncommitted { entries, bytes }) = alone.propose(&full, 1) else {
                panic!("the limit is zero");
            };
            assert_eq!(entries, alone.group.last_index().0 - alone.group.commit().0);
            assert!(bytes >= u64::from(truth));
            assert!(entries > 0 || bytes == 0);
        }
    }
}
