//! The address and login of a server, and blocking requests to it outside the measurement.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use logdrive_db::Login;
use logdrive_db::lower::server::base::secrets::read_password;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use super::resp::{self, RespValue};
use super::tls;

const TIMEOUT: Duration = Duration::from_secs(10);
const REPLY_BYTES_MAX: usize = 256 << 20;
const REDIS_PORT: u16 = 6379;
/// Holds the password if the address has none, as for redis-cli.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";
const SYSTEM_AUTHORITIES: [&str; 2] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    /// `host:port`.
    pub(crate) address: String,
    /// The commands that every connection begins with. They may hold a password.
    pub(crate) setup: Vec<Vec<String>>,
    /// With TLS, the trusted authorities as PEM.
    pub(super) authorities: Option<String>,
}

/// Removes the logins from an address or a list of them.
pub(crate) fn redact(text: &str) -> String {
    let mut parts = text.split("://");
    let first = parts.next().unwrap_or_default();
    let hosts =
        parts.map(|part| part.rsplit_once('@').map_or(part.to_owned(), |(_, host)| format!("***@{host}")));
    hosts.fold(first.to_owned(), |text, host| text + "://" + &host)
}

impl Endpoint {
    /// Without TLS or a login.
    pub(crate) fn plain(address: String) -> Endpoint {
        Endpoint { address, setup: Vec::new(), authorities: None }
    }

    /// Parses `host:port` or `redis[s]://[user:password@]host[:port][/database]`. `ca` is the file of `--ca`.
    pub(crate) fn parse(text: &str, ca: Option<&Path>) -> Result<Endpoint> {
        let expected = "--on takes process, processes, core, dev, HOST:PORT or redis[s]://[USER:PASSWORD@]HOST[:PORT][/DB]";
        let rest = match text.split_once("://") {
            Some(("redis" | "rediss", rest)) => rest,
            None if text.contains(':') && !text.contains('@') => text,
            _ => bail!(expected),
        };
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (host, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = match host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
            Some((host, port)) => (host, port.parse().ok().context(expected)?),
            None => (host, REDIS_PORT),
        };
        ensure!(!host.is_empty() && database.bytes().all(|byte| byte.is_ascii_digit()), expected);
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let (user, password) = match (login.split_once(':'), std::env::var(PASSWORD_VARIABLE).ok()) {
            (Some((user, password)), _) => (user, Some(decode(password))),
            (None, None) if !login.is_empty() => ("", Some(decode(login))),
            (None, password) => (login, password),
        };
        let mut setup = Vec::new();
        if let Some(password) = password {
            let user = (!user.is_empty()).then(|| decode(user));
            setup.push(["AUTH".to_owned()].into_iter().chain(user).chain([password]).collect());
        }
        if !matches!(database, "" | "0") {
            setup.push(vec!["SELECT".to_owned(), database.to_owned()]);
        }
        let authorities =
            (ca.is_some() || text.starts_with("rediss://")).then(|| read_authorities(ca)).transpose()?;
        Ok(Endpoint { address: format!("{host}:{port}"), setup, authorities })
    }

    /// No address yet, and the login of the `logdrive` commands. `ca` is the file of `--ca`.
    pub(crate) fn from_env(ca: Option<&Path>) -> Result<Endpoint> {
        // This explains what is wrong with the variables.
        let _ = Login::from_env()?;
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let ca = ca.map(Into::into).or(variable("LOGDRIVE_CA"));
        let authorities = ca.map(|path| read_authorities(Some(path.as_ref()))).transpose()?;
        let password = variable("LOGDRIVE_PASSWORD_FILE").and_then(|path| read_password(path.as_ref()).ok());
        let account = variable("LOGDRIVE_USER").zip(password);
        let setup =
            account.map(|(user, password)| vec!["AUTH".to_owned(), user.display().to_string(), password]);
        Ok(Endpoint { address: String::new(), setup: Vec::from_iter(setup), authorities })
    }

    pub(crate) fn at(&self, address: &str) -> Endpoint {
        Endpoint { address: address.to_owned(), ..self.clone() }
    }

    /// The same login, for a database's client.
    pub(super) fn login(&self) -> Login {
        let login = self.authorities.clone().map(|ca| Login::default().tls(ca)).unwrap_or_default();
        match self.setup.first().map(Vec::as_slice) {
            Some([_, user, password]) => login.account(user, password.as_str()),
            _ => login,
        }
    }

    pub(super) fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or("", |(host, _)| host)
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.authorities.is_some()
    }

    /// Connects and logs in.
    pub(crate) fn connect(&self) -> Result<BlockingConnection> {
        let name = &self.address;
        let mut connected = Err(std::io::ErrorKind::NotFound.into());
        for address in name.to_socket_addrs().with_context(|| format!("cannot resolve {name}"))? {
            connected = connected.or_else(|_| TcpStream::connect_timeout(&address, TIMEOUT));
        }
        let mut stream =
            connected.with_context(|| format!("cannot connect to {name} (is a server running there?)"))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let address = stream.peer_addr()?;
        let stream: Box<dyn Stream> = match &self.authorities {
            None => Box::new(stream),
            Some(authorities) => {
                let mut session = tls::session(&tls::config(authorities)?, self.host())?;
                session.complete_io(&mut stream).with_context(|| {
                    format!("no TLS with {name} (does it use TLS, with a certificate for this name from an authority in --ca?)")
                })?;
                Box::new(rustls::StreamOwned::new(session, stream))
            }
        };
        let mut connection = BlockingConnection { address, stream, input: Vec::new() };
        for command in &self.setup {
            let words: Vec<&str> = command.iter().map(String::as_str).collect();
            match connection.call(&words)? {
                // This reply quotes the arguments, and with them the password.
                RespValue::Error(error) if error.starts_with(b"ERR unknown") => {
                    bail!("{name} does not support {}", words[0])
                }
                RespValue::Error(error) => return Err(refusal(name, error)),
                _ => {}
            }
        }
        Ok(connection)
    }
}

fn read_authorities(ca: Option<&Path>) -> Result<String> {
    let path = ca.or(SYSTEM_AUTHORITIES.iter().map(Path::new).find(|path| path.exists()));
    let path = path.context("this system has no list of authorities: name a file with --ca")?;
    let read = || {
        let text = String::from_utf8_lossy(&std::fs::read(path)?).trim_start_matches('\u{feff}').to_owned();
        tls::config(&text).map(|_| text)
    };
    read().with_context(|| format!("--ca {}", path.display()))
}

/// An error reply that ends the run.
pub(crate) fn refusal(address: &dyn std::fmt::Display, error: &[u8]) -> anyhow::Error {
    let is_login = [&b"NOAUTH"[..], b"WRONGPASS", b"NOPERM"].iter().any(|code| error.starts_with(code));
    let remedy = if is_login {
        " (log in with --on redis://USER:PASSWORD@HOST:PORT)"
    } else if error.windows(3).any(|word| word == b"TLS") {
        " (name the cluster's authority with --ca)"
    } else {
        ""
    };
    anyhow!("{address} answered: {}{remedy}", String::from_utf8_lossy(error))
}

trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

/// A blocking connection.
pub(crate) struct BlockingConnection {
    pub(crate) address: SocketAddr,
    stream: Box<dyn Stream>,
    input: Vec<u8>,
}

impl BlockingConnection {
    pub(crate) fn call(&mut self, words: &[&str]) -> Result<RespValue<'_>> {
        let address = self.address;
        self.exchange(words).with_context(|| format!("no answer to {} from {address}", words[0]))
    }

    fn exchange(&mut self, words: &[&str]) -> Result<RespValue<'_>> {
        let mut buffer = Vec::new();
        resp::put_command(&mut buffer, words);
        self.stream.write_all(&buffer)?;
        self.input.clear();
        while resp::take(&mut &self.input[..])?.is_none() {
            // Growing reads keep a long reply from being parsed over and over.
            buffer.resize(self.input.len().max(16 << 10), 0);
            let read = self.stream.read(&mut buffer)?;
            ensure!(read > 0, "the connection was closed: name a client port, with --ca if it has TLS");
            ensure!(self.input.len() < REPLY_BYTES_MAX, "the reply is too large");
            self.input.extend_from_slice(&buffer[..read]);
        }
        resp::take(&mut &self.input[..])?.context("the reply is incomplete")
    }

    /// The reply to an admin command.
    pub(crate) fn json(&mut self, words: &[&str]) -> Result<serde_json::Value> {
        let address = self.address;
        match self.call(words)? {
            RespValue::Text(text) => Ok(serde_json::from_slice(text)?),
            RespValue::Error(error) => Err(refusal(&address, error)),
            _ => bail!("{address} did not answer {} with JSON", words.join(" ")),
        }
    }

    /// The reply as text; empty if the server refuses the command.
    pub(crate) fn text(&mut self, words: &[&str]) -> Result<String> {
        Ok(match self.call(words)? {
            RespValue::Text(text) => String::from_utf8_lossy(text).into_owned(),
            _ => String::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_logins_are_parsed() {
        let endpoint = Endpoint::parse("redis://me:p%2Cw@x@[::1]/3", None).unwrap();
        assert_eq!(endpoint.address, "[::1]:6379");
        assert_eq!(endpoint.setup, [vec!["AUTH", "me", "p,w@x"], vec!["SELECT", "3"]]);
        assert_eq!(Endpoint::parse("redis://:pw@localhost:1", None).unwrap().setup, [["AUTH", "pw"]]);
        for bad in ["localhost", "http://localhost", "redis://", "localhost:port", "me:pw@localhost:1"] {
            assert!(Endpoint::parse(bad, None).is_err(), "{bad}");
        }
    }

    #[test]
    fn logins_are_redacted() {
        assert_eq!(
            redact("--on=redis://me:p@w@a:1,b:2,redis://:x@c"),
            "--on=redis://***@a:1,b:2,redis://***@c"
        );
    }
}
