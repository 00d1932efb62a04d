//! `skink export --to`.
//!
//! ```text
//! no writers? -> pin -> an empty destination? -> copy -> compare with the same state -> still no writers?
//! ```

use super::source::Source;
use super::{ExportError, Tally, walk};
use crate::arguments::ExportArguments;
use crate::client::{Connector, RedisUrl};
use crate::dump::Record;
use crate::import::outbound::{Outbound, OutboundError, WriterWatch};
use skink_commands::key::Space;
use std::time::Duration;

/// For how long no client may write before the copy begins.
const QUIET_TIME: Duration = Duration::from_secs(1);

pub(super) fn copy(url: &RedisUrl, connector: &Connector, arguments: &ExportArguments) -> Result<Tally, ExportError> {
    let only = arguments.connection.connect.database();
    let renumbered = match (url.database, only) {
        (None, only) => only,
        (Some(number), Some(_)) if let Some(database) = Space::database(number.into()) => Some(database),
        (Some(_), _) => {
            let advice = "name a database from 0 to 15 in both --connect and --to, or in neither";
            return Err(ExportError::Rejected(OutboundError::Unfit(advice.into())));
        }
    };
    let quiet = || {
        let mut watch = WriterWatch::begin(connector)?;
        std::thread::sleep(QUIET_TIME);
        watch.check().map(|()| watch)
    };
    // Writers do not change the past.
    let watch = connector.past().is_none().then(quiet).transpose().map_err(ExportError::Rejected)?;
    let mut source = Source::pin(connector, arguments.shard.as_deref())?;
    let is_used = |database: &Space| *database == Space::DEFAULT || source.key_count(*database) > 0;
    let databases = renumbered.map_or_else(|| Vec::from_iter(Space::databases().filter(is_used)), |it| vec![it]);
    let mut outbound = Outbound::open(url, &arguments.destination, &databases).map_err(ExportError::Rejected)?;
    outbound.load(&source.libraries()?)?;
    let placed = |record: Record| Record { database: record.database.or(renumbered), ..record };
    let tally = walk(&mut source, only, Some("copying"), &mut |record| Ok(outbound.write(placed(record))?))?;
    outbound.end_writes()?;
    outbound.copy_settings(connector)?;
    walk(&mut source, only, Some("comparing"), &mut |record| Ok(outbound.compare(placed(record))?))?;
    source.end();
    outbound.finish(&databases, tally.keys)?;
    watch.map_or(Ok(()), |mut watch| watch.check())?;
    Ok(tally)
}
