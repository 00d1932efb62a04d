//! Connects to the first server of a list that answers.

use super::past::Past;
use super::{Access, AccessArguments, AccessError, Client, ClientError, DEFAULT_ADDRESS, Reply, ServerList, Timeouts};
use clap::Args;
use skink_commands::key::Space;
use std::sync::Arc;

/// The options with which the client subcommands reach a server.
#[derive(Debug, Clone, Args)]
pub struct ConnectArguments {
    /// Servers to try in order, separated by commas: HOST:PORT, or a URL such as `redis://USER:PASSWORD@HOST:PORT`
    /// (`rediss://` for TLS). For shell, export and import, a URL may end with a database number, such as /3
    #[arg(long, global = true, value_name = "SERVERS", default_value = DEFAULT_ADDRESS, hide_env_values = true)]
    pub connect: ServerList,
    /// User, password and TLS options.
    #[command(flatten)]
    pub access: AccessArguments,
}

impl ConnectArguments {
    /// Loads the files that the options name.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn connector(&self) -> Result<Connector, AccessError> {
        Connector::new(&self.connect, &self.access)
    }
}

/// Servers, each with its `HOST:PORT` and credentials.
#[derive(Debug, Clone)]
pub struct Connector(Vec<(String, Access)>);

impl Connector {
    /// Combines `servers` with the options. The user and password of a URL take precedence.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or a `rediss://` URL has no certificates to trust.
    pub fn new(servers: &ServerList, arguments: &AccessArguments) -> Result<Connector, AccessError> {
        let each = servers.0.iter().map(|server| Ok((server.address.clone(), Access::read(arguments, server)?)));
        each.collect::<Result<_, _>>().map(Connector)
    }

    /// Returns the `HOST:PORT` and credentials of each server, in order.
    pub fn servers(&self) -> &[(String, Access)] {
        &self.0
    }

    /// Returns a connector for `addresses`, which the server at `source` has named. They get the credentials and the
    /// TLS settings of that server, so a password that was sent over TLS is never sent without it.
    pub fn named_by(&self, source: &str, addresses: &[String]) -> Connector {
        let (_, access) = &self.0[self.position(source)];
        Connector(addresses.iter().map(|address| (address.clone(), access.clone())).collect())
    }

    /// Stops using the server at `address`, which must not be the only one.
    pub fn remove(&mut self, address: &str) {
        self.0.retain(|(other, _)| other != address);
    }

    /// Makes all later connections authenticate as `user`.
    pub fn log_in(&mut self, user: &[u8], password: &[u8]) {
        self.0.iter_mut().for_each(|(_, access)| access.log_in(user, password));
    }

    /// Makes all later connections do without a user and a password.
    pub fn log_out(&mut self) {
        self.0.iter_mut().for_each(|(_, access)| access.log_out());
    }

    /// Returns the database that new connections select.
    pub fn database(&self) -> Space {
        self.0.first().map(|(_, access)| access.database).unwrap_or_default()
    }

    /// Makes all later connections select `database`.
    pub fn select(&mut self, database: Space) {
        self.0.iter_mut().for_each(|(_, access)| access.database = database);
    }

    /// Returns the restore point that new connections read, unless they read the present.
    pub fn past(&self) -> Option<&Past> {
        self.0.first().and_then(|(_, access)| access.past.as_deref())
    }

    /// Returns the same servers for reading a restore point, or the present.
    pub fn at(&self, past: Option<Past>) -> Connector {
        let past = past.map(Arc::new);
        let at = |(address, access): &(String, Access)| {
            let mut access = access.clone();
            access.past.clone_from(&past);
            (address.clone(), access)
        };
        Connector(self.0.iter().map(at).collect())
    }

    /// Connects to the first server that accepts this client, with a warning for each hung one before it.
    ///
    /// # Errors
    /// Fails with the error of each server if none does.
    pub fn connect(&self, timeouts: Timeouts) -> Result<Client, ClientError> {
        self.connect_from(0, timeouts, ClientError::warn_if_unresponsive)
    }

    /// Like [`Connector::connect`], but starts with the server at `address`, and prints nothing.
    ///
    /// # Errors
    /// Fails with the error of each server if none accepts this client.
    pub fn reconnect(&self, address: &str, timeouts: Timeouts) -> Result<Client, ClientError> {
        self.connect_from(self.position(address), timeouts, |_| {})
    }

    /// Like [`Connector::connect`], but starts after the server at `failed`, which is tried last.
    ///
    /// # Errors
    /// Fails with the error of each server if none accepts this client.
    pub fn fail_over(&self, failed: &str, timeouts: Timeouts) -> Result<Client, ClientError> {
        self.connect_from(self.position(failed) + 1, timeouts, ClientError::warn_if_unresponsive)
    }

    /// Sends a request that changes nothing. If `client` fails, it is replaced with a connection to the next server,
    /// where the request is repeated.
    ///
    /// # Errors
    /// Fails if no server answers.
    pub fn read(&self, client: &mut Client, arguments: &[&[u8]]) -> Result<Reply, ClientError> {
        self.read_with(client, |client| client.request(arguments))
    }

    /// Like [`Connector::read`], for any requests that `read` sends.
    ///
    /// # Errors
    /// Fails if no server answers.
    pub fn read_with<T>(
        &self,
        client: &mut Client,
        read: impl Fn(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        for _ in 1..self.0.len() {
            match read(client) {
                Err(error) => error.warn_if_unresponsive(),
                reply => return reply,
            }
            *client = self.fail_over(client.address(), Timeouts::default())?;
        }
        read(client)
    }

    fn position(&self, address: &str) -> usize {
        self.0.iter().position(|(other, _)| other == address).unwrap_or(0)
    }

    fn connect_from(&self, first: usize, timeouts: Timeouts, on_skip: fn(&ClientError)) -> Result<Client, ClientError> {
        if let [(address, access)] = self.0.as_slice() {
            return Client::connect_as(access, address, timeouts);
        }
        // The kernel accepts connections for a server that hangs. Do not wait for it as long as for a request.
        let impatient = Timeouts { silence: timeouts.silence.min(timeouts.connect), ..timeouts };
        let mut errors = Vec::new();
        for (address, access) in self.0.iter().cycle().skip(first).take(self.0.len()) {
            match Client::connect_as(access, address, impatient) {
                Ok(mut client) => {
                    errors.iter().for_each(on_skip);
                    return client.set_timeouts(timeouts).map(|()| client);
                }
                Err(error) => errors.push(error),
            }
        }
        Err(ClientError::NoServer(errors))
    }
}
