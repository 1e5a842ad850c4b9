//! TLS and an account, as `docs/operate/security.md` sets them up. A cluster's nodes and clients share one directory of secrets.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::nodes::Cluster;
use super::settings::replace_file;
use crate::client::{CA, PASSWORD, USER};
use crate::report::sleep_ms;
use crate::sandbox::run_command;

/// Where `logdrive cert` works. No node reads it.
const AUTHORITY: &str = "authority";
/// A node reloads its files within two seconds.
const RELOAD_MS: u64 = 4000;

impl Cluster {
    /// Gives a configured node its certificate, if the cluster has TLS. The first call also creates the authority and the account.
    pub(super) fn secure(&self, at: usize) -> Result<()> {
        let Some(secrets) = &self.directory.secrets else { return Ok(()) };
        let ca = self.issue(secrets, at)?;
        if !secrets.join(CA).exists() {
            replace_file(&secrets.join(CA), &ca)?;
            let add = ["account", "add", USER, "--rights", "write,admin"];
            replace_file(&secrets.join(PASSWORD), &run_command(self.tool(secrets).args(add), "")?)?;
        }
        self.install(secrets, at)
    }

    /// Replaces the authority and all certificates. Afterwards nobody trusts the old ones.
    pub(crate) fn replace_authority(&self) -> Result<()> {
        let secrets = self.directory.secrets.as_ref().context("the cluster has no TLS")?;
        fs::remove_dir_all(secrets.join(AUTHORITY))?;
        let (old, new) = (fs::read_to_string(secrets.join(CA))?, self.issue(secrets, 0)?);
        replace_file(&secrets.join(CA), &(old + &new))?;
        sleep_ms(RELOAD_MS);
        self.all().into_iter().try_for_each(|at| self.secure(at))?;
        sleep_ms(RELOAD_MS);
        replace_file(&secrets.join(CA), &new)
    }

    /// Returns the authority's certificate.
    fn issue(&self, secrets: &Path, at: usize) -> Result<String> {
        let node = &self.hosts[at].node;
        let words = ["cert", "--dir", AUTHORITY, "--node", &node.id.to_string(), "--config"];
        run_command(self.tool(secrets).args(words).arg(&node.config), "")?;
        Ok(fs::read_to_string(secrets.join(AUTHORITY).join(CA))?)
    }

    fn install(&self, secrets: &Path, at: usize) -> Result<()> {
        let name = PathBuf::from(format!("node-{}", self.hosts[at].node.id));
        for file in [name.with_extension("key"), name.with_extension("pem")] {
            fs::rename(secrets.join(AUTHORITY).join(&file), secrets.join(&file))?;
        }
        Ok(())
    }

    fn tool(&self, secrets: &Path) -> Command {
        let mut command = Command::new(&self.admin.binary);
        command.current_dir(secrets);
        command
    }
}
