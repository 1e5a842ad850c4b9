//! How a client proves who it is, and checks the nodes.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use logdrive_net::routing::remote::RemoteOptions;
use logdrive_net::secrets::{PASSWORD_HELP, read_password};
use logdrive_rows::{Error, ErrorKind};
use logdrive_tls::{TrustedNodes, check_authorities};

/// TLS and an account, for [`Client::connect_as`](crate::Client::connect_as). The default has neither.
#[derive(Clone, Default)]
#[must_use]
pub struct Login {
    ca: Option<Vec<u8>>,
    user: String,
    password: Vec<u8>,
}

impl Login {
    /// Reads `LOGDRIVE_CA`, `LOGDRIVE_USER` and `LOGDRIVE_PASSWORD_FILE`, as the `logdrive` commands do.
    pub fn from_env() -> Result<Login, Error> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let invalid = |text: String| Error::new(ErrorKind::Invalid, text);
        let mut login = Login::default();
        if let Some(path) = variable("LOGDRIVE_CA") {
            let unreadable = |error| invalid(format!("LOGDRIVE_CA: cannot read {}: {error}", path.display()));
            let ca = std::fs::read(&path).map_err(unreadable)?;
            check_authorities(&ca)
                .map_err(|error| invalid(format!("LOGDRIVE_CA: {}: {error}", path.display())))?;
            login = login.tls(ca);
        }
        match (variable("LOGDRIVE_USER"), variable("LOGDRIVE_PASSWORD_FILE")) {
            (Some(user), Some(path)) => {
                let unreadable = |error| invalid(format!("{}: {error}: {PASSWORD_HELP}", path.display()));
                Ok(login
                    .account(user.to_string_lossy(), read_password(Path::new(&path)).map_err(unreadable)?))
            }
            (None, None) => Ok(login),
            _ => Err(invalid("set both LOGDRIVE_USER and LOGDRIVE_PASSWORD_FILE, or neither".to_owned())),
        }
    }

    /// Uses TLS, and trusts the authorities in `ca`, which is PEM. A node's certificate must name the host of its client address.
    pub fn tls(self, ca: impl Into<Vec<u8>>) -> Login {
        Login { ca: Some(ca.into()), ..self }
    }

    /// Logs in to an account. Without [TLS](Login::tls), the password travels as plain text.
    pub fn account(self, user: impl Into<String>, password: impl Into<Vec<u8>>) -> Login {
        Login { user: user.into(), password: password.into(), ..self }
    }

    pub(crate) fn into_options(self) -> Result<RemoteOptions, Error> {
        let mut options = RemoteOptions::default();
        (options.user, options.password) = (self.user, self.password);
        if let Some(ca) = self.ca {
            options.tls = Some(Arc::new(
                TrustedNodes::new(&ca).map_err(|error| Error::new(ErrorKind::Invalid, error))?,
            ));
        }
        Ok(options)
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("tls", &self.ca.is_some())
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}
