//! How admin commands authenticate to a node: `--ca`, `--user` and `--password-file`. These options are process-wide.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use clap::{Arg, ArgMatches, value_parser};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::secrets::{self, refused};
use logdrive_server::security::DEFAULT_USER;
use redis::{
    Client, Connection, IntoConnectionInfo, RedisConnectionInfo, RedisError, RedisResult, TlsCertificates,
};

/// Commands that do not connect to a cluster. All others accept the options.
const LOCAL_COMMANDS: [&str; 10] =
    ["serve", "init", "completions", "man", "dev", "cert", "account", "wal", "snapshot", "sim"];

/// The name of each option, of its value and of its environment variable, and its help.
const OPTIONS: [[&str; 4]; 3] = [
    ["ca", "FILE", "LOGDRIVE_CA", "Connect with TLS and trust the authorities in this PEM file"],
    ["user", "NAME", "LOGDRIVE_USER", "Log in to this account"],
    ["password-file", "FILE", "LOGDRIVE_PASSWORD_FILE", "Read the account's password from this file"],
];

/// The first login to a node waits for a password hash, and a failed one is delayed.
const LOGIN_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// What [`explain`] says about an expired certificate.
pub(super) const EXPIRED: &str = "the node's certificate has expired: renew it";

static LOGIN: OnceLock<Login> = OnceLock::new();

#[derive(Default)]
struct Login {
    tls: Option<TlsCertificates>,
    /// The user and the password.
    account: Option<(String, String)>,
    /// See [`given_options`].
    given: String,
}

/// Adds the options to the commands that need them.
pub(crate) fn add_options(cli: clap::Command) -> clap::Command {
    let option = |[name, value, variable, help]: [&'static str; 4]| {
        let option = Arg::new(name).long(name).value_name(value).value_parser(value_parser!(PathBuf));
        option.global(true).help_heading("TLS and login").help(format!("{help} [env: {variable}]"))
    };
    cli.mut_subcommands(|command| match LOCAL_COMMANDS.contains(&command.get_name()) {
        true => command,
        false => command.args(OPTIONS.map(option)),
    })
}

/// Reads the files that the options name.
pub(crate) fn configure(matches: &ArgMatches) -> Result<(), Failure> {
    let Some((_, matches)) = matches.subcommand().filter(|(name, _)| !LOCAL_COMMANDS.contains(name)) else {
        return Ok(());
    };
    let [ca, user, password_file] = OPTIONS.map(|[name, _, variable, _]| {
        let inherited = std::env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from);
        matches.get_one::<PathBuf>(name).cloned().or(inherited)
    });
    let mut login = Login::default();
    for [name, ..] in OPTIONS {
        if let Some(value) = matches.get_one::<PathBuf>(name) {
            login.given += &format!(" --{name} '{}'", value.display().to_string().replace('\'', r"'\''"));
        }
    }
    if let Some(path) = ca {
        let help = "pass the cluster's ca.pem with --ca";
        let pem = secrets::read(&path).map_err(|error| refused(&path, error, help))?;
        logdrive_tls::check_authorities(&pem).map_err(|error| refused(&path, error, help))?;
        let pem = pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem).to_vec();
        login.tls = Some(TlsCertificates { client_tls: None, root_cert: Some(pem) });
    }
    if let Some(path) = password_file {
        let user = user.map_or(DEFAULT_USER.to_owned(), |user| user.display().to_string());
        login.account = Some((user, secrets::read_password(&path)?));
    } else if user.is_some() {
        return Err(Failure::with_help(Exit::Refused, "--user needs a password", "add --password-file FILE"));
    }
    LOGIN.get_or_init(|| login);
    Ok(())
}

/// The options of this command line, quoted for a shell, each with a space before it.
pub(crate) fn given_options() -> &'static str {
    LOGIN.get().map_or("", |login| &login.given)
}

/// Connects to one node and logs in. `timeout` bounds each later answer too.
pub(crate) fn connect(address: &str, timeout: Duration) -> RedisResult<Connection> {
    let login = LOGIN.get_or_init(Login::default);
    let scheme = if login.tls.is_some() { "rediss" } else { "redis" };
    // The library ignores the reply to its own greeting, which is where a node says why it turns a client away.
    let settings = RedisConnectionInfo::default().set_skip_set_lib_name();
    let info = format!("{scheme}://{address}").into_connection_info()?.set_redis_settings(settings);
    let client = match &login.tls {
        Some(tls) => Client::build_with_tls(info, tls.clone())?,
        None => Client::open(info)?,
    };
    let mut connection = client.get_connection_with_timeout(timeout)?;
    connection.set_write_timeout(Some(timeout))?;
    if let Some((user, password)) = &login.account {
        connection.set_read_timeout(Some(timeout.max(LOGIN_TIMEOUT_MIN)))?;
        match redis::cmd("AUTH").arg(user).arg(password).exec(&mut connection) {
            // Such a node admits everybody, and `doctor` must reach it to say so.
            Err(error) if error.detail() == Some("this node has no accounts") => {}
            result => result?,
        }
    }
    connection.set_read_timeout(Some(timeout))?;
    Ok(connection)
}

/// Connects to all nodes through any of them.
#[cfg(feature = "import")]
pub(crate) fn connect_cluster(address: &str) -> RedisResult<redis::cluster::ClusterConnection> {
    use redis::cluster::ClusterClient;

    // The cluster client does not say why a node refused it.
    redis::cmd("PING").exec(&mut connect(address, LOGIN_TIMEOUT_MIN)?)?;
    let login = LOGIN.get_or_init(Login::default);
    let mut builder = match &login.tls {
        Some(tls) => ClusterClient::builder([format!("rediss://{address}")]).certs(tls.clone()),
        None => ClusterClient::builder([format!("redis://{address}")]),
    };
    if let Some((user, password)) = &login.account {
        builder = builder.username(user).password(password).connection_timeout(LOGIN_TIMEOUT_MIN);
    }
    builder.build()?.get_connection()
}

/// The reason and the remedy, if `error` is a TLS or login failure.
pub(crate) fn explain(error: &RedisError) -> Option<String> {
    // The library keeps only the text of TLS errors.
    let text = error.to_string();
    Some(match error.code() {
        Some("NOTLS") => "the node requires TLS: add --ca FILE".to_owned(),
        Some("NOAUTH") => "the node requires a login: add --user NAME --password-file FILE".to_owned(),
        Some("WRONGPASS") => {
            "wrong user or password: check --user, --password-file and the node's accounts".to_owned()
        }
        None if text.contains("InvalidContentType") => {
            "the node does not speak TLS: leave out --ca".to_owned()
        }
        None if text.contains("UnknownIssuer") || text.contains("BadSignature") => {
            "the node's certificate is not signed by an authority in --ca".to_owned()
        }
        None if text.contains("certificate expired") => EXPIRED.to_owned(),
        None if text.contains("invalid peer certificate") => text,
        _ => return None,
    })
}
