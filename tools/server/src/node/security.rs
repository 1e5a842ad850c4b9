//! Loads `[security]` and the files that it names, and reloads them when they change. The rest of an edited `node.toml` goes to
//! [`LiveSettings`].
//!
//! It compares contents, not timestamps, so it does not matter how a file is replaced. If loading fails, the error is reported
//! and the last good version stays in use.
//!
//! An edit applies wholly or not at all. Only certificates and accounts are taken from a refused one, in place of those in use:
//! no mistake elsewhere may hold up a renewal or a revocation.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use logdrive::runtime::{PeerTls, TlsMode};
use logdrive_shard::NodeId;
use logdrive_tls::{Credentials, NodeTls, Part, Timestamp};

use super::settings::LiveSettings;
use crate::base::failure::{Exit, Failure};
use crate::base::secrets;
use crate::config::{self, LoadError, Machine, NodeConfig, Problem, Program, SecuritySettings, TlsFiles};
use crate::security::{Accounts, Policy, Security};

/// The time between two reads of the files.
const POLL: Duration = Duration::from_secs(1);
/// A change applies once two reads this far apart agree, so a file that is being written is skipped.
const SETTLE: Duration = Duration::from_millis(250);
const DAY_S: u64 = 86_400;
/// A certificate that expires within this time is logged daily.
const EXPIRY_WARNING_S: u64 = 14 * DAY_S;

/// Keeps a node's TLS and policy in line with its files.
pub(super) struct Reloader {
    pub(super) tls: Arc<NodeTls>,
    pub(super) security: Arc<Security>,
    cluster: u64,
    node: NodeId,
    /// The file contents behind the current credentials and accounts.
    pem: Option<[Vec<u8>; 3]>,
    accounts: Option<Vec<u8>>,
    next_expiry_warning: Timestamp,
    in_force: SecuritySettings,
    /// The last `node.toml` that was not refused.
    accepted: Option<Arc<Parsed>>,
    live: Option<LiveSettings>,
}

/// Everything on disk at one moment. Errors are messages that name the file.
#[derive(PartialEq)]
struct Inputs {
    settings: SecuritySettings,
    /// The last valid `node.toml`.
    file: Option<Arc<Parsed>>,
    config_error: Option<String>,
    /// The authorities, the certificate and the key.
    pem: Option<Result<[Vec<u8>; 3], String>>,
    accounts: Option<Result<Vec<u8>, String>>,
    /// The files of the settings in force, if those are others.
    in_use: Option<Box<Inputs>>,
}

/// Parsing the file every second would be a tenth of an idle node's work.
struct Parsed {
    bytes: Vec<u8>,
    config: NodeConfig,
    /// Why a start would refuse it nevertheless.
    error: Option<String>,
}

impl PartialEq for Parsed {
    fn eq(&self, other: &Parsed) -> bool {
        self.bytes == other.bytes
    }
}

impl Parsed {
    fn new(program: &Program, path: &Path, file: std::io::Result<Vec<u8>>) -> Result<Parsed, String> {
        let bytes = file.as_ref().ok().cloned().unwrap_or_default();
        let (config, _) =
            config::load_from(program, path, file, Machine::Any).map_err(|error| match error {
                LoadError::Invalid(invalid) => {
                    invalid.problems.iter().take(1).map(|problem| describe(path, problem)).collect()
                }
                error => error.to_string(),
            })?;
        let error = config
            .frontend
            .check(&config.resources)
            .err()
            .map(|error| format!("{}: {error}", path.display()));
        Ok(Parsed { bytes, config, error })
    }
}

/// Whether a text has the frame of PEM, or as much Base64 as the shortest private key.
fn may_hold_key(text: &str) -> bool {
    let mut runs = text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '+' | '/' | '='));
    text.contains("-----") || runs.any(|run| run.len() >= 64)
}

fn describe(path: &Path, problem: &Problem) -> String {
    match problem.line_and_text() {
        (line, text) if may_hold_key(&text) => {
            format!("{}:{line}: a mistake in what may be a secret; `serve --check` shows it", path.display())
        }
        _ => problem.to_string(),
    }
}

/// Every account can see the error, so it does not quote a file that was pasted in place of its path.
fn read_file(key: &str, path: &Path) -> Result<Vec<u8>, String> {
    secrets::read(path).map_err(|error| match path.to_string_lossy() {
        text if may_hold_key(&text) || text.contains('\n') => {
            format!("`security.{key}` must be the path of a file, not its contents: {error}")
        }
        text => format!("{text}: {error}"),
    })
}

impl Inputs {
    fn read(settings: SecuritySettings, file: Option<Arc<Parsed>>, config_error: Option<String>) -> Inputs {
        let read_pem = |files: &TlsFiles| {
            Ok([
                read_file("ca", &files.ca)?,
                read_file("certificate", &files.certificate)?,
                read_file("key", &files.key)?,
            ])
        };
        let config_error = config_error.or_else(|| file.as_ref()?.error.clone());
        Inputs {
            pem: settings.tls_files.as_ref().map(read_pem),
            accounts: settings.accounts.as_ref().map(|path| read_file("accounts", path)),
            settings,
            file,
            config_error,
            in_use: None,
        }
    }

    /// Certificates and accounts are reloaded even if the configuration is invalid, is missing, or came from a pipe.
    fn read_again(&self, program: &Program, config: &Path) -> Inputs {
        let is_known = |bytes: &Vec<u8>| self.file.as_ref().is_some_and(|known| known.bytes == *bytes);
        let file =
            config.is_file().then(|| config::read(config)).filter(|file| !file.as_ref().is_ok_and(is_known));
        match file.map(|file| Parsed::new(program, config, file)).transpose() {
            Ok(Some(file)) => Inputs::read(file.config.security.clone(), Some(Arc::new(file)), None),
            other => Inputs::read(self.settings.clone(), self.file.clone(), other.err()),
        }
    }
}

impl Reloader {
    /// Starts the helper threads and loads the files.
    pub(super) fn new(config: &NodeConfig) -> Result<Reloader, Failure> {
        let no_threads = |error| Failure::io("helper threads", &error);
        let tls = Arc::new(NodeTls::new().map_err(no_threads)?);
        let security = Arc::new(Security::new(tls.clone(), config.engine.cores).map_err(no_threads)?);
        let (cluster, node) = (config.engine.cluster, config.engine.node);
        let mut reloader = Reloader {
            tls,
            security,
            cluster,
            node,
            pem: None,
            accounts: None,
            next_expiry_warning: Timestamp(0),
            in_force: config.security.clone(),
            accepted: None,
            live: None,
        };
        let mut policy = Policy::default();
        let replicas = config.replicas.as_ref().map(|replicas| replicas.listen);
        let mut addresses = [config.engine.listen, config.frontend.listen].into_iter().chain(replicas);
        policy.is_on_network = addresses.any(|address| !address.ip().to_canonical().is_loopback());
        reloader.apply(&Inputs::read(config.security.clone(), None, None), &mut policy);
        if let Some(error) = policy.reload_error {
            let help = "check the files under [security]; `logdrive cert` and `logdrive account` create them";
            return Err(Failure::with_help(Exit::Refused, error, help));
        }
        reloader.security.set_policy(policy);
        Ok(reloader)
    }

    /// Refuses to bootstrap a cluster that is open to the network. Any other open node gets a warning.
    pub(super) fn check_exposure(&self, config: &NodeConfig) -> Result<(), Failure> {
        let policy = self.security.policy();
        let Some(problem) = exposure(&policy) else { return Ok(()) };
        let remedy = "set tls = \"require\" and accounts under [security], as docs/operate/security.md shows";
        let is_founding = config.engine.bootstrap && !config.has_data();
        if is_founding && !config.security.insecure {
            let help = format!("{remedy}; on a trusted network, set insecure = true there instead");
            return Err(Failure::with_help(Exit::Refused, problem, help));
        }
        tracing::warn!("{problem}; {remedy}");
        Ok(())
    }

    /// Watches the files until the result is dropped. It takes the other settings once the engine runs.
    pub(super) fn spawn(
        mut self,
        path: PathBuf,
        config: &NodeConfig,
    ) -> Result<Sender<LiveSettings>, Failure> {
        let (program, settings, (stop, stopped)) =
            (config.program.clone(), config.security.clone(), channel());
        let follow = move || {
            let (mut last, mut is_new) = (Inputs::read(settings, None, None), true);
            loop {
                self.warn_of_expiry();
                match stopped.recv_timeout(if is_new { SETTLE } else { POLL }) {
                    Ok(live) => {
                        (self.live, is_new) = (Some(live), true);
                        continue;
                    }
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                let mut inputs = last.read_again(&program, &path);
                inputs.in_use = (inputs.settings != self.in_force)
                    .then(|| Box::new(Inputs::read(self.in_force.clone(), None, None)));
                if inputs == last {
                    self.reload(&inputs, std::mem::take(&mut is_new));
                } else {
                    (last, is_new) = (inputs, true);
                }
            }
        };
        let thread = std::thread::Builder::new().name("reload".to_owned()).spawn(follow);
        thread.map(|_| stop).map_err(|error| Failure::io("helper threads", &error))
    }

    /// Unchanged inputs are tried again after an error, because a certificate may have become valid.
    fn reload(&mut self, inputs: &Inputs, is_new: bool) {
        let before = self.security.policy();
        if !is_new && before.reload_error.is_none() {
            return;
        }
        let mut policy = Policy::clone(&before);
        self.apply(inputs, &mut policy);
        if let Some(problem) = exposure(&policy).filter(|_| !before.is_exposed()) {
            tracing::warn!("{problem}");
        }
        let is_other_error = policy.reload_error != before.reload_error;
        if let Some(error) = policy.reload_error.as_ref().filter(|_| is_other_error) {
            tracing::warn!(%error, "a file was not reloaded; the previous one stays in use");
        }
        if is_new || is_other_error {
            if let (Some(live), Some(file)) = (&mut self.live, &self.accepted) {
                live.follow(&file.config);
            }
            self.security.set_policy(policy);
        }
    }

    fn apply(&mut self, inputs: &Inputs, policy: &mut Policy) {
        let (tls, accounts) = (self.load_tls(inputs), self.load_accounts(inputs));
        let errors = [tls.as_ref().err(), accounts.as_ref().err(), inputs.config_error.as_ref()];
        policy.reload_error =
            errors.into_iter().flatten().cloned().reduce(|all, next| format!("{all}; {next}"));
        // A bad certificate or accounts file does not stop the edits of other keys.
        let (old, new) = (&self.in_force, &inputs.settings);
        let is_refused = inputs.config_error.is_some()
            || tls.is_err() && (old.tls, &old.tls_files) != (new.tls, &new.tls_files)
            || accounts.is_err() && old.accounts != new.accounts;
        if !is_refused {
            (self.in_force, self.accepted) = (new.clone(), inputs.file.clone());
        }
        if self.in_force.tls_files.is_none() {
            self.tls.turn_off();
        } else if let Ok(Some(credentials)) = tls {
            self.take_credentials(credentials, inputs);
        } else if let Some(in_use) = &inputs.in_use
            && let Ok(Some(credentials)) = self.load_tls(in_use)
        {
            self.take_credentials(credentials, in_use);
        }
        if self.in_force.accounts.is_some()
            && let Ok(Some(accounts)) = accounts
        {
            self.take_accounts(accounts, inputs, policy);
        } else if let Some(in_use) = &inputs.in_use
            && let Ok(Some(accounts)) = self.load_accounts(in_use)
        {
            self.take_accounts(accounts, in_use, policy);
        }
        policy.pending_connections_max = self.in_force.pending_connections_max;
        policy.login_timeout = self.in_force.login_timeout;
        if std::mem::replace(&mut policy.tls, self.tls.mode()) != policy.tls {
            tracing::info!(tls = %policy.tls, "the TLS mode is set");
        }
    }

    fn load_tls(&self, inputs: &Inputs) -> Result<Option<Credentials>, String> {
        let (Some(files), Some(pem)) = (&inputs.settings.tls_files, &inputs.pem) else {
            // A truncated configuration must not open the node.
            if inputs.settings.tls.is_none() && self.tls.mode() != TlsMode::Off {
                return Err("`tls` is missing from [security]: write tls = \"off\" to turn it off".to_owned());
            }
            return Ok(None);
        };
        let pem @ [ca, certificate, key] = pem.as_ref()?;
        if let Some(credentials) = self.tls.credentials().filter(|_| self.pem.as_ref() == Some(pem)) {
            return Ok(Some(Credentials::clone(&credentials)));
        }
        Credentials::new(self.cluster, self.node, ca, certificate, key).map(Some).map_err(|error| {
            let path = match error.part() {
                Part::Ca => &files.ca,
                Part::Certificate => &files.certificate,
                Part::Key => &files.key,
            };
            format!("{}: {error}", path.display())
        })
    }

    fn take_credentials(&mut self, credentials: Credentials, from: &Inputs) {
        let pem = from.pem.clone().and_then(Result::ok);
        if self.pem != pem || self.tls.mode() == TlsMode::Off {
            let expires_at = credentials.expires_at();
            tracing::info!(%expires_at, "the certificate is loaded");
            self.next_expiry_warning = Timestamp(expires_at.0.saturating_sub(EXPIRY_WARNING_S));
        }
        self.tls.set(self.in_force.tls.unwrap_or_default(), credentials);
        (self.pem, self.in_force.tls_files) = (pem, from.settings.tls_files.clone());
    }

    fn load_accounts(&self, inputs: &Inputs) -> Result<Option<Accounts>, String> {
        let (Some(path), Some(bytes)) = (&inputs.settings.accounts, &inputs.accounts) else {
            return match self.accounts {
                Some(_) => {
                    Err("`accounts` is missing from [security]: turning accounts off requires a restart"
                        .to_owned())
                }
                None => Ok(None),
            };
        };
        let bytes = bytes.as_ref()?;
        Accounts::parse(bytes).map(Some).map_err(|error| format!("{}: {error}", path.display()))
    }

    fn take_accounts(&mut self, accounts: Accounts, from: &Inputs, policy: &mut Policy) {
        let bytes = from.accounts.clone().and_then(Result::ok);
        if self.accounts != bytes {
            tracing::info!(accounts = accounts.by_name.len(), digest = %accounts.digest(), "the accounts are loaded");
            policy.set_accounts(accounts);
        }
        (self.accounts, self.in_force.accounts) = (bytes, from.settings.accounts.clone());
    }

    fn warn_of_expiry(&mut self) {
        let now = Timestamp::now();
        let Some(credentials) = self.tls.credentials().filter(|_| now >= self.next_expiry_warning) else {
            return;
        };
        let (expires_at, tomorrow) = (credentials.expires_at(), Timestamp(now.0 + DAY_S));
        if now > expires_at {
            tracing::error!(
                "the certificate expired on {expires_at}: new TLS connections fail until it is renewed"
            );
            self.next_expiry_warning = tomorrow;
        } else {
            tracing::warn!("the certificate expires on {expires_at}: renew it");
            self.next_expiry_warning = tomorrow.min(Timestamp(expires_at.0 + 1));
        }
    }
}

/// Says how the node is open to the network, if it is.
pub(super) fn exposure(policy: &Policy) -> Option<String> {
    let missing = match (policy.tls == TlsMode::Require, policy.requires_login()) {
        _ if !policy.is_exposed() => return None,
        (true, _) => "a login",
        (_, true) => "TLS",
        _ => "TLS or a login",
    };
    Some(format!(
        "this node listens beyond loopback and does not require {missing}: anyone who can reach its ports can access the data"
    ))
}
