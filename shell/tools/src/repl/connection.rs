//! The shell's connection, which fails over to the next server when it breaks.
//!
//! A request is sent a second time only if that is harmless: it is a read, or the server refused it with `CLUSTERDOWN`.
//! Nothing is resent while a `MULTI` or `WATCH` is open, because those end with their connection.
//!
//! The connection stays with one shard. Single requests and transactions [visit the others](super::redirect), and
//! statements on ranges [ask all of them](super::shards).
//! A transaction's *site* is the other shard that holds it, if it was redirected.

use super::ShellError;
use super::interrupt::{Interrupt, cancellable, send};
use super::redirect::{self, OtherShards};
use super::scope::Scope;
use super::selection::Selection;
use super::transaction::{Admission, Transaction, is};
use crate::client::points::{Past, PointError};
use crate::client::shards::Coverage;
use crate::client::{Client, ClientError, Connector, ErrorCode, Reply, Timeouts};
use crate::terminal::report;
use skink_commands::key::Space;
use std::time::Duration;

/// Whether a request may be sent again after its connection failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resend {
    /// The request changes nothing.
    Harmless,
    /// The request may have taken effect.
    Never,
}

/// A connection to one of several servers, and the state that the server keeps for it.
#[derive(Debug)]
pub struct Connection {
    /// The servers, with the credentials and database of the command line.
    configured: Connector,
    /// The same servers, with the credentials of the last successful `AUTH` and the selected database.
    connector: Connector,
    /// The server that was connected last.
    address: String,
    /// `None` after a failure, until the next request reconnects.
    client: Option<Client>,
    /// Whether that server failed its last request, so that the others are tried first.
    has_failed: bool,
    /// Whether these servers have all keys, or only those of one shard.
    coverage: Coverage,
    /// The connections to other shards. `None` unless the servers speak the Redis Cluster protocol.
    others: Option<OtherShards>,
    transaction: Transaction,
    /// Whether the latest `SELECT` is complete, queued or has failed.
    selection: Selection,
    /// Cancels requests in an interactive session.
    interrupt: Option<Interrupt>,
}

impl Connection {
    /// Connects to the first server that answers.
    ///
    /// # Errors
    /// Fails if none does.
    pub fn open(connector: Connector) -> Result<Connection, ClientError> {
        let mut client = connector.connect(Timeouts::default())?;
        Ok(Connection {
            configured: connector.clone(),
            connector,
            address: client.address().to_string(),
            coverage: Coverage::ask(&mut client)?,
            others: client.is_cluster().then(OtherShards::default),
            client: Some(client),
            has_failed: false,
            transaction: Transaction::default(),
            selection: Selection::Settled,
            interrupt: None,
        })
    }

    /// Makes requests end with [`ShellError::Cancelled`] when `interrupt` is raised.
    pub fn cancel_on(&mut self, interrupt: Interrupt) {
        self.interrupt = Some(interrupt);
    }

    /// Returns whether a `MULTI` is waiting for its `EXEC`.
    pub fn is_in_transaction(&self) -> bool {
        self.transaction.is_open()
    }

    /// Returns the database of the next command, or `None` after a failed `SELECT`.
    pub fn database(&self) -> Option<Space> {
        match self.selection {
            Selection::Settled => Some(self.connector.database()),
            Selection::Queued(database) => Some(database),
            Selection::Failed => None,
        }
    }

    /// Returns the error for reading keys on another connection, if a `SELECT` has failed.
    pub fn database_refusal(&self) -> Option<&'static str> {
        self.selection.refusal(b"STATEMENT")
    }

    /// Returns the `HOST:PORT` of the server that was connected last.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the name of the shard that gets all requests without keys, if it is known to be one.
    pub fn shard(&self) -> Option<&str> {
        if let Coverage::Shard(shard) = &self.coverage { Some(&shard.name) } else { None }
    }

    /// Returns whether other shards may have keys.
    ///
    /// # Errors
    /// Fails if the connection does, or after Ctrl-C.
    pub fn is_sharded(&mut self) -> Result<bool, ShellError> {
        // A server that has restarted may be a shard now.
        if self.others.is_none() && self.client.as_mut().is_none_or(Client::is_closed) {
            self.request(&[b"PING"], Resend::Harmless)?;
        }
        self.ask_coverage()?;
        Ok(self.coverage != Coverage::All)
    }

    /// Brings the [warning](Connection::shard_warning) up to date before a request that may need it.
    ///
    /// # Errors
    /// Fails if the connection does, or after Ctrl-C.
    pub fn refresh_coverage(&mut self, arguments: &[&[u8]]) -> Result<(), ShellError> {
        let opens_multi = arguments.first().is_some_and(|name| is(name, &["MULTI"]));
        if self.others.is_some() && (opens_multi || Scope::of(arguments) == Scope::Shard) {
            self.ask_coverage()?;
        }
        Ok(())
    }

    /// Asks whether a server that had all slots still has them. Inside `MULTI`, the question would only be queued.
    fn ask_coverage(&mut self) -> Result<(), ShellError> {
        if self.others.is_some() && !self.is_in_transaction() && self.shard_warning(|| Scope::Shard).is_none() {
            match self.request(&[b"INFO", b"cluster"], Resend::Harmless)? {
                Reply::Error(error) if ErrorCode::of(&error) != ErrorCode::NoPerm => {}
                reply => self.coverage = Coverage::of(&reply),
            }
        }
        Ok(())
    }

    /// Returns a warning if a request with the given `scope` leaves out other shards.
    pub fn shard_warning(&self, scope: impl FnOnce() -> Scope) -> Option<String> {
        self.coverage.warning(&self.address).filter(|_| scope() == Scope::Shard)
    }

    /// Returns the servers with this connection's credentials and database, and the address of the current one.
    pub fn server(&self) -> (Connector, String) {
        let mut connector = self.connector.clone();
        connector.select(self.database().unwrap_or(connector.database()));
        (connector, self.address.clone())
    }

    /// Returns the restore point that is read, unless that is the present.
    pub fn past(&self) -> Option<&Past> {
        self.connector.past()
    }

    /// Makes all later requests read the restore point with this number or name, or the present. No transaction may be
    /// open. Returns the point, or why nothing has changed.
    ///
    /// # Errors
    /// Fails after Ctrl-C.
    pub fn read_at(&mut self, point: Option<String>) -> Result<Result<Option<&Past>, PointError>, ShellError> {
        let (connector, address) = (self.connector.clone(), self.address.clone());
        let connect = move || {
            let past = point.map(|point| Past::find(&connector, Some(&address), &point)).transpose()?;
            let connector = connector.at(past);
            Ok((connector.reconnect(&address, Timeouts::default())?, connector))
        };
        Ok(cancellable(self.interrupt.as_ref(), connect)?.map(|(client, connector)| {
            self.transaction.on_disconnect(b"");
            (self.address, self.client, self.connector) = (client.address().into(), Some(client), connector);
            self.disconnect_others();
            self.past()
        }))
    }

    /// Returns what cancels the requests of an interactive session.
    pub fn interrupt(&self) -> Option<&Interrupt> {
        self.interrupt.as_ref()
    }

    /// Waits between two requests.
    ///
    /// # Errors
    /// Fails after Ctrl-C.
    pub fn pause(&self, duration: Duration) -> Result<(), ShellError> {
        match &self.interrupt {
            Some(interrupt) => interrupt.sleep(duration)?,
            None => std::thread::sleep(duration),
        }
        Ok(())
    }

    /// Sends a request, unless it belongs to a transaction that was lost with its connection or follows a failed
    /// `SELECT`.
    ///
    /// # Errors
    /// Fails if no server can be reached, if the outcome of the request is unknown, or after Ctrl-C.
    pub fn request(&mut self, arguments: &[&[u8]], resend: Resend) -> Result<Reply, ShellError> {
        // A request that is never sent to a dead connection has no unknown outcome.
        let is_closed = self.client.take_if(|client| client.is_closed()).is_some();
        // A transaction is lost with the connection that holds it: that to its site, or else this one.
        if self.others.as_mut().and_then(OtherShards::has_lost_transaction).unwrap_or(is_closed) {
            self.transaction.on_disconnect(b"");
        }
        let name = arguments.first().copied().unwrap_or_default();
        let was_in_multi = self.transaction.is_open();
        // The state of the transaction, or a failed `SELECT`, may answer the request without sending it.
        let result = match (self.transaction.admit(name), self.selection.refusal(name)) {
            (Admission::Refused(why), _) | (Admission::Send, Some(why)) => return Ok(Reply::Error(why.into())),
            (Admission::Done, _) => Ok(Reply::Status("OK".into())),
            (Admission::Send, None) => self.send_to_shard(arguments, resend),
        };
        if let Some(database) = self.selection.follow(arguments, result.as_ref().ok(), was_in_multi) {
            self.connector.select(database);
            self.disconnect_others();
        }
        match &result {
            Ok(reply) => self.transaction.answered(name, reply),
            Err(_) => {
                // The failure may have been at another shard than the transaction, which must not stay open.
                self.client.take_if(|_| self.transaction.is_active());
                self.disconnect_others();
                self.transaction.on_disconnect(name);
            }
        }
        if let Some(others) = &mut self.others {
            others.answered(arguments, result.as_ref().ok(), self.transaction, was_in_multi);
        }
        let reply = result?;
        if name.eq_ignore_ascii_case(b"RESET") {
            // RESET clears the user and the database, so reconnect with those of the command line.
            (self.client, self.connector) = (None, self.configured.clone());
            self.disconnect_others();
        } else if let Some((user, password)) = credentials(arguments, &reply) {
            self.connector.log_in(user, password);
            self.disconnect_others();
        }
        Ok(if self.others.is_some() { redirect::with_hint(reply) } else { reply })
    }

    fn disconnect_others(&mut self) {
        self.others.iter_mut().for_each(OtherShards::disconnect);
    }

    /// Sends a request to this shard or to that of the transaction, and follows its redirections.
    fn send_to_shard(&mut self, arguments: &[&[u8]], resend: Resend) -> Result<Reply, ShellError> {
        let (transaction, interrupt) = (self.transaction, self.interrupt.clone());
        let at_site = self.others.as_mut().and_then(|it| it.send_to_site(arguments, transaction, interrupt.as_ref()));
        let reply = at_site.unwrap_or_else(|| self.send_to_any(arguments, resend))?;
        let Some(others) = &mut self.others else { return Ok(reply) };
        // If a redirection moves the transaction to another shard, what is left of it here must be ended.
        let was_here = !others.has_transaction();
        let connector = |address: &str| self.connector.named_by(&self.address, &[address.into()]);
        let reply = others.follow(reply, arguments, transaction, &connector, interrupt.as_ref())?;
        if was_here
            && others.has_transaction()
            && let Some(client) = self.client.take()
        {
            // What was redirected would make this shard's next `EXEC` fail. A broken connection ends it too.
            let end: &[u8] = if transaction.is_open() { b"DISCARD" } else { b"UNWATCH" };
            let ended = send(client, &[end], interrupt.as_ref()).ok();
            self.client = ended.and_then(|(reply, client)| matches!(reply, Reply::Status(_)).then_some(client));
        }
        Ok(reply)
    }

    /// Sends a request to the shell's own shard. It tries each further server once, if resending is harmless.
    fn send_to_any(&mut self, arguments: &[&[u8]], resend: Resend) -> Result<Reply, ShellError> {
        // The number of this shard's servers that may still be tried.
        let mut others = if self.transaction.is_active() { 0 } else { self.connector.servers().len() - 1 };
        loop {
            let client = match self.client.take() {
                Some(client) => client,
                None => self.reconnect()?,
            };
            let result = send(client, arguments, self.interrupt.as_ref()).map(|(reply, client)| {
                self.client = Some(client);
                reply
            });
            self.has_failed = matches!(result, Err(ShellError::Client(_)));
            match result {
                Ok(Reply::Error(text)) if others > 0 && ErrorCode::of(&text) == ErrorCode::ClusterDown => {
                    self.client = None
                }
                Err(ShellError::Client(error)) if others > 0 && resend == Resend::Harmless => {
                    error.warn_if_unresponsive()
                }
                result => return result,
            }
            (others, self.has_failed) = (others - 1, true);
        }
    }

    /// Connects to the same server again, or tries it last if it has failed. Servers of other shards are skipped.
    fn reconnect(&mut self) -> Result<Client, ShellError> {
        loop {
            let (connector, address, has_failed) = (self.connector.clone(), self.address.clone(), self.has_failed);
            let (client, coverage) = cancellable(self.interrupt.as_ref(), move || {
                let mut client = match has_failed {
                    true => connector.fail_over(&address, Timeouts::default()),
                    false => connector.reconnect(&address, Timeouts::default()),
                }?;
                Coverage::ask(&mut client).map(|coverage| (client, coverage))
            })??;
            if client.address() != self.address {
                if let (Coverage::Shard(own), Coverage::Shard(other)) = (&self.coverage, &coverage)
                    && own.name != other.name
                {
                    report::warn(&format!("skipping {}, which belongs to {other}", client.address()));
                    self.connector.remove(client.address());
                    continue;
                }
                report::warn(&format!("{} is unavailable; connected to {}", self.address, client.address()));
                self.address = client.address().to_string();
            }
            if coverage != Coverage::Unknown {
                self.coverage = coverage;
            }
            if client.is_cluster() {
                self.others.get_or_insert_default();
            }
            return Ok(client);
        }
    }
}

/// Returns the user and password of an `AUTH` or `HELLO` that succeeded.
fn credentials<'a>(arguments: &[&'a [u8]], reply: &Reply) -> Option<(&'a [u8], &'a [u8])> {
    let is = |word: &[u8], keyword: &str| word.eq_ignore_ascii_case(keyword.as_bytes());
    match (arguments, reply) {
        (_, Reply::Error(_)) => None,
        (_, Reply::Status(status)) if status == "QUEUED" => None,
        (&[name, password], _) if is(name, "AUTH") => Some((b"default", password)),
        (&[name, user, password], _) if is(name, "AUTH") => Some((user, password)),
        (&[name, _, auth, user, password, ..] | &[name, _, _, _, auth, user, password], _)
            if is(name, "HELLO") && is(auth, "AUTH") =>
        {
            Some((user, password))
        }
        _ => None,
    }
}
