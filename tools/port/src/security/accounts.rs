//! The accounts file: names, rights and password hashes.

use std::collections::BTreeMap;
use std::fmt;

use clap::ValueEnum;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::password::{PasswordHash, hex};

/// The account of `AUTH password`, and of clients that do not log in.
pub const DEFAULT_USER: &str = "default";
const NAME_BYTES_MAX: usize = 64;

/// Something that an account may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    /// Read keys.
    Read,
    /// Change keys. Includes reading, because writes return data.
    Write,
    /// Manage the cluster and other clients.
    Admin,
}

impl Right {
    /// Its name in files and messages.
    pub fn name(self) -> &'static str {
        match self {
            Right::Read => "read",
            Right::Write => "write",
            Right::Admin => "admin",
        }
    }
}

/// A set of rights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(from = "Vec<Right>", into = "Vec<Right>")]
pub struct Rights(u8);

impl Rights {
    #[doc(hidden)]
    pub const ALL: Rights = Rights(0b111);

    /// Whether `right` is in the set.
    #[inline]
    pub fn has(self, right: Right) -> bool {
        self.0 & 1 << right as u8 != 0
    }

    #[doc(hidden)]
    pub fn iter(self) -> impl Iterator<Item = Right> {
        Right::value_variants().iter().copied().filter(move |right| self.has(*right))
    }
}

impl From<Vec<Right>> for Rights {
    fn from(rights: Vec<Right>) -> Rights {
        let implied = rights.contains(&Right::Write).then_some(Right::Read);
        Rights(rights.into_iter().chain(implied).fold(0, |set, right| set | 1 << right as u8))
    }
}

impl From<Rights> for Vec<Right> {
    fn from(rights: Rights) -> Vec<Right> {
        rights.iter().collect()
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.iter().map(Right::name).collect::<Vec<_>>().join(","))
    }
}

/// One account.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Account {
    /// What it may do.
    pub rights: Rights,
    /// One or two passwords, oldest first. Either is accepted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub passwords: Vec<PasswordHash>,
    /// Clients have this account without logging in. Only for [`DEFAULT_USER`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_password: bool,
}

/// The contents of an accounts file.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Accounts {
    /// The accounts.
    #[serde(default, rename = "accounts")]
    pub by_name: BTreeMap<String, Account>,
}

/// Why accounts were refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AccountsError {
    /// The file is not UTF-8.
    #[error("the file is not UTF-8 text: save it as UTF-8")]
    Encoding,
    /// The file does not have the expected form.
    #[error("line {line}: {reason}")]
    Syntax {
        /// Counted from 1.
        line: usize,
        /// What the parser found.
        reason: String,
    },
    /// The file has no accounts. That is more likely an interrupted copy than an intent to lock everybody out.
    #[error("at least one account is needed: add one with `logdrive account add`")]
    Empty,
    /// One account is invalid.
    #[error("account {name:?} {reason}")]
    Invalid {
        /// The account.
        name: String,
        /// What is wrong with it.
        reason: &'static str,
    },
}

impl Accounts {
    /// Reads and checks a file.
    pub fn parse(bytes: &[u8]) -> Result<Accounts, AccountsError> {
        let text = str::from_utf8(bytes).map_err(|_| AccountsError::Encoding)?;
        let accounts: Accounts = toml::from_str(text).map_err(|error| {
            let before = bytes.iter().take(error.span().map_or(0, |span| span.start));
            let line = before.filter(|byte| **byte == b'\n').count() + 1;
            // serde quotes a value of the wrong type, and that may be a password.
            let reason =
                match error.message().strip_prefix("invalid type").and_then(|rest| rest.rsplit_once(", ")) {
                    Some((_, expected)) => expected.replace("a sequence", "a list in brackets"),
                    None => error.message().to_owned(),
                };
            AccountsError::Syntax { line, reason }
        })?;
        accounts.check()?;
        Ok(accounts)
    }

    /// Refuses what a node would not load.
    pub fn check(&self) -> Result<(), AccountsError> {
        for (name, account) in &self.by_name {
            let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte));
            let reason = match (account.no_password, account.passwords.len()) {
                _ if !is_plain || !(1..=NAME_BYTES_MAX).contains(&name.len()) => {
                    "needs a name of 1 to 64 letters, digits and the characters - _ . @"
                }
                (true, _) if name != DEFAULT_USER => "needs a password: only \"default\" can do without",
                (true, 1..) => "has both passwords and no_password: remove one of the two",
                (false, 0) => "needs at least one password: add the new one before retiring the old",
                (false, 3..) => {
                    "can have at most two passwords: run `logdrive account retire-password` first"
                }
                _ => continue,
            };
            return Err(AccountsError::Invalid { name: name.clone(), reason });
        }
        if self.by_name.is_empty() { Err(AccountsError::Empty) } else { Ok(()) }
    }

    /// The file in its canonical form.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("tables of strings always serialize")
    }

    /// Equal for files with the same accounts, whatever their order, comments and line endings.
    pub fn digest(&self) -> String {
        let canonical = serde_json::to_vec(self).expect("maps of strings always serialize");
        hex(&digest(&SHA256, &canonical).as_ref()[..8])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPEN: &str = "[accounts.default]\nrights = [\"read\", \"write\"]\nno_password = true\n";

    #[test]
    fn digest_ignores_formatting() {
        let digest = |text: &str| Accounts::parse(text.as_bytes()).unwrap().digest();
        let windows = "\u{feff}# ours\r\n[accounts.default]\r\nno_password\t= true\r\nrights = ['write']\r\n";
        assert_eq!(digest(OPEN), digest(windows));
        assert_ne!(digest(OPEN), digest(&OPEN.replace("write", "admin")));
    }

    #[test]
    fn errors_never_quote_passwords() {
        for (from, to, expected) in [
            (OPEN, "", "at least one account"),
            ("default", "app", "only \"default\""),
            ("default", "\"a\\nb\"", "account \"a\\nb\" needs a name"),
            ("write", "root", "line 2: unknown variant `root`"),
            ("no_password = true", "", "at least one password"),
            ("no_password = true", "passwords = ['hunter2']", "line 3: this is not a password hash"),
            ("no_password = true", "passwords = 'hunter2'", "line 3: expected a list"),
        ] {
            let error = Accounts::parse(OPEN.replace(from, to).as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
