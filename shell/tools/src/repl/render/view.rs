//! Interprets a reply according to the statement that it answers.
//!
//! A reply of an unexpected shape, as from a newer server, is shown as it is and never dropped.

use super::cell::Cell;
use super::redis;
use crate::client::{Collection, Reply};
use crate::terminal::numbers::thousands;
use crate::terminal::sanitize::sanitize;
use bytes::Bytes;
use skink_commands::command::{Action, Command, DatabaseCommand, Order, RowCommand, RowOperation};
use skink_commands::key::{ElementShape, ValueType};
use skink_protocol::statement::{Field, Literal, SearchOutput, Statement, StatementKind};

/// The columns of a range. A read of named strings has the first four.
const RECORD_COLUMNS: [&str; 6] = ["key", "value", "revision", "expires in", "type", "size"];

/// The displayable result of one statement.
#[derive(Debug, Clone, PartialEq)]
pub enum View {
    /// A table.
    Grid(Grid),
    /// A status or other text.
    Message(String),
    /// A line above a collection's table, and the key's expiry. The modes for programs omit it.
    Caption(String, Cell),
    /// A note that the preceding table is incomplete.
    Warning(String),
    /// An error.
    Error(String),
}

/// A table of results.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Grid {
    /// The column names.
    pub columns: Vec<String>,
    /// The rows, each as long as `columns`.
    pub rows: Vec<Vec<Cell>>,
    /// Whether to print the number of rows.
    pub counted: bool,
}

impl Grid {
    fn counted(columns: &[&str], rows: Vec<Vec<Cell>>) -> Grid {
        Grid { columns: columns.iter().map(|name| name.to_string()).collect(), rows, counted: true }
    }

    fn one(column: &str, cell: Cell) -> View {
        View::Grid(Grid { columns: vec![column.to_string()], rows: vec![vec![cell]], counted: false })
    }
}

/// Converts the reply to `statements` into views. `statements` is empty if the shell could not parse the text.
pub fn views(statements: &[Statement], reply: &Reply) -> Vec<View> {
    match (statements, reply) {
        ([Statement::Command { command, kind: StatementKind::Transaction(kinds), .. }], Reply::Array(replies))
            if kinds.len() == replies.len() && !kinds.is_empty() =>
        {
            let parts = command.parts().iter().zip(kinds).zip(replies);
            parts.flat_map(|((part, kind), reply)| views_of_command(part, kind, reply)).collect()
        }
        ([Statement::Command { command, kind, .. }], reply) => views_of_command(command, kind, reply),
        ([Statement::Search { .. }], Reply::Integer(count)) => vec![Grid::one("count", Cell::Integer(*count))],
        ([search @ Statement::Search { .. }], reply) if let Some(grid) = page_of_range(Some(search), reply) => {
            vec![View::Grid(grid)]
        }
        ([Statement::Show(_)], Reply::Array(rows)) if let Some(grid) = shown_grid(rows) => vec![View::Grid(grid)],
        ([Statement::Backup { .. } | Statement::Compact], Reply::Array(fields)) if fields.len().is_multiple_of(2) => {
            let pairs = fields.as_chunks::<2>().0.iter().map(|pair| (pair[0].clone(), pair[1].clone()));
            vec![View::Grid(pairs_grid(&pairs.collect::<Vec<_>>()))]
        }
        ([Statement::Explain(_)], Reply::Array(lines)) if let Some(lines) = texts(lines) => {
            vec![View::Message(sanitize(&lines.join("\n")))]
        }
        (_, reply) => vec![view(None, reply)],
    }
}

/// Shows chosen fields and rankings as one table. A read of named keys gets one table for its strings, and one for each
/// collection.
fn views_of_command(command: &Command, kind: &StatementKind, reply: &Reply) -> Vec<View> {
    let (grid, order, limit) = match &command.action {
        Action::Row(RowCommand { operation: RowOperation::Elements { order, limit, .. }, .. }) => {
            (None, *order, *limit)
        }
        Action::Row(RowCommand { operation: RowOperation::Get { fields }, .. }) => {
            (fields_grid(fields, reply), Order::Ascending, None)
        }
        Action::Database(DatabaseCommand::RankBySize(_)) => (sizes_grid(reply), Order::Ascending, None),
        _ => (None, Order::Ascending, None),
    };
    if let Some(grid) = grid {
        return vec![View::Grid(grid)];
    }
    let (StatementKind::Read | StatementKind::ReadMany, Some(records)) = (kind, records(reply)) else {
        return vec![view(Some(kind), reply)];
    };
    let (mut rows, mut views) = (Vec::new(), Vec::new());
    for record in &records {
        match Collection::of(record.value.clone()) {
            Some(collection) => views.extend(record.views(collection, *kind == StatementKind::ReadMany, order, limit)),
            None => rows.push(record.cells(cell(record.value))),
        }
    }
    if views.is_empty() || !rows.is_empty() {
        views.insert(0, View::Grid(Grid::counted(&RECORD_COLUMNS[..4], rows)));
    }
    views
}

/// Shows any other reply by its shape. `kind` is `None` unless the statement is a command.
fn view(kind: Option<&StatementKind>, reply: &Reply) -> View {
    match (kind, reply) {
        (_, Reply::Error(text)) => View::Error(text.clone()),
        (_, Reply::Status(text)) => View::Message(sanitize(text)),
        (Some(StatementKind::ReadWhere), reply) if let Some(grid) = page_of_records(reply) => View::Grid(grid),
        (Some(StatementKind::Create | StatementKind::Update | StatementKind::Upsert), Reply::Integer(number)) => {
            Grid::one("revision", Cell::Integer(*number))
        }
        (Some(StatementKind::Delete), Reply::Integer(number)) => Grid::one("deleted", Cell::Integer(*number)),
        (Some(StatementKind::Expire), Reply::Integer(number)) => Grid::one("updated", Cell::Integer(*number)),
        (Some(StatementKind::Count), Reply::Integer(number)) => Grid::one("count", Cell::Integer(*number)),
        (Some(_), Reply::Integer(number)) => Grid::one("value", Cell::Integer(*number)),
        (_, Reply::Map(pairs)) => View::Grid(pairs_grid(pairs)),
        (_, Reply::Array(rows)) if !rows.is_empty() && rows.iter().all(|row| matches!(row, Reply::Map(_))) => {
            View::Grid(maps_grid(rows))
        }
        (_, Reply::Bulk(text) | Reply::Verbatim(text)) => {
            let text = String::from_utf8_lossy(text);
            View::Message(sanitize(text.trim_end()))
        }
        (_, reply) => View::Message(redis::tree(reply).trim_end().to_string()),
    }
}

/// Shows the chosen fields of a hash as one row.
fn fields_grid(fields: &[Bytes], reply: &Reply) -> Option<Grid> {
    let row = |record: &Record<'_>| {
        let version = [Cell::Integer(record.revision), Cell::Expires(record.expires_at_ms)];
        Some(record.fields(fields.len())?.chain(version).collect())
    };
    let mut grid = Grid::counted(&RECORD_COLUMNS[2..4], records(reply)?.iter().map(row).collect::<Option<_>>()?);
    grid.columns.splice(..0, fields.iter().map(|field| column_name(field, "revision")));
    Some(grid)
}

/// Shows the key and the chosen fields of each hash that a search has found.
fn search_grid(fields: &[Bytes], reply: &Reply) -> Option<Grid> {
    let row = |record: &Record<'_>| {
        Some([Cell::Bytes(record.key.into())].into_iter().chain(record.fields(fields.len())?).collect())
    };
    let mut grid = Grid::counted(&["key"], records(reply)?.iter().map(row).collect::<Option<_>>()?);
    grid.columns.extend(fields.iter().map(|field| column_name(field, "key")));
    Some(grid)
}

/// Names the column of a field. It is quoted if the name is `taken`, because in JSON it would hide the other column.
fn column_name(field: &[u8], taken: &str) -> String {
    if field == taken.as_bytes() { Literal(field).to_string() } else { Field(field).to_string() }
}

fn sizes_grid(reply: &Reply) -> Option<Grid> {
    let columns = ["key", "type", "bytes", "elements"];
    let row = |row: &Reply| Some(row.items().filter(|cells| cells.len() == columns.len())?.iter().map(cell).collect());
    Some(Grid::counted(&columns, reply.items()?.iter().map(row).collect::<Option<_>>()?))
}

/// Converts rows that `statement` has read from a range to a table. Returns `None` for any other reply.
pub fn page_of_range(statement: Option<&Statement>, reply: &Reply) -> Option<Grid> {
    match statement {
        Some(Statement::Search { search, .. }) if let SearchOutput::Fields(fields) = &search.output => {
            search_grid(fields, reply)
        }
        _ => page_of_records(reply),
    }
}

fn page_of_records(reply: &Reply) -> Option<Grid> {
    let row = |record: &Record<'_>| {
        let (value, value_type, size) = match record.value {
            Reply::Bulk(bytes) => (cell(record.value), ValueType::String, bytes.len() as u64),
            other => Collection::of(other.clone())
                .map(|it| (Cell::Text(format!("({})", amount(&it))), it.value_type, it.size))?,
        };
        let mut cells = record.cells(value);
        cells.extend([Cell::Text(value_type.name().into()), Cell::Integer(size as i64)]);
        Some(cells)
    };
    Some(Grid::counted(&RECORD_COLUMNS, records(reply)?.iter().map(row).collect::<Option<_>>()?))
}

/// A row of a read.
struct Record<'a> {
    key: &'a [u8],
    value: &'a Reply,
    revision: i64,
    expires_at_ms: Option<i64>,
}

fn records(reply: &Reply) -> Option<Vec<Record<'_>>> {
    let records = reply.items()?.iter().map(|row| {
        let [Reply::Bulk(key), value, Reply::Integer(revision), expiry] = row.items()? else { return None };
        let expires_at_ms = match expiry {
            Reply::Integer(at_ms) => Some(*at_ms),
            Reply::Null => None,
            _ => return None,
        };
        Some(Record { key, value, revision: *revision, expires_at_ms })
    });
    records.collect()
}

impl Record<'_> {
    fn cells(&self, value: Cell) -> Vec<Cell> {
        vec![Cell::Bytes(self.key.into()), value, Cell::Integer(self.revision), Cell::Expires(self.expires_at_ms)]
    }

    /// Returns the values of a hash's chosen fields, if there are `count` of them.
    fn fields(&self, count: usize) -> Option<impl Iterator<Item = Cell>> {
        Some(self.value.items()?.get(2)?.items().filter(|values| values.len() == count)?.iter().map(cell))
    }

    /// Shows the key's collection as a table, which starts with a column for the key if `names_key`.
    fn views(&self, collection: Collection, names_key: bool, order: Order, limit: Option<u32>) -> Vec<View> {
        let (key, value_type, amount) = (Literal(self.key), collection.value_type, amount(&collection));
        let (name, info) = (value_type.name(), value_type.info());
        let Some(elements) = collection.elements else {
            return vec![View::Error(value_type.error_without_elements(&format!("the {name} {key}")))];
        };
        let mut columns = Vec::from_iter(names_key.then_some("key"));
        columns.extend((info.element == ElementShape::Value).then_some("index"));
        columns.extend(info.element.columns());
        columns.extend((info.element == ElementShape::Entry).then_some("fields"));
        let mut rows = Vec::new();
        let mut add = |first: Option<Cell>, strings: &[Vec<u8>]| {
            let start = names_key.then(|| Cell::Bytes(self.key.into())).into_iter().chain(first);
            rows.push(start.chain(strings.iter().cloned().map(Cell::Bytes)).collect());
        };
        for (index, element) in (0..).zip(&elements) {
            match (info.element, element.split_first()) {
                (_, None) => {}
                (ElementShape::Value, _) if order == Order::Descending => {
                    add(Some(Cell::Integer(collection.size as i64 - 1 - index)), element)
                }
                (ElementShape::Value, _) => add(Some(Cell::Integer(index)), element),
                (ElementShape::Entry, Some((id, fields))) => {
                    let pairs = fields
                        .as_chunks::<2>()
                        .0
                        .iter()
                        .map(|pair| format!("{} = {}", Field(&pair[0]), Literal(&pair[1])));
                    add(None, &[id.clone(), Vec::from_iter(pairs).join(", ").into()]);
                }
                _ => add(None, element),
            }
        }
        let caption = sanitize(&format!("{key}: {name}, {amount}, revision {}", self.revision));
        let grid = Grid::counted(&columns, rows);
        let mut views = vec![View::Caption(caption, Cell::Expires(self.expires_at_ms)), View::Grid(grid)];
        if limit.is_none() && (elements.len() as u64) < collection.size {
            let (shown, (pager, _)) = (thousands(elements.len() as u64), info.page_command);
            let advice = format!("use {pager} to read all, or READ {key} [DESC] LIMIT n");
            views.push(View::Warning(format!("showing {shown} of the {amount} of {key}; {advice}")));
        }
        views
    }
}

/// Returns a size such as `3 fields`.
fn amount(collection: &Collection) -> String {
    let (one, many) = collection.value_type.info().element.nouns();
    format!("{} {}", thousands(collection.size), if collection.size == 1 { one } else { many })
}

/// Builds a table from a `SHOW` reply, whose first row holds the column names.
fn shown_grid(rows: &[Reply]) -> Option<Grid> {
    let (names, rows) = rows.split_first()?;
    let Reply::Array(names) = names else { return None };
    let columns: Vec<String> = texts(names)?.iter().map(|name| sanitize(name)).collect();
    let row = |row: &Reply| match row {
        Reply::Array(cells) if cells.len() == columns.len() => Some(cells.iter().map(cell).collect()),
        _ => None,
    };
    let mut rows = rows.iter().map(row).collect::<Option<Vec<Vec<Cell>>>>()?;
    // Right-align numeric columns. Digests are hexadecimal, even when they contain no letter.
    for column in (0..columns.len()).filter(|column| columns[*column] != "digest") {
        let numbers = rows.iter().map(|row| number(&row[column])).collect::<Option<Vec<Cell>>>();
        for (row, number) in rows.iter_mut().zip(numbers.into_iter().flatten()) {
            row[column] = number;
        }
    }
    // The row count is useful for lists such as segments, but not for name-value tables.
    let counted = columns != ["name", "value"];
    Some(Grid { rows, counted, columns })
}

/// Converts a cell that holds a decimal number to an integer cell.
fn number(cell: &Cell) -> Option<Cell> {
    let Cell::Bytes(bytes) = cell else { return None };
    let number: i64 = std::str::from_utf8(bytes).ok()?.parse().ok()?;
    // Text such as `007` would not survive the conversion.
    (number.to_string().as_bytes() == bytes).then_some(Cell::Integer(number))
}

/// Returns the replies as text, if all are bulk strings.
fn texts(replies: &[Reply]) -> Option<Vec<String>> {
    let text = |reply: &Reply| match reply {
        Reply::Bulk(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        _ => None,
    };
    replies.iter().map(text).collect()
}

/// Builds a table with one name and value per row.
fn pairs_grid(pairs: &[(Reply, Reply)]) -> Grid {
    let rows = pairs.iter().map(|(name, value)| vec![cell(name), cell(value)]).collect();
    Grid { columns: vec!["name".to_string(), "value".to_string()], rows, counted: false }
}

/// Builds a table with one row per map. The columns are all map keys, in order of first appearance.
fn maps_grid(maps: &[Reply]) -> Grid {
    let mut columns: Vec<String> = Vec::new();
    for map in maps {
        let Reply::Map(pairs) = map else { continue };
        for (name, _) in pairs {
            let name = cell(name).to_text(0);
            if !columns.contains(&name) {
                columns.push(name);
            }
        }
    }
    let value_of = |map: &Reply, column: &String| {
        match map {
            Reply::Map(pairs) => pairs.iter().find(|(name, _)| cell(name).to_text(0) == *column),
            _ => None,
        }
        .map_or(Cell::Null, |(_, value)| cell(value))
    };
    let rows = maps.iter().map(|map| columns.iter().map(|column| value_of(map, column)).collect()).collect();
    Grid { columns, rows, counted: true }
}

fn cell(reply: &Reply) -> Cell {
    match reply {
        Reply::Bulk(bytes) | Reply::Verbatim(bytes) => Cell::Bytes(bytes.clone()),
        Reply::Status(text) | Reply::Error(text) | Reply::BigNumber(text) => Cell::Text(text.clone()),
        Reply::Integer(number) => Cell::Integer(*number),
        Reply::Boolean(value) => Cell::Text(value.to_string()),
        Reply::Double(number) => Cell::Text(number.to_string()),
        Reply::Null => Cell::Null,
        Reply::Array(_) | Reply::Set(_) | Reply::Map(_) | Reply::Push(_) => {
            Cell::Text(redis::tree(reply).trim_end().replace('\n', ", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Cell, Grid, View, views};
    use crate::client::Reply;
    use skink_protocol::statement::{Limits, parse_script};

    fn bulk(text: &str) -> Reply {
        Reply::Bulk(text.as_bytes().to_vec())
    }

    fn row(key: &str, expiry: Reply) -> Reply {
        Reply::Array(vec![bulk(key), bulk("v"), Reply::Integer(7), expiry])
    }

    fn views_of(text: &str, reply: &Reply) -> Vec<View> {
        views(&parse_script(text.as_bytes(), Limits::default()).unwrap_or_default(), reply)
    }

    #[test]
    fn all_digit_digest_stays_text() {
        let row = |cells: [&str; 2]| Reply::Array(cells.map(bulk).to_vec());
        let reply = Reply::Array(vec![row(["keys", "digest"]), row(["0", "0000000000000000"])]);
        let [View::Grid(grid)] = &views_of("SHOW SEGMENTS", &reply)[..] else { panic!("no grid") };
        assert_eq!(grid.rows, [[Cell::Integer(0), Cell::Bytes(vec![b'0'; 16])]]);
    }

    #[test]
    fn reads_are_rows() {
        let reply = Reply::Array(vec![row("a", Reply::Null), row("b", Reply::Integer(99))]);
        let [View::Grid(grid)] = &views_of("READ 'a', 'b'", &reply)[..] else { panic!("no grid") };
        assert_eq!(grid.columns, ["key", "value", "revision", "expires in"]);
        assert_eq!(grid.rows[1][0], Cell::Bytes(b"b".to_vec()));
        assert_eq!([&grid.rows[0][3], &grid.rows[1][3]], [&Cell::Expires(None), &Cell::Expires(Some(99))]);
    }

    #[test]
    fn integer_column_is_named_by_statement() {
        for (text, name) in [("COUNT", "count"), ("DELETE 'a'", "deleted"), ("INCREMENT 'a'", "value")] {
            assert_eq!(views_of(text, &Reply::Integer(3)), [Grid::one(name, Cell::Integer(3))]);
        }
    }

    #[test]
    fn transaction_has_one_view_per_statement() {
        let reply = Reply::Array(vec![Reply::Status("OK".to_string()), Reply::Integer(1)]);
        let expected = [View::Message("OK".to_string()), Grid::one("deleted", Cell::Integer(1))];
        assert_eq!(views_of("BEGIN; CREATE 'a' = 'b'; DELETE 'c'; COMMIT", &reply), expected);
    }

    #[test]
    fn unexpected_replies_are_still_shown() {
        let odd = Reply::Array(vec![Reply::Integer(1), bulk("x")]);
        for text in ["READ 'a'", "FROBNICATE", "BEGIN; READ 'a'; COMMIT"] {
            assert_eq!(views_of(text, &odd), [View::Message("1) (integer) 1\n2) \"x\"".to_string())], "{text}");
        }
    }

    #[test]
    fn show_reply_starts_with_column_names() {
        let row = |cells: [&str; 2]| Reply::Array(cells.map(bulk).to_vec());
        let reply = Reply::Array(vec![row(["replica", "state"]), row(["1", "serving"])]);
        let [View::Grid(grid)] = &views_of("SHOW REPLICAS", &reply)[..] else { panic!("no grid") };
        assert_eq!((grid.columns.join(" "), grid.rows.len(), grid.counted), ("replica state".to_string(), 1, true));
        assert_eq!(grid.rows[0], [Cell::Integer(1), Cell::Bytes(b"serving".to_vec())]);
        let [View::Grid(grid)] = &views_of("SHOW CONFIG", &Reply::Array(vec![row(["name", "value"])]))[..] else {
            panic!("no grid")
        };
        assert_eq!((grid.rows.len(), grid.counted), (0, false));
        let ragged = Reply::Array(vec![row(["replica", "state"]), Reply::Array(vec![bulk("1")])]);
        assert!(matches!(&views_of("SHOW REPLICAS", &ragged)[..], [View::Message(_)]));
    }

    #[test]
    fn backup_reply_has_one_row_per_field() {
        let reply = Reply::Array(vec![bulk("keys"), Reply::Integer(7), bulk("bytes"), Reply::Integer(9)]);
        let [View::Grid(grid)] = &views_of("BACKUP TO '/x'", &reply)[..] else { panic!("no grid") };
        assert_eq!(grid.rows[1], [Cell::Bytes(b"bytes".to_vec()), Cell::Integer(9)]);
    }

    #[test]
    fn explanations_are_lines() {
        let reply = Reply::Array(vec![bulk("write 'a'"), bulk("ordered")]);
        assert_eq!(views_of("EXPLAIN DELETE 'a'", &reply), [View::Message("write 'a'\nordered".to_string())]);
    }

    #[test]
    fn maps_are_tables() {
        let name = |text: &str| Reply::Status(text.to_string());
        let first = Reply::Map(vec![(name("id"), Reply::Integer(1)), (name("state"), bulk("up"))]);
        let second = Reply::Map(vec![(name("id"), Reply::Integer(2)), (name("lag"), Reply::Integer(5))]);
        let [View::Grid(grid)] = &views_of("SHOW REPLICAS", &Reply::Array(vec![first.clone(), second]))[..] else {
            panic!("no grid")
        };
        assert_eq!(grid.columns, ["id", "state", "lag"]);
        assert_eq!(grid.rows[1], [Cell::Integer(2), Cell::Null, Cell::Integer(5)]);
        let [View::Grid(grid)] = &views_of("SHOW STATUS", &first)[..] else { panic!("no grid") };
        assert_eq!(grid.rows.len(), 2);
    }
}
