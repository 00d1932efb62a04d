//! Stops an `UPDATE` or `DELETE` whose query names a field or a table that does not exist.
//!
//! Any name is a valid column and any pattern is a valid table, so a typo yields `NULL` or no rows. After `IS NULL` or
//! `NOT IN`, that selects every key. Each error shows a form that says the same without naming what is missing.

use super::binding::Binding;
use super::catalog::{Catalog, Compiled};
use super::columns::Seen;
use super::error::QueryError;
use super::tables::Shape;
use super::text::quoted_name;
use super::warnings;
use skink_commands::key::ValueType;
use skink_protocol::statement::Literal;

/// Checks the tables of a query that has run. It `has_results` if it has found any key.
///
/// # Errors
/// Fails if something is missing, or if reading fails.
pub fn check(catalog: &Catalog, query: &Compiled, has_results: bool) -> Result<(), QueryError> {
    for binding in &query.bindings {
        let Binding { index, table, layout, .. } = &**binding;
        let is_empty = !catalog.has_keys(*index)?;
        if let Some(pattern) = table.pattern.as_ref().filter(|_| is_empty && table.shape != Shape::Keys) {
            // An underscore is a wildcard too, but is rarely meant as one.
            let is_one_collection =
                table.shape != Shape::Values && (table.only_key().is_some() || !pattern.contains(&b'%'));
            // A missing collection is likely a typo. Any other empty table matters only if it could exclude keys.
            if is_one_collection || has_results && query.program.notes.excluding.contains(index) {
                let problem = warnings::no_key(binding, &catalog.shared.lock().seen[*index]);
                return Err(doubt(problem, "to allow that there is none", without_name(table.shape, pattern)));
            }
        }
        // In a table with keys, each field that the query reads must occur in some row, and in only one spelling.
        for field in layout.columns.iter().filter_map(|column| column.source.field()).filter(|_| !is_empty) {
            if !catalog.has_field(*index, field)? {
                let problem = warnings::no_field(binding, &catalog.shared.lock().seen[*index], field);
                return Err(match table.pattern.as_ref().filter(|_| table.shape == Shape::Values) {
                    Some(pattern) => {
                        let (pattern, field) = (Literal(pattern), Literal(field));
                        // Without any hash, that table would be missing too.
                        let has_hashes = catalog.shared.lock().seen[*index].fields().iter().any(|it| it != b"value");
                        let fields =
                            if has_hashes { format!("hash({pattern})") } else { elements_of("hash", &pattern) };
                        let form = format!("key NOT IN (SELECT key FROM {fields} WHERE field = {field})");
                        doubt(problem, "for the keys that lack this field", form)
                    }
                    None => doubt(problem, "to take it as missing in every row", "NULL in its place".into()),
                });
            }
            check_spellings(binding, &catalog.shared.lock().seen[*index], field)?;
        }
    }
    Ok(())
}

/// Fails if rows have a field in two cases, and the query reads only one. Its column is `NULL` for the other rows.
fn check_spellings(Binding { table, layout, .. }: &Binding, seen: &Seen, field: &[u8]) -> Result<(), QueryError> {
    let is_unread = |other: &&Vec<u8>| other.eq_ignore_ascii_case(field) && layout.indexes_of(other).is_empty();
    let Some(other) = seen.fields().iter().find(is_unread) else { return Ok(()) };
    let [field, other] = [field, other].map(String::from_utf8_lossy);
    let problem = format!("rows of {} have both {field} and {other}, which are different fields", table.name);
    let [first, second] = [quoted_name(&field), quoted_name(&format!("{field}_1"))];
    Err(doubt(problem, "to read either", format!("coalesce({first}, {second})")))
}

fn doubt(problem: String, intent: &str, form: String) -> QueryError {
    QueryError::Doubtful(format!("{problem}\nhint: {intent}, write {form}"))
}

/// Returns a `FROM` clause for the same keys, which the list of keys provides.
fn without_name(shape: Shape, pattern: &[u8]) -> String {
    let pattern = Literal(pattern);
    match shape {
        Shape::Elements(value_type) => format!("FROM {}", elements_of(value_type.name(), &pattern)),
        _ => format!(
            "FROM keys WHERE key LIKE {pattern}, or for their fields FROM {}",
            elements_of(ValueType::Hash.name(), &pattern)
        ),
    }
}

fn elements_of(table: &str, pattern: &Literal<'_>) -> String {
    format!("(SELECT e.* FROM keys k, {table}(k.key) e WHERE k.key LIKE {pattern})")
}
