//! `SHOW RESTORE POINTS`: the points of this replica, and those of the peers that answer in time.

use crate::context::ServerContext;
use crate::discovery::sentinel::clients::{Inquiry, encode};
use crate::statement::show::PointRow;
use skink_engine::backup::archive::Listed;
use skink_engine::command::restore_point::Change;
use skink_engine::position::Instance;
use skink_engine::version::ClusterVersion;
use skink_replication::paxos::ReplicaId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

/// Returns the rows, newest first.
pub(crate) async fn rows(server: &ServerContext) -> Vec<PointRow> {
    let (replica, engine) = (&server.replica, server.replica.engine());
    let mut lists = vec![(replica.status().own, engine.archive().points().list())];
    if engine.version() > ClusterVersion::V9 {
        let answers = server.broker.inquire(replica, encode(&Inquiry::Points)).await;
        lists.extend(answers.iter().filter_map(|bytes| postcard::from_bytes::<(ReplicaId, Vec<Listed>)>(bytes).ok()));
    }
    // A replica that is behind may not have seen the latest erasure yet.
    let (erased, mut points) =
        (engine.store().settings().points_erased, BTreeMap::<Instance, (Listed, BTreeSet<_>)>::new());
    for (holder, list) in lists {
        for point in list.into_iter().filter(|point| point.instance >= erased) {
            let (merged, holders) = points.entry(point.instance).or_insert_with(|| (point.clone(), BTreeSet::new()));
            merged.changes.extend(point.changes);
            holders.insert(holder);
        }
    }
    if let Some(lost) = engine.archive().points().lost().filter(|lost| lost.instance >= erased) {
        points.entry(lost.instance).or_insert((lost, BTreeSet::new()));
    }
    let mut rows = Vec::new();
    for (Listed { instance, time_ms, keys, changes }, holders) in points.into_values().rev() {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms)).to_string();
        let row = |change: Option<&Change>| PointRow {
            point: instance.get(),
            time: time.clone(),
            cause: change.map_or("unknown", |change| change.cause.name()).into(),
            name: change.map(|change| change.name.clone()),
            user: change.map(|change| change.user.clone()),
            keys: Some(keys),
            replicas: Vec::from_iter(holders.iter().map(ReplicaId::to_string)).join(","),
        };
        rows.extend(changes.values().rev().map(Some).chain(changes.is_empty().then_some(None)).map(row));
    }
    rows
}
