//! `executor`, in a file or on a command line.

use std::fmt;
use std::str::FromStr;

use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};

/// What runs a core's event loop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Executor {
    /// The loop runs alone.
    #[default]
    Epoll,
    /// The loop runs inside a glommio executor, as it does by default in the library.
    Glommio,
}

impl FromStr for Executor {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Executor, Self::Err> {
        Executor::deserialize(StrDeserializer::<Error>::new(&name.trim().to_lowercase()))
            .map_err(|_| "expected epoll or glommio")
    }
}

impl fmt::Display for Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
