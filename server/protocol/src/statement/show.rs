//! The replies to `SHOW` that the server writes and `skink status` reads.
//!
//! A reply is a table of text. A field's name is that of its column, and `None` is an empty cell. The two sides may run
//! different releases: a reader ignores unknown columns, so add new fields as an `Option`, and rename none.

use serde::de::value::{Error, MapDeserializer};
use serde::de::{DeserializeOwned, Error as _, IntoDeserializer, Visitor};
use serde::{Deserialize, Deserializer, Serialize, forward_to_deserialize_any};
use serde_json::{Value, json};

/// A row of `SHOW REPLICAS`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReplicaRow {
    /// The replica's number.
    pub replica: u64,
    /// Its consensus role, such as `leader` or `follower`.
    pub role: String,
    /// Its availability, such as `serving` or `catching up`.
    pub state: String,
    /// The last instance that it knows to be decided.
    pub decided: u64,
    /// The last instance that it has executed.
    pub executed: u64,
    /// The last instance that is durable in its WAL.
    pub durable: u64,
    /// The instance of its last durable checkpoint.
    pub checkpoint: u64,
    /// Number of decided instances that it has not executed yet.
    pub lag: u64,
    /// The client address that it advertises, if known.
    pub address: Option<String>,
    /// The advertised address of its Sentinel port, if it is known to have one.
    pub sentinel: Option<String>,
}

impl ReplicaRow {
    /// Returns whether the replica is available and up to date, even if it is still saving a hand-off.
    pub fn is_serving(&self) -> bool {
        self.state == "serving" || self.state == "saving"
    }

    /// Returns whether the replica is serving and its state is durable. Only then is it safe to stop or wipe another.
    pub fn has_saved_all(&self) -> bool {
        self.state == "serving"
    }

    /// Returns whether the replica is a member, as opposed to a removed replica that is still listed.
    pub fn is_member(&self) -> bool {
        self.state != "removed"
    }

    /// Returns whether the queried server cannot reach the replica.
    pub fn is_unreachable(&self) -> bool {
        self.state == "unreachable"
    }

    /// Returns whether the replica is the leader.
    pub fn is_leader(&self) -> bool {
        self.role == "leader"
    }
}

/// A row of `SHOW ALARMS`.
#[derive(Debug, Serialize, Deserialize)]
pub struct AlarmRow {
    /// The number of the replica on which the alarm is active.
    pub replica: u64,
    /// The alarm's name.
    pub alarm: String,
    /// What is wrong.
    pub detail: String,
    /// How to fix it.
    pub action: String,
}

/// A row of `SHOW RESTORABLE`: the first and the last point of a range, with times as in RFC 3339.
#[derive(Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the type's documentation covers the fields")]
pub struct RestorableRow {
    pub first_time: String,
    pub last_time: String,
    pub first_revision: u64,
    pub last_revision: u64,
}

/// A row of `SHOW RESTORE POINTS`. A point has one for each change that shares it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointRow {
    /// The point's number, which is the last instance that it includes.
    pub point: u64,
    /// The time of its state, as in RFC 3339.
    pub time: String,
    /// The name of the change's `Cause`.
    pub cause: String,
    /// The name that an admin has given it.
    pub name: Option<String>,
    /// Who has made the change, if that is known and may be shown.
    pub user: Option<String>,
    /// The number of its keys, if that may be shown.
    pub keys: Option<u64>,
    /// The replicas that have it, separated by commas. There are none if it was removed early.
    pub replicas: String,
}

/// A row of `SHOW QUEUES`. A figure is `None` if the library does not record it, or if another shard has its key.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct QueueRow {
    /// The database.
    pub db: u64,
    /// The job library.
    pub library: String,
    /// The queue's name, or `(all)` for the figures that the library keeps only for all its queues together.
    pub queue: String,
    /// The jobs that a worker could take.
    pub waiting: Option<u64>,
    /// The jobs that wait for a time or for other jobs.
    pub delayed: Option<u64>,
    /// The jobs that workers have taken.
    pub active: Option<u64>,
    /// The jobs that have failed for good, and are still kept.
    pub failed: Option<u64>,
    /// The age of the oldest waiting job.
    pub oldest_seconds: Option<u64>,
    /// Why queues may be missing. A row that has this describes no queue.
    pub warning: Option<String>,
    /// `yes` if a job survives a failure during its delivery to a worker, or else `no`.
    pub protected: Option<String>,
}

/// The resources and the load of a replica, as in the fields `vitalsN` of `INFO`. Replicas also send it to each other,
/// so changing it needs a new wire version.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Vitals {
    /// The free space on the file system of its data directory, if that can be read.
    pub disk_free_bytes: Option<u64>,
    /// The size of that file system.
    pub disk_bytes: Option<u64>,
    /// Its resident memory, without mapped files.
    pub memory_bytes: u64,
    /// The memory that it may use.
    pub memory_budget_bytes: u64,
    /// The rate of its clients' requests, over about the last second.
    pub requests_per_second: u64,
    /// Its open client connections.
    pub clients: u64,
    /// Its CPU time over about the last second; 100 is one core.
    pub cpu_percent: u64,
}

/// The names and values of `SHOW RECOVERY`, from a `RecoveryReport` and
/// the replica's `Statistics`. They are absent until there is a report.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the sources of the fields document them")]
pub struct RecoveryProgress {
    pub state: String,
    pub mode: String,
    pub since_start_ms: u64,
    pub first_answer_ms: Option<u64>,
    pub installation_ms: Option<u64>,
    pub last_old_ms: Option<u64>,
    pub up_to_date_ms: Option<u64>,
    pub old_batches: u64,
    pub left_batches: u64,
    pub batches_per_second: u64,
    pub time_left_ms: Option<u64>,
    pub parked_reads: u64,
    pub parked_batches: u64,
    pub early_reads: u64,
    pub early_commands: u64,
    pub new_commands: u64,
    pub longest_wait_ms: u64,
    pub handoff_from: Option<u64>,
    pub handoff_instance: Option<u64>,
    pub handoff_segments: Option<u64>,
    pub handoff_pulled_keys: Option<u64>,
    pub handoff_versions: Option<u64>,
    pub handoff_bytes: Option<u64>,
    pub handoff_bytes_per_second: Option<u64>,
    pub fallback: Option<String>,
    pub download_from: Option<u64>,
    pub download_bytes: Option<u64>,
    pub download_total_bytes: Option<u64>,
    pub download_ms: Option<u64>,
}

/// The last names and values of `SHOW RECOVERY`: how many of all keys and segments are installed.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the type's documentation covers the fields")]
pub struct Installation {
    pub keys_installed: u64,
    pub keys: u64,
    pub segments_installed: u64,
    pub segments: u64,
}

/// Formats whether it is safe to stop one more replica, given the reason why it is not.
pub fn stop_safety_line(risk: Option<&str>) -> String {
    risk.map_or("safe to stop one replica\n".into(), |reason| format!("not safe to stop a replica: {reason}\n"))
}

/// Returns the name and the cell of each field.
pub fn to_fields<T: Serialize + DeserializeOwned>(row: &T) -> Vec<(&'static str, String)> {
    let values = json!(row);
    columns::<T>().iter().map(|name| (*name, cell(&values[name]))).collect()
}

/// Returns the column names, followed by the cells of each row.
pub fn to_table<T: Serialize + DeserializeOwned>(rows: impl Iterator<Item = T>) -> Vec<Vec<String>> {
    let names = columns::<T>().iter().map(ToString::to_string).collect();
    let cells = rows.map(|row| to_fields(&row).into_iter().map(|(_, cell)| cell).collect());
    std::iter::once(names).chain(cells).collect()
}

/// Returns the text of a field's value.
pub fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        number => number.to_string(),
    }
}

/// Reads one of the types above from pairs of a name and a cell.
///
/// # Errors
/// Fails if a required field is missing, or a number is invalid.
pub fn from_fields<'a, T: DeserializeOwned>(
    fields: impl Iterator<Item = (&'a String, &'a String)>,
) -> Result<T, Error> {
    T::deserialize(MapDeserializer::new(fields.map(|(name, text)| (name.as_str(), Cell::Text(text)))))
}

/// Returns the names of a struct's fields, in order. Serde reveals them only to a deserializer.
fn columns<T: DeserializeOwned>() -> &'static [&'static str] {
    let mut names: &[&str] = &[];
    let _ = T::deserialize(Cell::Header(&mut names));
    names
}

/// A deserializer for one cell of a table.
enum Cell<'a> {
    /// Is parsed as the type that its field has.
    Text(&'a str),
    /// Has no value, but records the field names of the struct that asks for one.
    Header(&'a mut &'static [&'static str]),
}

impl<'de> Deserializer<'de> for Cell<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if let Cell::Text(text) = self { visitor.visit_str(text) } else { visitor.visit_unit() }
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u64(String::deserialize(self)?.parse().map_err(Error::custom)?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if let Cell::Text("") = self { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: &'static [&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if let Cell::Header(names) = self {
            *names = fields;
        }
        visitor.visit_unit()
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 f32 f64 char str string bytes byte_buf unit unit_struct newtype_struct seq tuple
        tuple_struct map enum identifier ignored_any
    }
}

impl IntoDeserializer<'_> for Cell<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::{
        AlarmRow, Installation, QueueRow, RecoveryProgress, ReplicaRow, RestorableRow, Vitals, columns, to_table,
    };

    #[test]
    fn names_are_those_that_other_releases_read() {
        assert_eq!(to_table(std::iter::empty::<AlarmRow>()), [["replica", "alarm", "detail", "action"]]);
        assert_eq!(columns::<RestorableRow>().join(" "), "first_time last_time first_revision last_revision");
        assert_eq!(
            columns::<QueueRow>().join(" "),
            "db library queue waiting delayed active failed oldest_seconds warning protected"
        );
        assert_eq!(
            columns::<Vitals>().join(" "),
            "disk_free_bytes disk_bytes memory_bytes memory_budget_bytes requests_per_second clients cpu_percent"
        );
        assert_eq!(
            columns::<ReplicaRow>().join(" "),
            "replica role state decided executed durable checkpoint lag address sentinel"
        );
        assert_eq!(
            [columns::<RecoveryProgress>(), columns::<Installation>()].concat().join(" "),
            "state mode since_start_ms first_answer_ms installation_ms last_old_ms up_to_date_ms old_batches \
             left_batches batches_per_second time_left_ms parked_reads parked_batches early_reads early_commands \
             new_commands longest_wait_ms handoff_from handoff_instance handoff_segments handoff_pulled_keys \
             handoff_versions handoff_bytes handoff_bytes_per_second fallback download_from \
             download_bytes download_total_bytes download_ms keys_installed keys segments_installed segments"
        );
    }
}
