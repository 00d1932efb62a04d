//! A CSV file that is a table. Each row becomes a hash, with a field for each cell that is not empty.

use super::elements;
use super::row::Row;
use super::template::KeyTemplate;
use skink_commands::key::ValueType;
use skink_protocol::statement::is_printable;
use std::collections::HashSet;

/// How the cells of a row become a key and its fields.
pub struct Table {
    pub template: KeyTemplate,
    /// The position of each of the template's columns.
    key_columns: Vec<usize>,
    /// The field of each column, or an empty name if it is not stored.
    fields: Vec<String>,
}

impl Table {
    /// Describes a table by the `names` of its columns. The error says what is wrong with them.
    pub fn new(template: KeyTemplate, key_columns: Vec<usize>, names: &[String]) -> Result<Table, String> {
        let is_padding = |it: char| it.is_whitespace() || !is_printable(it);
        let mut fields = Vec::from_iter(names.iter().map(|name| name.trim_matches(is_padding).to_string()));
        let mut taken = HashSet::new();
        if let Some(name) = fields.iter().find(|name| !name.is_empty() && !taken.insert(*name)) {
            return Err(format!("repeats the column `{name}`; rename one"));
        }
        // A query shows the key in a column of this name, so its result imports as it was.
        if template.to_string().eq_ignore_ascii_case("{key}") {
            key_columns.iter().for_each(|at| fields[*at].clear());
        }
        Ok(Table { template, key_columns, fields })
    }

    /// Converts the cells of a row. The error says what is wrong with them.
    pub fn row(&self, cells: &[&str]) -> Result<Row, String> {
        let parts = Vec::from_iter(self.key_columns.iter().map(|at| cells[*at].trim()));
        for (part, column) in parts.iter().zip(self.template.columns()) {
            if part.is_empty() {
                return Err(format!("the row has data but no `{column}` for its key; fill that in, or remove the row"));
            } else if part.contains("E+") && part.replace(',', ".").parse::<f64>().is_ok() {
                return Err(format!(
                    "`{column}` is {part}, in scientific notation, so a spreadsheet may have dropped digits; go back \
                     to the original file, and open its columns as text"
                ));
            }
        }
        let filled = self.fields.iter().zip(cells).filter(|(field, cell)| !field.is_empty() && !cell.is_empty());
        let entries = Vec::from_iter(filled.map(|(field, cell)| vec![field.as_bytes().into(), cell.as_bytes().into()]));
        if entries.is_empty() {
            return Err("the row has only a key, but a hash needs a field; fill one in, or remove the row".into());
        }
        let (key, value) = (self.template.fill(&parts), elements::encode(entries));
        Ok(Row { key, value, value_type: ValueType::Hash.name().into(), ..Row::default() })
    }
}
