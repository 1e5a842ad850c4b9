//! Calls of the remote client of `logdrive-db`, with their outcomes counted.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use futures_lite::future::block_on;
use logdrive_db::{Client as Remote, Error, ErrorKind, Login, RequestId};

use super::directory::{CA, PASSWORD, USER};
use super::requests::Client;
use crate::options::Mode;
use crate::report::{count, lock, retry, violation};

/// Shorter than many faults, so that outcomes stay unknown.
const TIMEOUT_UNDER_FAULTS: Duration = Duration::from_secs(3);

impl Client {
    /// Runs `call` to its end.
    pub(crate) fn rows<T>(&self, call: impl AsyncFnOnce(Remote) -> Result<T, Error>) -> Result<T, Error> {
        self.counted(self.remote().and_then(|remote| block_on(call(remote))))
    }

    /// Counts an outcome, and reports an error that must not happen.
    pub(crate) fn counted<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        let Err(error) = &result else {
            count(self.name, "done");
            return result;
        };
        let kind = error.kind();
        count(self.name, &format!("{kind:?}"));
        let is_allowed = match kind {
            ErrorKind::Rejected => true,
            ErrorKind::Invalid | ErrorKind::Denied => false,
            _ => self.is_under_faults() || !matches!(self.options.mode, Mode::Planned | Mode::Life),
        };
        if !is_allowed {
            violation("no error", format_args!("{kind:?} for {}: {error}", self.name));
        }
        result
    }

    pub(crate) fn is_under_faults(&self) -> bool {
        self.options.mode == Mode::Faults || self.directory.is_failing()
    }

    /// Repeats an idempotent call until it succeeds.
    pub(crate) fn persist<T>(
        &self,
        key: &str,
        mut call: impl FnMut() -> Result<T, Error>,
    ) -> anyhow::Result<T> {
        retry(self.options.long_patience(), || Ok(call()?)).with_context(|| format!("{key} is not served"))
    }

    pub(crate) fn write(&self, key: &str, command: &str) -> Result<String, Error> {
        self.rows(async |remote| remote.write(key, command).await.map(text))
    }

    pub(crate) fn request_id(&self, key: &str) -> Result<RequestId, Error> {
        self.rows(async |remote| remote.request_id(key).await)
    }

    pub(crate) fn write_with_id(&self, id: RequestId, key: &str, command: &str) -> Result<String, Error> {
        self.rows(async |remote| remote.write_with_id(id, key, command).await.map(text))
    }

    pub(crate) fn read(&self, key: &str, query: &str) -> Result<String, Error> {
        self.rows(async |remote| remote.read(key, query).await.map(text))
    }

    pub(crate) fn scan(&self, from: &str, end: &str) -> Result<Vec<(String, String)>, Error> {
        self.rows(async |remote| {
            let (mut scan, mut rows) = (remote.scan(from, Some(end.as_bytes())), Vec::new());
            while let Some((key, value)) = scan.next().await? {
                rows.push((text(key), text(value)));
            }
            Ok(rows)
        })
    }

    pub(super) fn remote(&self) -> Result<Remote, Error> {
        let mut shared = lock(&self.directory.remote);
        let remote = match &mut *shared {
            Some(remote) => remote,
            none => {
                let addresses = self.directory.addresses();
                let mut login = Login::default();
                if let Some(secrets) = &self.directory.secrets {
                    login = login.tls_file(secrets.join(CA))?.account_file(USER, secrets.join(PASSWORD))?;
                }
                none.insert(block_on(Remote::connect_as(addresses.iter().map(SocketAddr::to_string), login))?)
            }
        };
        Ok(remote.with_timeout(if self.options.mode == Mode::Faults {
            TIMEOUT_UNDER_FAULTS
        } else {
            self.timeout
        }))
    }
}

/// Whether the error promises that the write has changed nothing, and never will.
pub(crate) fn has_not_run(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Rejected | ErrorKind::Unavailable | ErrorKind::Full)
}

pub(crate) fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).unwrap_or_else(|error| error.as_bytes().escape_ascii().to_string())
}
