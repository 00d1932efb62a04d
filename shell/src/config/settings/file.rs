//! The TOML configuration file. Each setting is named after its flag, with `_` in place of `-`.
//!
//! ```toml
//! data = "/var/lib/skink"
//! [cluster]
//! replica = 1
//! [cluster.members]
//! 1 = "10.0.0.1:7380"
//! ```
//!
//! An unknown name is an error that gives the line and a suggestion, so that a misspelled setting is never ignored.

use super::{LogFormat, Recovery, Settings};
use serde::de::{Deserialize, Deserializer, Error as _};
use skink_protocol::files::{FileContents, check_local_path};
use std::io;
use std::path::{Path, PathBuf};
use thiserror::Error;

/// Maximum file size, in bytes.
const MAX_LEN: u64 = 1 << 20;
/// The settings of the `[cluster]` section, which users often put at the top level by mistake.
const CLUSTER_SETTINGS: [&str; 7] =
    ["replica", "members", "peer_listen", "peer_cert", "peer_key", "peer_ca", "request_timeout_ms"];
/// Minimum Jaro-Winkler similarity (0 to 1) for suggesting a name.
const SIMILARITY: f64 = 0.8;

/// An error in reading the configuration file.
#[derive(Debug, Error)]
pub enum FileError {
    /// The file cannot be read.
    #[error("cannot read the configuration file {path}")]
    Unreadable {
        /// The configuration file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The file is too large to be a configuration file.
    #[error("the configuration file {path} has more than {MAX_LEN} bytes")]
    TooLong {
        /// The configuration file.
        path: PathBuf,
    },
    /// The file's contents are invalid.
    #[error("the configuration file {path} is invalid{place}: {message}{hint}")]
    Wrong {
        /// The configuration file.
        path: PathBuf,
        /// The location, such as ` in line 7`, or empty.
        place: String,
        /// The parser's message.
        message: String,
        /// A suggested fix, or empty.
        hint: String,
        /// The log format, if the file sets one despite the error.
        log_format: Option<LogFormat>,
    },
}

impl FileError {
    /// Returns the log format that the invalid file asks for.
    pub(super) fn log_format(&self) -> Option<LogFormat> {
        match self {
            FileError::Wrong { log_format, .. } => *log_format,
            FileError::Unreadable { .. } | FileError::TooLong { .. } => None,
        }
    }
}

/// Reads settings from a file.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn read(path: &Path, files: &mut FileContents) -> Result<Settings, FileError> {
    let bytes = &files.read(path, MAX_LEN).map_err(|source| match source.kind() {
        io::ErrorKind::FileTooLarge => FileError::TooLong { path: path.to_path_buf() },
        _ => FileError::Unreadable { path: path.to_path_buf(), source },
    })?;
    let wrong = |offset: Option<usize>, message: &str| FileError::Wrong {
        path: path.to_path_buf(),
        place: offset.map(|offset| format!(" in line {}", line_of(bytes, offset))).unwrap_or_default(),
        message: message.to_string(),
        hint: hint(message).map(|hint| format!("; {hint}")).unwrap_or_default(),
        log_format: String::from_utf8_lossy(bytes).lines().find_map(log_format_in),
    };
    let text = std::str::from_utf8(bytes).map_err(|error| wrong(Some(error.valid_up_to()), "it is not UTF-8"))?;
    toml::from_str(text).map_err(|error| wrong(error.span().map(|span| span.start), error.message()))
}

/// Returns the log format that one line sets.
fn log_format_in(line: &str) -> Option<LogFormat> {
    line.contains("log_format").then(|| toml::from_str::<Settings>(line).ok()?.log_format)?
}

/// Accepts both `recovery.mode = "speedy"`, as in `SHOW CONFIG`, and `recovery = "speedy"`, like the flag.
pub(super) fn recovery<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Recovery>, D::Error> {
    #[derive(serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Section {
        mode: Option<Recovery>,
    }
    let mode = match toml::Value::deserialize(deserializer)? {
        section @ toml::Value::Table(_) => Section::deserialize(section).map(|section| section.mode),
        name => Recovery::deserialize(name).map(Some),
    };
    mode.map_err(|error| D::Error::custom(error.message()))
}

/// Refuses a URL or a remote path, as the setting's flag does.
pub(super) fn local_path<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    let path = PathBuf::deserialize(deserializer)?;
    check_local_path(&path).map_err(D::Error::custom)?;
    Ok(Some(path))
}

/// Returns the 1-based number of the line that contains byte `offset`.
fn line_of(text: &[u8], offset: usize) -> usize {
    1 + text.iter().take(offset).filter(|byte| **byte == b'\n').count()
}

/// The parser's error for a name that is no setting of its section.
struct UnknownField<'a> {
    name: &'a str,
    expected: Vec<&'a str>,
}

impl UnknownField<'_> {
    /// The `toml` crate keeps only the message of Serde's error, so its text is the only signal. It decides a hint.
    fn of(message: &str) -> Option<UnknownField<'_>> {
        let mut names = message.strip_prefix("unknown field ")?.split('`').skip(1).step_by(2);
        Some(UnknownField { name: names.next()?, expected: names.collect() })
    }
}

/// Suggests a fix for an unknown field: the right section, or the closest known name.
fn hint(message: &str) -> Option<String> {
    let UnknownField { name, expected } = UnknownField::of(message)?;
    let unknown = name.replace('-', "_").to_ascii_lowercase();
    if CLUSTER_SETTINGS.contains(&unknown.as_str()) && !expected.contains(&"members") {
        return Some(format!("`{unknown}` belongs in the section [cluster]"));
    }
    if !CLUSTER_SETTINGS.contains(&unknown.as_str()) && expected.contains(&"members") && is_top_level(&unknown) {
        return Some(format!("`{unknown}` belongs at the top, before the first section"));
    }
    let similarity = |name: &str| strsim::jaro_winkler(&unknown, name);
    let nearest = expected.into_iter().max_by(|a, b| similarity(a).total_cmp(&similarity(b)))?;
    (similarity(nearest) >= SIMILARITY).then(|| format!("did you mean `{nearest}`?"))
}

/// Returns whether `name` is a top-level setting, by checking that it does not parse as an unknown field.
fn is_top_level(name: &str) -> bool {
    match toml::from_str::<Settings>(&format!("{name} = []")) {
        Ok(_) => true,
        Err(error) => UnknownField::of(error.message()).is_none(),
    }
}

#[cfg(test)]
mod tests {
    use super::read;
    use crate::config::settings::Settings;
    use std::path::Path;

    const ALL: &str = r#"
data = "d"
backup_dir = "b"
listen = "localhost:7000"
advertise = "a:7379"
sentinel_listen = "0.0.0.0:27379"
sentinel_name = "orders"
sentinel_advertise = "a:27379"
sentinel_auth = "optional"
redis_cluster = true
shard = "s"
shard_map = "m"
shard_user = "u"
shard_password_file = "p"
shard_ca = "a"
shard_cert = "c"
acl_file = "a"
password_file = "p"
tls_cert = "c"
tls_key = "k"
tls_client_ca = "a"
metrics_listen = "0.0.0.0:9379"
segments = 16
log_file_mb = 8
max_value_mb = 1
checkpoint_log_mb = 32
recovery_rate_mb = 50
script_timeout_ms = 70
redeliver = ["a*", "b", "c"]
cache = ["c*", "db1=*"]
cache_limit = "2gb"
checkpoint_seconds = 9
parallelizer = "graph"
bitmap_bits = 5000
workers = 3
recovery = "on-demand"
io_threads = 2
log = "debug"

[cluster]
replica = 2
peer_listen = "0.0.0.0:7380"
peer_cert = "r"
peer_key = "s"
peer_ca = "t"
request_timeout_ms = 250

[cluster.members]
1 = "a:7380"
"2" = "b:7380"
"#;

    #[test]
    fn recovery_mode_accepts_both_spellings() {
        let speedy = read_text("recovery = 'speedy'").unwrap();
        assert!(speedy.recovery.is_some());
        assert_eq!(read_text("recovery.mode = 'speedy'"), Ok(speedy));
        assert!(read_text("[recovery]\nmood = 'speedy'").unwrap_err().contains("did you mean `mode`"));
        assert!(read_text("recovery.mode = 'fast'").unwrap_err().contains("`on-demand`"));
    }

    fn read_text(text: impl AsRef<[u8]>) -> Result<Settings, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        read(file.path(), &mut Default::default()).map_err(|error| error.to_string())
    }

    #[test]
    fn file_and_flags_give_same_settings() {
        let flags = "x --data d --backup-dir b --listen 127.0.0.1:7000 --acl-file a --password-file p --tls-cert c --tls-key k --metrics-listen 0.0.0.0:9379 --segments 16 --log-file-mb 8 --max-value-mb 1 \
                     --checkpoint-log-mb 32 --recovery-rate-mb 50 --checkpoint-seconds 9 --parallelizer graph --bitmap-bits 5000 --workers 3 --recovery on-demand --io-threads 2 --log debug --replica 2 \
                     --peer-listen 0.0.0.0:7380 --peer-cert r --peer-key s --peer-ca t --tls-client-ca a \
                     --advertise a:7379 --sentinel-listen 0.0.0.0:27379 --sentinel-name orders \
                     --sentinel-advertise a:27379 --sentinel-auth optional --redeliver a*,b --redeliver c \
                     --cache c*,db1=* --cache-limit 2gb \
                     --redis-cluster --shard s --shard-map m --shard-user u --shard-password-file p \
                     --shard-ca a --shard-cert c --script-timeout-ms 70 --request-timeout-ms 250 --cluster 1=a:7380,2=b:7380";
        let flags = crate::config::settings::tests::flags(flags);
        assert_eq!(read_text(ALL), Ok(flags));
        assert_eq!(read_text(""), Ok(Settings::default()));
    }

    #[test]
    fn every_path_setting_refuses_a_url() {
        let command = <Settings as clap::Args>::augment_args(clap::Command::new("serve"));
        let is_path = |option: &&clap::Arg| option.get_value_hint() == clap::ValueHint::AnyPath;
        let names = Vec::from_iter(command.get_arguments().filter(is_path).map(|option| option.get_id().as_str()));
        assert!(names.contains(&"data") && names.contains(&"peer_ca"), "{names:?}");
        for name in names {
            let section = if super::CLUSTER_SETTINGS.contains(&name) { "[cluster]" } else { "" };
            let error = read_text(format!("{section}\n{name} = 's3://bucket/skink'")).unwrap_err();
            assert!(error.contains("in line 2: URLs and remote paths"), "{name}: {error}");
        }
    }

    #[test]
    fn errors_include_line_and_hint() {
        let cases = [
            ("\nlisten = 7379", "in line 2: invalid type: integer `7379`, expected a string"),
            (
                "data = \"d\"\n\nsegments = \"16\"",
                "in line 3: invalid type: string \"16\", expected a whole number from 1 to 4096",
            ),
            ("segments = 0", "in line 1: invalid value: integer `0`, expected a whole number from 1 to 4096"),
            ("segments = 1.5", "expected a whole number"),
            ("listen = \"0.0.0.0\"", "in line 1: expected an IP address and a port, such as 127.0.0.1:7379"),
            ("log = \"loud\"", "unknown variant `loud`, expected one of `off`, `error`"),
            ("lisen = \"a\"", "did you mean `listen`?"),
            ("log-file-mb = 1", "did you mean `log_file_mb`?"),
            ("banana = 1", "in line 1: unknown field `banana`, expected one of `data`"),
            ("\nreplica = 1", "in line 2: unknown field `replica`"),
            ("replica = 1", "`replica` belongs in the section [cluster]"),
            ("[cluster]\ndata = \"d\"", "`data` belongs at the top, before the first section"),
            ("[cluster]\nmembers = \"1=a:1,2=b:2\"", "in line 2: invalid type: string"),
            ("[cluster.members]\n1 = \"a:1\"\n2 = \"b\"", "replica 2: `b` has no port"),
            ("[cluster.members]\n1 = \"a:1\"\n1 = \"b:1\"", "in line 3: duplicate key"),
            ("[cluster]\nreplica = 16", "in line 2: invalid value: integer `16`, expected a whole number from 1 to 15"),
            ("a = [", "in line 1: "),
        ];
        for (text, expected) in cases {
            let error = read_text(text).unwrap_err();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
        assert!(read_text(b"data = \"\xff\"").unwrap_err().contains("in line 1: it is not UTF-8"));
        assert!(read_text(vec![b'\n'; (1 << 20) + 1]).unwrap_err().contains("more than"));
        assert!(
            read(Path::new("/nowhere/at/all"), &mut Default::default())
                .unwrap_err()
                .to_string()
                .contains("cannot read")
        );
    }
}
