//! The connection on which this server polls another shard, as one of its clients.

use crate::config::ShardAccess;
use crate::net::tls::CertificateError;
use crate::net::trust::{self, Trusted};
use crate::redis::quote;
use crate::resp::{ProtocolVersion, ReplyWriter};
use crate::util::hot_reload::{FileContents, HotReloaded};
use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use skink_replication::types::address::Endpoint;
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use thiserror::Error;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, ClientConfig};

/// Time to connect and log in, and again for the first report. It exceeds the second for which a server may delay a
/// login after wrong passwords.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_millis(1500);
/// Time for each later report, after which the next member is asked.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum length of a reply, in bytes. Fifteen members with the longest host names take 5 KiB.
const MAX_REPLY_LEN: u64 = 16 << 10;
/// Maximum size of the password file, in bytes.
const MAX_PASSWORD_FILE_LEN: u64 = 1 << 20;

/// The login or the TLS files for polling other shards cannot be used.
#[derive(Debug, Error)]
pub enum ShardAccessError {
    /// The password file is unreadable or empty.
    #[error("cannot read the password in {path}: {source}; --shard-password-file names the file that has it")]
    Password {
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A certificate cannot be used.
    #[error(transparent)]
    Certificate(#[from] Box<CertificateError>),
}

/// What a [`Connector`] has loaded from its files.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ConnectorContents {
    password: Option<FileContents>,
    tls: Option<FileContents>,
}

/// Opens links. Its files are reloaded when they change.
pub(super) struct Connector {
    user: String,
    password: Option<HotReloaded<Vec<u8>, ShardAccessError>>,
    tls: Option<HotReloaded<ClientConfig, CertificateError>>,
}

impl Connector {
    /// Reads the files. If they are invalid, their `previous` contents are used.
    pub(super) fn open(access: &ShardAccess, previous: ConnectorContents) -> Result<Connector, ShardAccessError> {
        let ShardAccess { user, password_file, ca, certificate } = access.clone();
        let password = password_file.map(|path| HotReloaded::open(vec![path], read_password, previous.password));
        let paths = ca.map(|ca| std::iter::once(ca).chain(certificate).collect());
        let tls = paths.map(|paths| HotReloaded::open(paths, trust::read_shard_config, previous.tls));
        Ok(Connector {
            user: user.unwrap_or_else(|| "default".into()),
            password: password.transpose()?,
            tls: tls.transpose().map_err(Box::new)?,
        })
    }

    pub(super) fn contents(&self) -> ConnectorContents {
        let Connector { password, tls, .. } = self;
        ConnectorContents {
            password: password.as_ref().map(HotReloaded::contents),
            tls: tls.as_ref().map(HotReloaded::contents),
        }
    }

    /// Reads the files again, and logs the outcome.
    pub(super) fn reload(&self) {
        self.password.iter().for_each(HotReloaded::reload);
        self.tls.iter().for_each(HotReloaded::reload);
    }

    /// Connects to a server and logs in.
    pub(super) async fn connect(&self, server: &Endpoint) -> io::Result<Link> {
        let opening = async {
            let socket = TcpStream::connect((server.host.as_str(), server.port)).await?;
            socket.set_nodelay(true)?;
            let stream: Box<dyn Stream> = match &self.tls {
                None => Box::new(socket),
                Some(config) => {
                    let name = ServerName::try_from(server.host.clone()).map_err(io::Error::other)?;
                    Box::new(TlsConnector::from(config.get()).connect(name, socket).await.map_err(with_advice)?)
                }
            };
            let mut link = Link { stream: BufReader::new(stream), timeout: OPEN_TIMEOUT };
            if let Some(password) = &self.password {
                link.call(&[b"AUTH", self.user.as_bytes(), &password.get()]).await?;
            }
            Ok(link)
        };
        timeout(OPEN_TIMEOUT, opening).await.map_err(|_| io::ErrorKind::TimedOut)?
    }
}

/// Adds advice to the error of a handshake in which the server's certificate was refused.
fn with_advice(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|source| source.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(defect)) => {
            io::Error::other(format!("{error}; {}", Trusted::advice(defect, "--shard-ca")))
        }
        _ => error,
    }
}

/// Reads the first line that is not empty.
fn read_password(paths: &[PathBuf], files: &mut FileContents) -> Result<Vec<u8>, ShardAccessError> {
    let error = |source| ShardAccessError::Password { path: paths[0].clone(), source };
    let text = files.read(&paths[0], MAX_PASSWORD_FILE_LEN).map_err(error)?;
    let line = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).find(|line| !line.is_empty());
    line.map(<[u8]>::to_vec).ok_or_else(|| error(io::Error::other("the file is empty")))
}

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// An open connection. It must be dropped after an error.
pub(super) struct Link {
    stream: BufReader<Box<dyn Stream>>,
    /// The time for the next report.
    timeout: Duration,
}

impl Link {
    /// Returns the server's encoded report.
    pub(super) async fn poll(&mut self) -> io::Result<Vec<u8>> {
        let limit = std::mem::replace(&mut self.timeout, REPLY_TIMEOUT);
        timeout(limit, self.call(&[b"CLUSTER", b"MYSHARD"])).await.map_err(|_| io::ErrorKind::TimedOut)?
    }

    /// Sends a request whose reply is a status or a string of one line, and returns that line.
    async fn call(&mut self, arguments: &[&[u8]]) -> io::Result<Vec<u8>> {
        let mut request = BytesMut::new();
        let mut writer = ReplyWriter::new(&mut request, ProtocolVersion::Resp2);
        writer.array(arguments.len());
        arguments.iter().for_each(|argument| writer.bulk(argument));
        self.stream.write_all(&request).await?;
        self.stream.flush().await?;
        let line = self.read_line().await?;
        match line.split_first() {
            Some((b'+', _)) => Ok(line),
            Some((b'$', _)) => self.read_line().await,
            Some((b'-', error)) => Err(io::Error::other(quote(error))),
            _ => Err(io::Error::other("invalid reply: it is not a Skink server, or it requires TLS")),
        }
    }

    async fn read_line(&mut self) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        let len = (&mut self.stream).take(MAX_REPLY_LEN).read_until(b'\n', &mut line).await?;
        match line.strip_suffix(b"\r\n") {
            Some(text) => Ok(text.to_vec()),
            None if len == 0 => Err(io::Error::other("the server closed the connection")),
            None => Err(io::Error::other("invalid reply: it is incomplete or too long")),
        }
    }
}
