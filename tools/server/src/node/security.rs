//! Loads `[security]` and the files that it names, and reloads them when they change. The rest of an edited `node.toml` goes to
//! [`LiveSettings`].
//!
//! It compares contents, not timestamps, so it does not matter how a file is replaced. If loading fails, the error is reported
//! and the last good version stays in use.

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
use crate::config::{self, LoadError, Machine, NodeConfig, Program, SecuritySettings, TlsFiles};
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
}

/// Parsing the file every second would be a tenth of an idle node's work.
struct Parsed {
    bytes: Vec<u8>,
    config: NodeConfig,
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
                    invalid.problems.iter().take(1).map(ToString::to_string).collect()
                }
                error => error.to_string(),
            })?;
        config.frontend.check(&config.resources).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(Parsed { bytes, config })
    }
}

impl Inputs {
    fn read(settings: SecuritySettings, file: Option<Arc<Parsed>>, config_error: Option<String>) -> Inputs {
        let read =
            |path: &PathBuf| secrets::read(path).map_err(|error| format!("{}: {error}", path.display()));
        let read_pem =
            |files: &TlsFiles| Ok([read(&files.ca)?, read(&files.certificate)?, read(&files.key)?]);
        Inputs {
            pem: settings.tls_files.as_ref().map(read_pem),
            accounts: settings.accounts.as_ref().map(read),
            settings,
            file,
            config_error,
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
                let inputs = last.read_again(&program, &path);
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
            // A file whose `[security]` is refused may be truncated. A bad certificate alone does not stop other edits.
            if let (Some(live), Some(file), None) = (&mut self.live, &inputs.file, &inputs.config_error)
                && (policy.reload_error.is_none() || *live.security() == inputs.settings)
            {
                live.follow(&file.config);
            }
            self.security.set_policy(policy);
        }
    }

    fn apply(&mut self, inputs: &Inputs, policy: &mut Policy) {
        let errors = [
            self.apply_tls(inputs).err(),
            self.apply_accounts(inputs, policy).err(),
            inputs.config_error.clone(),
        ];
        policy.reload_error = errors.into_iter().flatten().reduce(|all, next| format!("{all}; {next}"));
        policy.pending_connections_max = inputs.settings.pending_connections_max;
        policy.login_timeout = inputs.settings.login_timeout;
        if std::mem::replace(&mut policy.tls, self.tls.mode()) != policy.tls {
            tracing::info!(tls = %policy.tls, "the TLS mode is set");
        }
    }

    fn apply_tls(&mut self, inputs: &Inputs) -> Result<(), String> {
        let (Some(mode), Some(files), Some(pem)) =
            (inputs.settings.tls, &inputs.settings.tls_files, &inputs.pem)
        else {
            // A truncated configuration must not open the node.
            if inputs.settings.tls.is_none() && self.tls.mode() != TlsMode::Off {
                return Err("`tls` is missing from [security]: write tls = \"off\" to turn it off".to_owned());
            }
            self.tls.turn_off();
            return Ok(());
        };
        let pem @ [ca, certificate, key] = pem.as_ref()?;
        if let Some(credentials) = self.tls.credentials().filter(|_| self.pem.as_ref() == Some(pem)) {
            self.tls.set(mode, Credentials::clone(&credentials));
            return Ok(());
        }
        let credentials =
            Credentials::new(self.cluster, self.node, ca, certificate, key).map_err(|error| {
                let path = match error.part() {
                    Part::Ca => &files.ca,
                    Part::Certificate => &files.certificate,
                    Part::Key => &files.key,
                };
                format!("{}: {error}", path.display())
            })?;
        let expires_at = credentials.expires_at();
        tracing::info!(%expires_at, "the certificate is loaded");
        self.next_expiry_warning = Timestamp(expires_at.0.saturating_sub(EXPIRY_WARNING_S));
        self.tls.set(mode, credentials);
        self.pem = Some(pem.clone());
        Ok(())
    }

    fn apply_accounts(&mut self, inputs: &Inputs, policy: &mut Policy) -> Result<(), String> {
        let (Some(path), Some(bytes)) = (&inputs.settings.accounts, &inputs.accounts) else {
            return match self.accounts {
                Some(_) => {
                    Err("`accounts` is missing from [security]: turning accounts off requires a restart"
                        .to_owned())
                }
                None => Ok(()),
            };
        };
        let bytes = bytes.as_ref()?;
        if self.accounts.as_ref() != Some(bytes) {
            let accounts = Accounts::parse(bytes).map_err(|error| format!("{}: {error}", path.display()))?;
            tracing::info!(accounts = accounts.by_name.len(), digest = %accounts.digest(), "the accounts are loaded");
            policy.set_accounts(accounts);
            self.accounts = Some(bytes.clone());
        }
        Ok(())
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
