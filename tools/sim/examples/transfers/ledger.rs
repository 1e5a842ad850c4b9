//! A range of accounts. It can be split, and takes part in two-phase commits.

use std::collections::BTreeMap;

use logdrive::GroupId;
use logdrive::api::{ApplyEntry, BadSnapshot, GroupState};
use serde::{Deserialize, Serialize};

pub(crate) const ACCOUNTS: u8 = 12;
pub(crate) const OPENING_BALANCE: i64 = 100;

/// A transfer. The payer's account keeps its verdict.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Transaction {
    pub(crate) id: u64,
    pub(crate) payer: u8,
}

/// A payload is an account and one of these, as JSON. A query is an account.
#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    /// Locks the account for a change of its balance.
    Prepare(Transaction, i64),
    /// Proposes to commit or abort. The first verdict stands.
    Decide(u64, bool),
    /// Makes or drops the prepared change, and unlocks the account.
    Finish(u64, bool),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Done,
    Overdrawn,
    LockedBy(Transaction),
    Verdict(bool),
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Account {
    pub(crate) balance: i64,
    pub(crate) prepared: Option<(Transaction, i64)>,
    pub(crate) verdicts: BTreeMap<u64, bool>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Ledger {
    pub(crate) accounts: BTreeMap<u8, Account>,
    /// The groups that have taken accounts from this one.
    moved: BTreeMap<u8, u64>,
}

impl Default for Ledger {
    fn default() -> Ledger {
        let account = Account { balance: OPENING_BALANCE, ..Account::default() };
        Ledger { accounts: (0..ACCOUNTS).map(|id| (id, account.clone())).collect(), moved: BTreeMap::new() }
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("these types are valid JSON")
}

impl Account {
    fn execute(&mut self, command: Command) -> Reply {
        match (command, self.prepared) {
            (Command::Prepare(..), Some((holder, _))) => return Reply::LockedBy(holder),
            (Command::Prepare(_, change), None) if self.balance + change < 0 => return Reply::Overdrawn,
            (Command::Prepare(transaction, change), None) => self.prepared = Some((transaction, change)),
            (Command::Decide(id, commits), _) => {
                return Reply::Verdict(*self.verdicts.entry(id).or_insert(commits));
            }
            (Command::Finish(id, commits), Some((holder, change))) if holder.id == id => {
                self.balance += if commits { change } else { 0 };
                self.prepared = None;
            }
            (Command::Finish(..), _) => {}
        }
        Reply::Done
    }
}

impl GroupState for Ledger {
    const SPLITS: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        let Ok((id, command)) = serde_json::from_slice(entry.payload) else { return };
        reply.extend(encode(&self.accounts.get_mut(&id).map(|account| account.execute(command))));
    }

    fn query(&self, request: &[u8], reply: &mut Vec<u8>) {
        reply.extend(encode(&request.first().and_then(|id| self.accounts.get(id))));
    }

    fn save(&self, out: &mut Vec<u8>) {
        out.extend(encode(self));
    }

    fn load(bytes: &[u8]) -> Result<Ledger, BadSnapshot> {
        let bad = |error: serde_json::Error| BadSnapshot::Malformed {
            at: error.column() as u64,
            what: "JSON",
            found: 0,
        };
        serde_json::from_slice(bytes).map_err(bad)
    }

    /// The argument is the child's first account. Each half must get one.
    fn accepts_split(&self, argument: &[u8]) -> bool {
        matches!(argument, [first] if self.accounts.contains_key(first) && self.accounts.range(..first).next().is_some())
    }

    fn split(&mut self, child: GroupId, argument: &[u8]) -> Option<Ledger> {
        let accounts = self.accounts.split_off(argument.first()?);
        self.moved.extend(accounts.keys().map(|id| (*id, child.0)));
        Some(Ledger { accounts, moved: BTreeMap::new() })
    }

    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        let (id, _): (u8, Command) = serde_json::from_slice(payload).ok()?;
        self.query_moved(&[id])
    }

    fn query_moved(&self, request: &[u8]) -> Option<GroupId> {
        self.moved.get(request.first()?).copied().map(GroupId)
    }
}
