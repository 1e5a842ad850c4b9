//! `timing.preset`, in a file or on a command line.

use std::fmt;
use std::str::FromStr;

use logdrive::api::TimingPreset;
use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};

/// One of the engine's presets, or automatic timing on the scale of the default one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "`TimingPreset` describes them")]
pub enum Preset {
    #[default]
    Default,
    Lan,
    CrossZone,
    Wan,
    Auto,
}

impl From<Preset> for TimingPreset {
    fn from(preset: Preset) -> TimingPreset {
        match preset {
            Preset::Default | Preset::Auto => TimingPreset::Default,
            Preset::Lan => TimingPreset::Lan,
            Preset::CrossZone => TimingPreset::CrossZone,
            Preset::Wan => TimingPreset::Wan,
        }
    }
}

impl FromStr for Preset {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Preset, Self::Err> {
        Preset::deserialize(StrDeserializer::<Error>::new(&name.trim().to_lowercase().replace('_', "-")))
            .map_err(|_| "expected auto, default, lan, cross-zone or wan")
    }
}

impl fmt::Display for Preset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
