//! The values of the Sentinel port's settings.

use clap::ValueEnum;
use serde::Deserialize;
use std::str::FromStr;
use thiserror::Error;

/// Maximum length of a name, in bytes.
const MAX_LEN: usize = 128;

/// Whether the clients of the Sentinel port must log in.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SentinelAuth {
    /// They need the same password and TLS as on the client port.
    #[default]
    Required,
    /// Anyone who reaches the port may ask for the replicas' addresses, also without TLS.
    Optional,
}

impl From<SentinelAuth> for skink_server::SentinelAuth {
    fn from(auth: SentinelAuth) -> skink_server::SentinelAuth {
        match auth {
            SentinelAuth::Required => skink_server::SentinelAuth::Required,
            SentinelAuth::Optional => skink_server::SentinelAuth::Optional,
        }
    }
}

/// A master's name. Events separate their fields with spaces, and `INFO` with commas, so it has neither.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct SentinelName(String);

/// A name is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("a master name has 1 to {MAX_LEN} letters, digits, dots, dashes, colons or underscores")]
pub struct NameError;

impl SentinelName {
    /// Returns the name as text.
    pub fn get(self) -> String {
        self.0
    }
}

impl Default for SentinelName {
    fn default() -> SentinelName {
        SentinelName("skink".into())
    }
}

impl TryFrom<String> for SentinelName {
    type Error = NameError;

    fn try_from(text: String) -> Result<SentinelName, NameError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-:_".contains(&byte);
        let is_valid = (1..=MAX_LEN).contains(&text.len()) && text.bytes().all(is_allowed);
        if is_valid { Ok(SentinelName(text)) } else { Err(NameError) }
    }
}

impl FromStr for SentinelName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<SentinelName, NameError> {
        text.to_string().try_into()
    }
}
