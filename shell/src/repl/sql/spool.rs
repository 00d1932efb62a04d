//! A local, indexed copy of a table that a join reads many times. SQLite builds no index on a virtual table, and would
//! read the table from the server again for each row of the other side.

use super::error::QueryError;
use super::value::Value;
use rusqlite::{Connection, params_from_iter};

/// A page of rows ends at this many bytes.
const PAGE_BYTES: usize = 256 << 10;

/// The rows, in a temporary database that SQLite moves to disk when it outgrows its cache.
pub struct Spool {
    database: Connection,
    width: usize,
}

/// A position in a [`Spool`].
pub struct Lookup {
    /// The value that the indexed column must have, or `None` for all rows.
    pub probe: Option<Value>,
    /// The last row that was returned.
    pub after: i64,
}

impl Spool {
    /// Copies rows of `width` values, and indexes the given column.
    ///
    /// # Errors
    /// Fails if `next_row` does, or if the temporary file cannot be written.
    pub fn new(
        width: usize,
        indexed: Option<usize>,
        mut next_row: impl FnMut() -> Result<Option<Vec<Value>>, QueryError>,
    ) -> Result<Spool, QueryError> {
        let database = Connection::open("")?;
        let columns = Vec::from_iter((0..width).map(|at| format!("c{at}"))).join(", ");
        // Numeric affinity makes a lookup find all rows that any comparison could match. The query checks them again.
        database
            .execute_batch(&format!("PRAGMA journal_mode = OFF; BEGIN; CREATE TABLE rows(probe NUMERIC, {columns})"))?;
        let mut insert = database.prepare(&format!("INSERT INTO rows VALUES (?{})", ", ?".repeat(width)))?;
        while let Some(row) = next_row()? {
            let probe = indexed.map_or(&Value::Null, |at| &row[at]);
            insert.execute(params_from_iter([probe].into_iter().chain(&row)))?;
        }
        drop(insert);
        database.execute_batch(if indexed.is_some() {
            "CREATE INDEX probes ON rows(probe); COMMIT"
        } else {
            "COMMIT"
        })?;
        Ok(Spool { database, width })
    }

    /// Returns the next rows of a lookup, in their original order, and whether more may follow.
    ///
    /// # Errors
    /// Fails if the temporary file cannot be read.
    pub fn page(&self, lookup: &mut Lookup) -> Result<(Vec<Vec<Value>>, bool), QueryError> {
        let condition = if lookup.probe.is_some() { "AND probe = ?2" } else { "" };
        let text = format!("SELECT rowid, * FROM rows WHERE rowid > ?1 {condition} ORDER BY rowid");
        let mut select = self.database.prepare(&text)?;
        let mut rows =
            select.query(params_from_iter([&Value::Integer(lookup.after)].into_iter().chain(&lookup.probe)))?;
        let (mut page, mut bytes) = (Vec::new(), 0);
        while bytes < PAGE_BYTES {
            let Some(row) = rows.next()? else { return Ok((page, false)) };
            lookup.after = row.get(0)?;
            let values: Vec<Value> =
                (0..self.width).map(|at| row.get_ref(at + 2).map(Value::from)).collect::<Result<_, _>>()?;
            bytes += values.iter().map(Value::size).sum::<usize>();
            page.push(values);
        }
        Ok((page, true))
    }
}
