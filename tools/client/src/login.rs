//! How a client proves who it is, and checks the nodes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use logdrive_net::routing::remote::RemoteOptions;
use logdrive_net::secrets::{PASSWORD_HELP, read, read_password};
use logdrive_net::tls::{ByteStream, ClientTls, TlsHandshake};
use logdrive_rows::{Error, ErrorKind};
use logdrive_tls::{TrustedNodes, check_authorities};

/// TLS and an account, for [`Client::connect_as`](crate::Client::connect_as). The default has neither.
#[derive(Clone, Default)]
#[must_use]
pub struct Login {
    ca: Option<Vec<u8>>,
    user: String,
    password: Vec<u8>,
    ca_file: Option<PathBuf>,
    password_file: Option<PathBuf>,
}

impl Login {
    /// Reads `LOGDRIVE_CA`, `LOGDRIVE_USER` and `LOGDRIVE_PASSWORD_FILE`, as the `logdrive` commands do. The client follows
    /// changes of both files.
    pub fn from_env() -> Result<Login, Error> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let mut login = Login::default();
        if let Some(path) = variable("LOGDRIVE_CA") {
            login = login.tls_file(path).map_err(|error| invalid(format!("LOGDRIVE_CA: {error}")))?;
        }
        match (variable("LOGDRIVE_USER"), variable("LOGDRIVE_PASSWORD_FILE")) {
            (Some(user), Some(path)) => login.account_file(user.to_string_lossy(), path),
            (None, None) => Ok(login),
            _ => Err(invalid("set both LOGDRIVE_USER and LOGDRIVE_PASSWORD_FILE, or neither")),
        }
    }

    /// Uses TLS, and trusts the authorities in `ca`, which is PEM. A node's certificate must name the host of its client address.
    pub fn tls(self, ca: impl Into<Vec<u8>>) -> Login {
        Login { ca: Some(ca.into()), ca_file: None, ..self }
    }

    /// Logs in to an account. Without [TLS](Login::tls), the password travels as plain text.
    pub fn account(self, user: impl Into<String>, password: impl Into<Vec<u8>>) -> Login {
        Login { user: user.into(), password: password.into(), password_file: None, ..self }
    }

    /// As [`Login::tls`], from a file that is read again for each new connection. While it is missing or invalid, its last content stays
    /// in use.
    pub fn tls_file(self, path: impl AsRef<Path>) -> Result<Login, Error> {
        let path = path.as_ref();
        let ca = read(path).map_err(|error| invalid(format!("cannot read {}: {error}", path.display())))?;
        check_authorities(&ca).map_err(|error| invalid(format!("{}: {error}", path.display())))?;
        Ok(Login { ca_file: rereadable(path), ..self.tls(ca) })
    }

    /// As [`Login::account`], with the password on the only line of a file. That is read again like the one of [`Login::tls_file`].
    pub fn account_file(self, user: impl Into<String>, path: impl AsRef<Path>) -> Result<Login, Error> {
        let path = path.as_ref();
        let password = read_password(path)
            .map_err(|error| invalid(format!("{}: {error}: {PASSWORD_HELP}", path.display())))?;
        Ok(Login { password_file: rereadable(path), ..self.account(user, password) })
    }

    pub(crate) fn into_options(self) -> Result<RemoteOptions, Error> {
        let mut options = RemoteOptions::default();
        (options.user, options.password, options.password_file) =
            (self.user, self.password, self.password_file);
        if let Some(ca) = self.ca {
            let trusted = TrustedNodes::new(&ca).map_err(invalid)?;
            options.tls = Some(Arc::new(Authorities { trusted, file: self.ca_file }));
        }
        Ok(options)
    }
}

#[derive(Debug)]
struct Authorities {
    trusted: TrustedNodes,
    file: Option<PathBuf>,
}

impl ClientTls for Authorities {
    fn dial<'a>(&'a self, stream: &'a mut dyn ByteStream, host: &'a str) -> TlsHandshake<'a> {
        let reread = |path: &PathBuf| {
            Some(format!("{}: {}", path.display(), read(path).and_then(|ca| self.trusted.set(&ca)).err()?))
        };
        let unusable = self.file.as_ref().and_then(reread);
        let explain = |error: io::Error| match unusable {
            Some(why) => io::Error::new(error.kind(), format!("{error} ({why})")),
            None => error,
        };
        Box::pin(async move { self.trusted.dial(stream, host).await.map_err(explain) })
    }
}

/// A pipe can be read only once. Links stay unresolved, since replacing one is a usual way to change a secret.
fn rereadable(path: &Path) -> Option<PathBuf> {
    std::path::absolute(path).ok().filter(|path| path.is_file())
}

fn invalid(text: impl fmt::Display) -> Error {
    Error::new(ErrorKind::Invalid, text)
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("tls", &self.ca.is_some())
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}
