//! Names of the engines of the Raft log, as in the configuration.

use std::fmt;
use std::str::FromStr;

/// Storage engine of the Raft log, as `log_engine` in the configuration selects it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LogEngineName {
    /// Segment files that are only appended to.
    Segments,
    /// The embedded database sled.
    #[default]
    Sled,
}

impl LogEngineName {
    /// All storage engines of the Raft log.
    pub const ALL: [Self; 2] = [Self::Segments, Self::Sled];

    /// Returns the name of the engine as in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Segments => "segments",
            Self::Sled => "sled",
        }
    }
}

impl fmt::Display for LogEngineName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for LogEngineName {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let known = Self::ALL.into_iter().find(|engine| engine.as_str() == name);
        known.ok_or_else(|| format!("unknown log engine {name:?}; use \"segments\" or \"sled\""))
    }
}
