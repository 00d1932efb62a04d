//! The restore point that a connection reads in place of the present.

use super::Connector;
use skink_commands::command::restore_point::Cause;
use skink_protocol::statement::show::PointRow;

/// A restore point of one or more shards.
#[derive(Debug, Clone)]
pub struct Past {
    /// The row that the user has named.
    pub row: PointRow,
    /// The shards that have such a point.
    pub shards: Vec<Holder>,
    /// The names and the servers of the other shards.
    pub others: Vec<(String, Connector)>,
}

/// A shard's part of a [`Past`].
#[derive(Debug, Clone)]
pub struct Holder {
    /// The shard's name, unless the cluster is not sharded.
    pub name: Option<String>,
    /// Its servers, which read the present.
    pub connector: Connector,
    /// The number of its point.
    pub point: String,
}

impl Past {
    /// Returns the request with which a connection to any shard reads this point.
    pub(super) fn request(&self) -> Vec<&[u8]> {
        let mut request: Vec<&[u8]> = vec![b"RESTOREPOINT", b"READ"];
        request.extend(self.shards.iter().any(|shard| shard.name.is_some()).then_some(&b"SHARDS"[..]));
        request
            .extend(self.shards.iter().flat_map(|shard| shard.name.iter().chain([&shard.point])).map(String::as_bytes));
        request
    }

    /// Describes the point, and the change that it precedes.
    pub fn describe(&self) -> String {
        let PointRow { point, time, cause, name, user, .. } = &self.row;
        let reason = match (name, Cause::named(cause.as_bytes())) {
            (Some(name), _) => format!("named {name}"),
            (None, Some(Cause::Hourly) | None) => cause.clone(),
            (None, Some(_)) => format!("before {cause}"),
        };
        let by = user.as_ref().map(|user| format!(" by {user}")).unwrap_or_default();
        format!("restore point {point} of {time}, {reason}{by}")
    }

    /// Returns a warning if some shards show their present instead.
    pub fn warning(&self) -> Option<String> {
        let names = Vec::from_iter(self.others.iter().map(|(name, _)| name.as_str())).join(", ");
        (!names.is_empty()).then(|| format!("these shards have no such point, and show their present keys: {names}"))
    }
}
