//! Warns of results that are probably not what the user meant. Any name is a valid column, so a typo is no error.

use super::binding::Binding;
use super::catalog::Compiled;
use super::columns::{Column, MAX_STAR_FIELDS, Seen, Source};
use super::tables::Shape;
use super::text::quoted_name;
use skink_commands::key::ValueType;
use skink_protocol::statement::Literal;
use std::sync::Arc;

/// The most names that a warning lists.
const MAX_LISTED: usize = 8;

/// Returns the signs that a finished query has had another meaning than its text suggests. `late` has the columns that
/// were found too late, with their table's number.
pub fn doubts(query: &Compiled, seen: &[Seen], late: &[(usize, Column)]) -> Vec<String> {
    let mut doubts = Vec::from_iter(query.program.notes.doubts.iter().cloned());
    for (table, name) in
        query.program.notes.borrowed.iter().filter(|(at, _)| seen[*at].has_rows || !seen[*at].is_complete)
    {
        doubts.push(format!(
            "no row of {} has the column {name}, so the subquery takes it from the outer query; give the tables aliases, \
             and write t.{name} for the one that you mean",
            query.bindings[*table].table.name
        ));
    }
    for binding in &query.bindings {
        let table = binding.table.name.as_str();
        let late = late.iter().filter(|(index, it)| *index == binding.index && matches!(it.source, Source::Field(_)));
        if let Some(fields) = list(late.map(|(_, column)| quoted_name(&column.name))) {
            doubts.push(format!(
                "later rows of {table} have fields that the result leaves out: {fields}; to read one, name it in this \
                 spelling, after the alias of its table if there are several"
            ));
        }
    }
    doubts
}

/// Returns the other warnings of a finished query.
pub fn of(bindings: &[Arc<Binding>], seen: &[Seen]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (binding, seen) in bindings.iter().zip(seen) {
        let table = binding.table.name.as_str();
        warnings.extend(no_rows(binding, seen));
        for column in &binding.layout.columns {
            warnings.extend(missing_field(binding, seen, column));
        }
        if binding.names.has_star && (seen.fields().len() > MAX_STAR_FIELDS || seen.has_omitted_fields) {
            warnings.push(format!("* does not show all fields of {table}; hash({table}) has a row for each"));
        }
        warnings.extend(same_name(binding, seen));
    }
    warnings
}

/// Lists the first few items, if there are any.
pub fn list(items: impl Iterator<Item = String>) -> Option<String> {
    let mut items = Vec::from_iter(items.take(MAX_LISTED + 1));
    items.get_mut(MAX_LISTED).into_iter().for_each(|last| *last = "...".into());
    (!items.is_empty()).then(|| items.join(", "))
}

/// Says how to read a key whose contents a table does not show.
fn other_key(seen: &Seen) -> Option<String> {
    let (key, value_type) = seen.other_key.as_ref().map(|(key, value_type)| (Literal(key), *value_type))?;
    let name = value_type.name();
    if value_type.is_opaque() {
        return Some(format!("{key} is a {name}, so use {}", value_type.info().advice));
    }
    let table = if value_type == ValueType::String { key.to_string() } else { format!("{name}({key})") };
    Some(format!("{key} is a {name}, so use FROM {table}"))
}

fn no_rows(binding: &Binding, seen: &Seen) -> Option<String> {
    let is_empty = binding.table.pattern.is_some() && seen.is_complete && !seen.has_keys;
    (is_empty && binding.table.shape != Shape::Keys).then(|| no_key(binding, seen))
}

/// Says that a table has no key, and what may be the reason.
pub fn no_key(binding: &Binding, seen: &Seen) -> String {
    let advice = other_key(seen).unwrap_or_else(|| match binding.table.pattern.iter().any(|it| it.contains(&b'*')) {
        true => "the wildcard of a pattern is %, not *".into(),
        false => ".tables lists the prefixes that exist".into(),
    });
    format!("no key matches {}; {advice}", binding.table.name)
}

fn missing_field(binding: &Binding, seen: &Seen, column: &Column) -> Option<String> {
    let Source::Field(field) = &column.source else { return None };
    (seen.has_rows && !seen.has_field(field)).then(|| no_field(binding, seen, field))
}

/// Says that no row has a field, and what may be meant.
pub fn no_field(binding: &Binding, seen: &Seen, field: &[u8]) -> String {
    let (column, table) = (String::from_utf8_lossy(field), &binding.table.name);
    let name = column.to_lowercase();
    let rows =
        if seen.is_complete { format!("no row of {table}") } else { format!("no row that was read from {table}") };
    let others = seen.fields().iter().filter(|other| other.len() <= 2 * field.len() + 2);
    let nearest = others
        .map(|other| String::from_utf8_lossy(other))
        .map(|it| (strsim::osa_distance(&name, &it.to_lowercase()), it));
    let advice = match nearest.min().filter(|(distance, _)| *distance <= (name.len() / 3).max(1)) {
        Some((_, other)) => format!("did you mean {other}?"),
        None if seen.fields().is_empty()
            && let Some(advice) = other_key(seen) =>
        {
            advice
        }
        None if seen.fields() == [b"value"] => format!("if its values are JSON, write value ->> '{column}'"),
        None => format!("DESCRIBE {table} lists the columns, and a string needs single quotes"),
    };
    format!("{rows} has the column {column}, so it is NULL; {advice}")
}

/// Warns if the query names a field that has had to give up its name.
fn same_name(binding: &Binding, seen: &Seen) -> Option<String> {
    let owner = |field: &[u8]| binding.layout.columns.iter().find(|it| it.name.as_bytes().eq_ignore_ascii_case(field));
    let (field, owner) = seen.fields().iter().filter(|it| binding.names.has_exactly(it)).find_map(|field| {
        let owner = owner(field).filter(|it| matches!(&it.source, Source::Field(other) if other != field))?;
        Some((String::from_utf8_lossy(field), &owner.name))
    })?;
    Some(format!("SQL ignores the case of names, so {field} is the field {owner}; write {field}_1 for the other one"))
}
