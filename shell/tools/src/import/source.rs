//! The Redis server that `skink import --from` reads, or each primary of a Redis Cluster. `Source` connects to it, also
//! through a Sentinel, lists its databases, and lends a `Keyspace` to read them. It also collects gaps, which are
//! things that a copy would lack, and hazards, which are signs that an application still uses the server.

use super::abilities::Abilities;
use super::gaps::Gap;
use super::hazards::{Hazard, Lookout};
use super::keyspace::{KeyInfo, Keyspace, unsigned};
use super::replica::Link;
use super::routed::{Routed, confirm};
use super::sentinel::{Sentinel, is_sentinel};
use super::warnings;
use super::writers::{MAX_DATABASES, WriterDetector};
use crate::arguments::{ImportArguments, Risk};
use crate::client::info::Info;
use crate::client::shards::{self, ListError, Shard};
use crate::client::{
    AccessArguments, Client, ClientError, Connector, ErrorCode, GenericError, RedisUrl, Reply, Timeouts,
};
use crate::dump::pages::PageError::{Refused, Unexpected, Unsupported};
use crate::dump::pages::{self, PageError};
use crate::terminal::report;
use skink_commands::key::slot::Slot;
use std::collections::BTreeMap;
use std::error::Error;

/// The sizes of this many databases are asked for together: the usual 16, and one to find that there are no more.
const DATABASES_AT_ONCE: usize = 17;

/// A connection to the source. Only reads are sent on it.
pub struct Source {
    connector: Connector,
    client: Client,
    /// Whether writers are expected, so that none is looked for.
    is_in_use: bool,
    /// See [`Keyspace::shift_ms`].
    shift_ms: i64,
    max_value_len: usize,
    abilities: Abilities,
    /// Whether `DUMP` is still worth trying.
    may_dump: bool,
    accepted: Vec<Risk>,
    /// A replica's link to its master. `None` for a master.
    link: Option<Link>,
    /// The database that the URL names.
    only: Option<u32>,
    selected: u32,
    detector: WriterDetector,
    /// Finds the hazards. `None` for a replica, whose clients cannot write, unless a Sentinel has named it.
    lookout: Option<Lookout>,
    /// The slots of a primary in a Redis Cluster.
    slots: Option<Vec<Slot>>,
}

impl Source {
    /// Connects with the source's own credentials, checks that it can be copied, and warns of what stays behind.
    pub fn open(url: &RedisUrl, import: &ImportArguments, max_value_len: usize) -> Result<Routed<Source>, PageError> {
        let arguments = &import.migration;
        let access = AccessArguments {
            user: None,
            password_file: arguments.from_password_file.clone(),
            tls_ca: arguments.from_tls_ca.clone(),
            tls_cert: arguments.from_tls_cert.clone(),
            tls_key: arguments.from_tls_key.clone(),
        };
        let connector = Connector::new(&url.server, &access).map_err(|error| with_source_options(&error))?;
        let connect = |connector: &Connector, client, sentinel| {
            Source::new(connector, client, sentinel, (url.database, import), max_value_len)
        };
        let (greeted, mut client) = match connector.connect(Timeouts::default()) {
            Ok(client) => (connector.clone(), client),
            Err(ClientError::Refused { .. }) if let Some(sentinel) = connect_to_open_sentinel(&connector) => sentinel,
            Err(error) => return Err(unreachable(error)),
        };
        let mut first = match Sentinel::recognize(&greeted, &mut client, arguments.from_master.as_deref())? {
            None => connect(&connector, client, None)?,
            Some((sentinel, master)) => {
                report::note(&format!("the Sentinel names {} as the master", master.address));
                let connector = connector.named_by(sentinel.address(), &[master.address]);
                connect(&connector, connect_to(&connector)?, Some(sentinel))?
            }
        };
        let seed = first.client.address().to_string();
        let mut sources = if first.client.is_cluster() {
            let open = |shard: &Shard| {
                let unserved = || Refused(format!("no primary has slots {}; repair the cluster first", shard.ranges()));
                let primary = shard.servers.get(..1).ok_or_else(unserved)?;
                let connector = connector.named_by(&seed, primary);
                let source = connect(&connector, connect_to(&connector)?, None)?;
                Ok::<_, PageError>(Source { slots: Some(shard.slots.clone()), ..source })
            };
            Routed::open(&shards::list(&mut first.client).map_err(unlisted)?, open)?
        } else {
            Routed::single(first)
        };
        sources.all().iter().flat_map(Source::warnings).for_each(warnings::warn);
        Ok(sources)
    }

    fn new(
        connector: &Connector,
        client: Client,
        sentinel: Option<Sentinel>,
        (only, arguments): (Option<u32>, &ImportArguments),
        max_value_len: usize,
    ) -> Result<Source, PageError> {
        let mut source = Source {
            connector: connector.clone(),
            client,
            is_in_use: arguments.migration.follow,
            shift_ms: 0,
            max_value_len,
            abilities: Abilities::default(),
            may_dump: true,
            accepted: arguments.accept.clone(),
            link: None,
            only,
            selected: 0,
            detector: WriterDetector::default(),
            lookout: None,
            slots: None,
        };
        source.check_kind()?;
        // Unlike `INFO`, this needs no permission.
        let hello = source.client.request(&[b"HELLO", b"3"])?;
        source.abilities = Abilities::ask(source.keyspace(), &hello)?;
        let info = source.keyspace().info()?;
        if info.is("role", "slave") || pages::text(&hello, "role").is_ok_and(|role| role == b"replica") {
            source.link = Some(Link::new(&mut source.client)?);
        }
        if source.link.is_none() || sentinel.is_some() {
            source.lookout.insert(Lookout::new(source.client.address(), sentinel, only)).note_replicas(&info);
            if let Reply::Error(_) = source.client.request(&[b"CLIENT", b"LIST", b"TYPE", b"master"])? {
                warnings::warn("the source refuses CLIENT LIST, so its clients cannot be named; allow +client|list");
            }
        }
        let is_filtered = !arguments.matches.is_empty() || !arguments.exclude.is_empty();
        source.detector = WriterDetector::new(info, only, is_filtered);
        Ok(source)
    }

    /// Opens another connection to the server, which is not taken for an application's.
    pub fn connect_again(&mut self) -> Result<Client, PageError> {
        let mut client = connect_to(&self.connector)?;
        let id = pages::text(&client.request(&[b"HELLO", b"3"])?, "id")?;
        self.lookout.iter_mut().for_each(|lookout| lookout.add_own_client(String::from_utf8_lossy(&id).into()));
        Ok(client)
    }

    /// Returns all sections of `INFO`, or none if the user may not read them.
    pub fn statistics(&mut self) -> Result<Info, PageError> {
        let info = self.keyspace().statistics()?;
        self.lookout.iter_mut().for_each(|lookout| lookout.note_replicas(&info));
        Ok(info)
    }

    /// Notes that from now on no client should send a write command.
    pub fn expect_no_writes(&mut self) -> Result<(), PageError> {
        let statistics = self.statistics()?;
        if let Some(lookout) = &mut self.lookout {
            lookout.set_baseline(statistics);
        }
        Ok(())
    }

    /// Returns the signs that an application still uses the server, or has moved to another.
    pub fn hazards(&mut self) -> Result<Vec<Hazard>, PageError> {
        let info = self.statistics()?;
        self.lookout.as_ref().map_or(Ok(Vec::new()), |lookout| lookout.hazards(&mut self.client, &info))
    }

    /// Returns what a copy of the server would lack. For a replica, this waits for a sign of life from its master.
    pub fn gaps(&mut self) -> Result<Vec<Gap>, PageError> {
        let (info, only, waits) = (self.statistics()?, self.only, !self.accepted.contains(&Risk::StaleData));
        let mut gaps = self.abilities.gaps(Keyspace::of(&mut self.client, self.max_value_len), &info, only)?;
        if let Some(link) = &self.link {
            gaps.extend(link.gap(Keyspace::of(&mut self.client, self.max_value_len), waits)?);
        }
        Ok(gaps)
    }

    /// Returns whether anything that is to be copied may expire.
    pub fn has_expiries(&mut self) -> Result<bool, PageError> {
        let info = self.keyspace().info()?;
        Ok(info.is_empty() || info.total("expires", self.only) > 0 || info.has_expiring_elements(self.only))
    }

    /// Sets [`Keyspace::shift_ms`].
    pub fn shift_times(&mut self, shift_ms: i64) {
        self.shift_ms = shift_ms;
    }

    fn check_kind(&mut self) -> Result<(), PageError> {
        let mut server = self.keyspace();
        // The destination is a Skink server, so this also rules out a copy of a cluster onto itself.
        let reason = if server.is_skink()? {
            "it is a Skink server, perhaps the same as the destination; to copy between two clusters, run `skink \
                 export --connect OLD | skink import --connect NEW`"
        } else if !server.knows(&[b"PEXPIRETIME", b""])? {
            "it is older than Redis 7, or hides PEXPIRETIME; import its RDB file, or start a newer Redis as its \
             replica and import from that"
        } else {
            return Ok(());
        };
        Err(Unsupported(reason.into()))
    }

    /// Returns whether a primary of a Redis Cluster has failed over, or a slot has moved or is moving.
    pub fn has_changed_slots(&mut self) -> Result<bool, PageError> {
        let Some(slots) = &self.slots else { return Ok(false) };
        let own = confirm(&mut self.client, slots).map_err(unlisted)?;
        Ok(own.is_none_or(|own| own.servers.first().is_none_or(|primary| primary != self.client.address())))
    }

    fn warnings(&self) -> impl Iterator<Item = &'static str> + use<> {
        let info = self.detector.info();
        let warnings = [
            (!info.counts_changes(), "the source refuses INFO, so a client that still uses it may go unnoticed"),
            (
                info.number("number_of_cached_scripts") > 0,
                "loaded scripts are not copied; most client libraries load them again after NOSCRIPT",
            ),
        ];
        warnings.into_iter().filter_map(|(applies, text)| applies.then_some(text))
    }

    /// Returns a reader of the selected database.
    pub fn keyspace(&mut self) -> Keyspace<'_> {
        Keyspace {
            client: &mut self.client,
            max_value_len: self.max_value_len,
            has_field_expiry: self.abilities.reads_field_expiry,
            checks_member_expiry: self.abilities.reads_member_expiry && !self.accepted.contains(&Risk::LostExpiries),
            shift_ms: self.shift_ms,
            is_source: true,
            detector: (!self.is_in_use).then_some((&mut self.detector, self.selected)),
        }
    }

    /// Describes keys that are about to be read.
    pub fn describe_with_payloads(&mut self, keys: &[Vec<u8>]) -> Result<Vec<KeyInfo>, PageError> {
        let mut may_dump = self.may_dump;
        let infos = self.keyspace().describe_with_payloads(keys, &mut may_dump);
        self.may_dump = may_dump;
        infos
    }

    /// Returns the source's time in milliseconds since the Unix epoch.
    pub fn now_ms(&mut self) -> Result<u64, PageError> {
        self.keyspace().request(&[b"TIME"])?.time_ms().ok_or(Unexpected)
    }

    pub fn select(&mut self, database: u32) -> Result<(), PageError> {
        if database != self.selected {
            self.keyspace().request(&[b"SELECT", database.to_string().as_bytes()])?;
            self.selected = database;
        }
        Ok(())
    }

    /// Returns the number of keys in each database to copy, except the empty ones.
    pub fn sizes(&mut self) -> Result<BTreeMap<u32, u64>, PageError> {
        let mut sizes = BTreeMap::new();
        let mut databases = self.only.map_or(0..=MAX_DATABASES, |only| only..=only);
        while !databases.is_empty() {
            let some = Vec::from_iter(databases.by_ref().take(DATABASES_AT_ONCE));
            for (database, replies) in some.iter().copied().zip(self.ask_sizes(&some)?.as_chunks().0) {
                let size = match replies {
                    // Any error may mean that there are no more databases, unless the source has listed one. If it
                    // can list none and hides the command, there is no telling.
                    [Reply::Error(text), _]
                        if self.only.is_none()
                            && ErrorCode::of(text) == ErrorCode::Generic
                            && (!self.detector.info().is_empty()
                                || GenericError::of(text) != Some(GenericError::UnknownCommand))
                            && self.detector.info().databases().all(|listed| listed < database) =>
                    {
                        return Ok(sizes);
                    }
                    [Reply::Error(text), _] => {
                        return Err(Refused(format!(
                            "it answered SELECT {database} with: {text}. Allow that, or end its URL with the number of \
                             one database to copy, such as /0"
                        )));
                    }
                    [_, Reply::Error(text)] => return Err(Refused(text.clone())),
                    [_, size] => unsigned(size).ok_or(Unexpected)?,
                };
                if !self.is_in_use {
                    self.detector.check_size(database, size)?;
                }
                if size > 0 {
                    sizes.insert(database, size);
                }
            }
        }
        if self.only.is_some() { Ok(sizes) } else { Err(Unexpected) }
    }

    /// Returns the replies to `SELECT` and `DBSIZE` for each database.
    fn ask_sizes(&mut self, databases: &[u32]) -> Result<Vec<Reply>, PageError> {
        let numbers = Vec::from_iter(databases.iter().map(u32::to_string));
        let mut requests =
            Vec::from_iter(numbers.iter().flat_map(|it| [vec![&b"SELECT"[..], it.as_bytes()], vec![b"DBSIZE"]]));
        // Database 0 must not need the permission for `SELECT`.
        if databases.first() == Some(&self.selected) {
            requests[0].clear();
        }
        let replies = Keyspace::of(&mut self.client, self.max_value_len).pipeline(requests.into_iter())?;
        let selected = databases.iter().zip(replies.iter().step_by(2)).rfind(|it| !matches!(it.1, Reply::Error(_)));
        self.selected = selected.map_or(self.selected, |(database, _)| *database);
        Ok(replies)
    }

    /// Returns those of the keys that a database does not have.
    pub fn missing_keys(&mut self, database: u32, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, PageError> {
        self.select(database)?;
        let types = self.keyspace().pipeline(keys.iter().map(|key| vec![&b"TYPE"[..], key]))?;
        let exists = |reply: &Reply| matches!(reply, Reply::Status(name) if name != "none");
        Ok(keys.into_iter().zip(types).filter(|(_, reply)| !exists(reply)).map(|(key, _)| key).collect())
    }
}

fn connect_to(connector: &Connector) -> Result<Client, PageError> {
    connector.connect(Timeouts::default()).map_err(unreachable)
}

fn unreachable(error: ClientError) -> PageError {
    match error {
        ClientError::NothingListens { address } => Refused(format!("no server is listening on {address}")),
        error => with_source_options(&error),
    }
}

/// Connects without a user and a password, if that reaches a Sentinel. Many have none of their master's users.
fn connect_to_open_sentinel(connector: &Connector) -> Option<(Connector, Client)> {
    let mut anonymous = connector.clone();
    anonymous.log_out();
    let mut client = anonymous.connect(Timeouts::default()).ok()?;
    is_sentinel(&mut client).ok()?.then_some((anonymous, client))
}

fn unlisted(error: ListError) -> PageError {
    if let ListError::Client(error) = error { error.into() } else { Refused(error.to_string()) }
}

/// Makes the advice in a connection error name the source's options instead of the destination's.
fn with_source_options(error: &dyn Error) -> PageError {
    Refused(with_option_prefix(error, "from"))
}

/// Returns the text of a connection error whose options start with `prefix`.
pub fn with_option_prefix(error: &dyn Error, prefix: &str) -> String {
    let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
    let options = ["password-file", "tls-ca", "tls-cert", "tls-key"];
    let rename = |text: String, name| text.replace(&format!(" --{name}"), &format!(" --{prefix}-{name}"));
    options.into_iter().fold(format!("{error}{cause}"), rename)
}
