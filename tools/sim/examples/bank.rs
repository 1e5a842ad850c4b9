//! Tests a small bank under simulated faults: `cargo run -p logdrive-sim --example bank`.

use logdrive::api::{ApplyEntry, BadSnapshot, GroupState, PerGroup, exactly};
use logdrive_sim::{Failure, Random, Simulation};

const ACCOUNTS: usize = 8;
const OPENING_BALANCE: u64 = 500;

struct Bank([u64; ACCOUNTS]);

impl Default for Bank {
    fn default() -> Bank {
        Bank([OPENING_BALANCE; ACCOUNTS])
    }
}

impl GroupState for Bank {
    /// A command is the payer, the payee and the amount.
    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        let &[from, to, amount] = entry.payload else { return reply.extend(b"invalid") };
        let [from, to] = [from, to].map(|account| usize::from(account) % ACCOUNTS);
        let Some(rest) = self.0[from].checked_sub(amount.into()) else { return reply.extend(b"refused") };
        self.0[from] = rest;
        self.0[to] += u64::from(amount);
        reply.extend(b"paid");
    }

    /// A query lists accounts.
    fn query(&self, request: &[u8], reply: &mut Vec<u8>) {
        reply.extend(
            request.iter().flat_map(|account| self.0[usize::from(*account) % ACCOUNTS].to_le_bytes()),
        );
    }

    fn save(&self, out: &mut Vec<u8>) {
        out.extend(self.0.iter().flat_map(|balance| balance.to_le_bytes()));
    }

    fn load(bytes: &[u8]) -> Result<Bank, BadSnapshot> {
        let bytes: [u8; 8 * ACCOUNTS] = exactly(bytes)?;
        Ok(Bank(std::array::from_fn(|account| u64::from_le_bytes(bytes.as_chunks().0[account]))))
    }
}

fn bytes(random: &mut Random, count: usize) -> Vec<u8> {
    (0..count).map(|_| random.below(256) as u8).collect()
}

fn main() -> Result<(), Failure> {
    let simulation = Simulation::new(PerGroup::<Bank>::default, |random| bytes(random, 3))
        .queries(|random| bytes(random, 2))
        .invariant(|machine, slot| {
            let total: u64 = machine.state(slot).map_or(0, |bank| bank.0.iter().sum());
            if total == ACCOUNTS as u64 * OPENING_BALANCE {
                Ok(())
            } else {
                Err(format!("the bank holds {total}"))
            }
        });
    let summary = simulation.run_seeds(0..20).map_err(|failure| simulation.minimise(failure))?;
    println!("{} seeds passed, with {} faults", summary.runs, summary.struck.values().sum::<u64>());
    Ok(())
}
