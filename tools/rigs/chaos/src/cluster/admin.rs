//! The admin commands of a `logdrive` binary.

use std::io::{Read, Seek};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;
use logdrive_db::lower::catalog::Keys;
use logdrive_testkit_base::child::Running;
use serde_json::Value;

use crate::client::{CA, Directory, PASSWORD, USER};
use crate::options::{Mode, Options};
use crate::report::{after, now, sleep_ms, violation};
use crate::sandbox::Sandbox;

/// A row of `group list`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Group {
    pub(crate) id: u64,
    /// 0 if it has none.
    pub(crate) leader: u32,
    pub(crate) voters: Vec<u32>,
    /// The first and the last.
    pub(crate) slots: (u16, u16),
    /// With rows, it has these instead.
    pub(crate) keys: Keys,
    pub(crate) copies: Vec<u32>,
    /// The index of its last entry.
    pub(crate) last: u64,
}

impl Group {
    pub(crate) fn has(&self, key: &str) -> bool {
        self.keys.contains(key.as_bytes())
    }

    pub(crate) fn starts_at(&self, key: &str) -> bool {
        *self.keys.start == *key.as_bytes()
    }

    pub(crate) fn is_on(&self, node: u32) -> bool {
        self.voters.contains(&node) || self.copies.contains(&node)
    }
}

/// How a command ended.
pub(crate) struct Answer {
    pub(crate) code: Option<i32>,
    pub(crate) json: Value,
    line: String,
    stderr: String,
}

impl Answer {
    pub(crate) fn success(self) -> Result<Value> {
        ensure!(self.code == Some(0), "{self}");
        Ok(self.json)
    }
}

impl std::fmt::Display for Answer {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let stderr = self.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
        write!(
            out,
            "`logdrive {}` ended with {:?}: {stderr} {:.600}",
            self.line,
            self.code,
            self.json.to_string()
        )
    }
}

pub(crate) struct Admin {
    pub(crate) binary: PathBuf,
    pub(crate) rng: Rng,
    pub(crate) directory: Directory,
    pub(crate) options: &'static Options,
    pub(crate) sandbox: &'static Sandbox,
}

impl Admin {
    /// Another one, for another thread.
    pub(crate) fn fork(&mut self) -> Admin {
        Admin {
            binary: self.binary.clone(),
            rng: self.rng.fork(),
            directory: self.directory.clone(),
            ..*self
        }
    }

    /// Runs a command against any listed node. Its words are separated by spaces.
    pub(crate) fn run(&mut self, line: &str) -> Result<Answer> {
        let address = self.rng.choice(self.directory.addresses()).context("no node is listed")?;
        self.run_at(address, line)
    }

    pub(crate) fn run_at(&self, address: SocketAddr, line: &str) -> Result<Answer> {
        let timeout =
            if self.options.slow && !line.contains("--timeout-ms") { " --timeout-ms 30000" } else { "" };
        self.run_offline(&format!("{line} --addr {address}{timeout}"))
    }

    /// Runs a command in the run's directory for data, so that no path in it has a space.
    pub(crate) fn run_offline(&self, line: &str) -> Result<Answer> {
        let (mut stdout, mut stderr) = (tempfile::tempfile()?, tempfile::tempfile()?);
        let is_restore = line.starts_with("restore ");
        let binary = if is_restore { self.options.program(&self.binary) } else { &self.binary };
        let mut command = Command::new(binary);
        command.args(line.split(' ')).arg("--json").env("NO_COLOR", "1").current_dir(self.sandbox.data());
        if let Some(secrets) = &self.directory.secrets {
            command.env("LOGDRIVE_CA", secrets.join(CA)).env("LOGDRIVE_USER", USER);
            command.env("LOGDRIVE_PASSWORD_FILE", secrets.join(PASSWORD));
        }
        command.stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
        let mut child = Running(command.spawn().with_context(|| format!("cannot run {}", binary.display()))?);
        let limit = self.options.long_patience() * 2 + Duration::from_secs(60);
        let deadline = after(limit);
        let status = loop {
            match child.0.try_wait()? {
                Some(status) => break status,
                None if now() < deadline => sleep_ms(10),
                None => {
                    violation("admin commands", format_args!("`logdrive {line}` still ran after {limit:?}"));
                    bail!("`logdrive {line}` did not end");
                }
            }
        };
        let json = serde_json::from_str(&read(&mut stdout)?).unwrap_or_default();
        let answer = Answer { code: status.code(), json, line: line.to_owned(), stderr: read(&mut stderr)? };
        if !matches!(answer.code, Some(0..=7)) {
            violation("admin commands", &answer);
        }
        Ok(answer)
    }

    /// `--wait` for a command that must succeed.
    pub(crate) fn wait(&self) -> String {
        format!("--wait {}", self.options.long_patience().as_secs())
    }

    /// The groups that the catalog has. The replicas of one that was merged away linger for a while.
    pub(crate) fn groups(&mut self) -> Result<Vec<Group>> {
        // A node may be stopped or cut off.
        let is_hasty = self.options.mode == Mode::Faults;
        let answer = self.run(if is_hasty { "group list --timeout-ms 1000" } else { "group list" })?;
        let Some(rows) = answer.json["groups"].as_array() else { bail!("{answer}") };
        let group = |row: &Value| {
            let (slots, keys) = match row.get("keys") {
                Some(keys) => ((0, 0), serde_json::from_value(keys.clone()).ok()?),
                None => (serde_json::from_value(row["slots"].clone()).ok()?, Keys::default()),
            };
            Some(Group {
                id: row["group"].as_u64()?,
                leader: row["leader"].as_u64()? as u32,
                voters: serde_json::from_value(row["voters"].clone()).ok()?,
                slots,
                keys,
                copies: serde_json::from_value(row["copies"].clone()).unwrap_or_default(),
                last: row["last"].as_u64()?,
            })
        };
        Ok(rows.iter().filter_map(group).collect())
    }
}

fn read(file: &mut std::fs::File) -> Result<String> {
    let mut text = String::new();
    file.rewind()?;
    file.read_to_string(&mut text)?;
    Ok(text)
}
