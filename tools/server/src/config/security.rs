//! `[security]`. The files that it names are not read here: `logdrive cert` needs the configuration before they exist.

use std::path::{Path, PathBuf};
use std::time::Duration;

use logdrive::runtime::TlsMode;
use serde::Deserialize;
use toml::Spanned;

use super::check::Check;
use crate::security::Policy;

/// `[security]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SecurityTable {
    tls: Option<Spanned<Mode>>,
    ca: Option<Spanned<PathBuf>>,
    certificate: Option<Spanned<PathBuf>>,
    key: Option<Spanned<PathBuf>>,
    accounts: Option<Spanned<PathBuf>>,
    insecure: Option<bool>,
    pending_connections_max: Option<Spanned<u32>>,
    login_timeout_ms: Option<Spanned<u64>>,
}

/// Gives `tls = true` an error that lists the choices.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "`tls` must be \"off\", \"accept\", \"dial\" or \"require\"")]
enum Mode {
    Named(TlsMode),
}

/// `[security]`, checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecuritySettings {
    /// `None` if the key is missing.
    pub tls: Option<TlsMode>,
    /// Present unless TLS is off.
    pub tls_files: Option<TlsFiles>,
    pub accounts: Option<PathBuf>,
    pub insecure: bool,
    pub pending_connections_max: u32,
    pub login_timeout: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Check<'_> {
    pub(super) fn security(&mut self, table: &SecurityTable, base: &Path) -> SecuritySettings {
        let written = [("ca", &table.ca), ("certificate", &table.certificate), ("key", &table.key)];
        let [ca, certificate, key] = written.map(|(key, path)| self.security_path(key, path, base));
        let tls = table.tls.as_ref().map(Spanned::get_ref).map(|Mode::Named(mode)| *mode);
        let tls_files = match (&table.tls, ca, certificate, key) {
            _ if tls == Some(TlsMode::Off) => None,
            (Some(_), Some(ca), Some(certificate), Some(key)) => Some(TlsFiles { ca, certificate, key }),
            (Some(mode), ..) => {
                self.refuse(mode.span(), "`tls` needs all of `ca`, `certificate` and `key`")
                    .set_help("remove this line and run `logdrive cert --config FILE`: it creates the files and prints the settings to add");
                None
            }
            (None, ..) => {
                if let Some(path) = written.into_iter().find_map(|(_, path)| path.as_ref()) {
                    self.refuse(path.span(), "this file is not used, because `tls` is not set").set_help(
                        "set tls = \"require\" in a new cluster, or start with \"accept\" in a running one",
                    );
                }
                None
            }
        };
        let Policy { mut pending_connections_max, login_timeout, .. } = Policy::default();
        let mut timeout_ms = login_timeout.as_millis() as u64;
        self.number(
            "pending_connections_max",
            &table.pending_connections_max,
            1,
            1_000_000,
            &mut pending_connections_max,
        );
        self.number("login_timeout_ms", &table.login_timeout_ms, 100, 3_600_000, &mut timeout_ms);
        SecuritySettings {
            tls,
            tls_files,
            accounts: self.security_path("accounts", &table.accounts, base),
            insecure: table.insecure.unwrap_or(false),
            pending_connections_max,
            login_timeout: Duration::from_millis(timeout_ms),
        }
    }

    fn security_path(&mut self, key: &str, path: &Option<Spanned<PathBuf>>, base: &Path) -> Option<PathBuf> {
        let path = path.as_ref()?;
        if let None | Some('~' | '$') = path.get_ref().to_string_lossy().chars().next() {
            self.refuse(path.span(), "expected the path of a file; `~` and `$` are not expanded")
                .set_help("write the full path, or one relative to this file");
        } else {
            self.literal(key, path.span(), &path.get_ref().to_string_lossy());
        }
        Some(base.join(path.get_ref()))
    }
}
