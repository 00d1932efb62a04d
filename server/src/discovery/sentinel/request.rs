//! Parses the requests of the Sentinel port. Those that the data port also has go through its command table.

use crate::redis::{self, ConnectionRequest, Flags, Request, RequestError, invalid, quote, table};
use crate::resp::Arguments;
use bytes::Bytes;

/// The subcommands with which Redis Sentinel is reconfigured.
const RECONFIGURING: [&str; 7] = ["config", "failover", "flushconfig", "monitor", "remove", "reset", "set"];

/// A request to the Sentinel port.
pub(crate) enum SentinelRequest {
    Shared(ConnectionRequest),
    Query(Query),
}

/// A subcommand of `SENTINEL`.
pub(crate) enum Query {
    Masters,
    MyId,
    Help,
    /// A question about the master with this name.
    About(Topic, Bytes),
}

/// What a client asks about a master.
#[derive(Clone, Copy)]
pub(crate) enum Topic {
    Address,
    Master,
    Replicas,
    /// The old name of `Replicas`.
    Slaves,
    Sentinels,
    Quorum,
}

/// Returns the error for a command that the Sentinel port does not have.
fn unknown(command: &str) -> RequestError {
    invalid(format!("unknown command '{command}': this is the Sentinel port, which only names addresses"))
}

/// Parses a request.
pub(crate) fn parse(arguments: Arguments) -> Result<SentinelRequest, RequestError> {
    let command = arguments.first().map_or_else(String::new, |name| quote(name));
    let rest = arguments.get(1..).unwrap_or_default();
    match command.to_ascii_lowercase().as_str() {
        "sentinel" => query(rest).map(SentinelRequest::Query),
        name if table::lookup(name.as_bytes()).is_some_and(|spec| spec.flags.has(Flags::SENTINEL)) => {
            match redis::parse(arguments)? {
                Request::Connection(request, _) => Ok(SentinelRequest::Shared(request)),
                Request::Execute { .. } | Request::Script { .. } => Err(unknown(&command)),
            }
        }
        _ => Err(unknown(&command)),
    }
}

fn query(arguments: &[Bytes]) -> Result<Query, RequestError> {
    let (subcommand, rest) = arguments.split_first().ok_or_else(|| wrong_arity("sentinel"))?;
    let subcommand = quote(subcommand);
    let name = subcommand.to_ascii_lowercase();
    let plain = |query| rest.is_empty().then_some(query);
    let about = |topic| match rest {
        [master] => Some(Query::About(topic, master.clone())),
        _ => None,
    };
    let query = match name.as_str() {
        "masters" => plain(Query::Masters),
        "myid" => plain(Query::MyId),
        "help" => plain(Query::Help),
        "get-master-addr-by-name" => about(Topic::Address),
        "master" => about(Topic::Master),
        "replicas" => about(Topic::Replicas),
        "slaves" => about(Topic::Slaves),
        "sentinels" => about(Topic::Sentinels),
        "ckquorum" => about(Topic::Quorum),
        name if RECONFIGURING.contains(&name) => {
            return Err(invalid(format!(
                "SENTINEL {} is not supported: the replicas elect their leader themselves, and are configured with \
                 the options of skink serve",
                name.to_ascii_uppercase()
            )));
        }
        _ => return Err(RequestError::UnknownSubcommand { subcommand, command: "SENTINEL".into() }),
    };
    query.ok_or_else(|| wrong_arity(&format!("sentinel|{name}")))
}

fn wrong_arity(command: &str) -> RequestError {
    invalid(format!("wrong number of arguments for '{command}' command"))
}
