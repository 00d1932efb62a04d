//! Prints statements as text that parses back to the same statement.

use super::{FieldCondition, Literal, Operand, Predicate, Search, SearchOutput, ShowTopic, Statement};
use bytes::Bytes;
use skink_commands::command::family::keyspace::ExpiryRule;
use skink_commands::command::{
    Action, Command, Condition, DatabaseCommand, Expiry, KeyspaceCommand, Order, Pattern, Put, PutMode, RangeQuery,
    RowCommand, RowOperation, StringCommand, Transaction, Unmet,
};
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt;

impl Statement {
    /// Returns the statement's text without a trailing semicolon, or `None` if the language cannot express its command
    /// (an append, for example).
    pub fn to_text(&self) -> Option<String> {
        Some(match self {
            Statement::Command { command, is_stale: false, .. } => command_text(command)?,
            Statement::Command { command, is_stale: true, .. } => {
                format!("READ STALE{}", command_text(command)?.strip_prefix("READ")?)
            }
            Statement::Search { search, is_stale } => search_text(search, *is_stale)?,
            Statement::Begin => "BEGIN".to_string(),
            Statement::Commit => "COMMIT".to_string(),
            Statement::Rollback => "ROLLBACK".to_string(),
            Statement::Explain(statement) => format!("EXPLAIN {}", statement.to_text()?),
            Statement::Show(ShowTopic::History { limit }) if *limit < u32::MAX => format!("SHOW HISTORY LIMIT {limit}"),
            Statement::Show(topic) => format!("SHOW {}", topic.keyword()),
            Statement::Checkpoint => "CHECKPOINT".to_string(),
            Statement::Hold(timeout) => format!("CHECKPOINT HOLD {}", timeout.as_secs()),
            Statement::Release => "CHECKPOINT RELEASE".to_string(),
            Statement::CreatePoint(name) => format!("CREATE RESTORE POINT {}", Literal(name.as_bytes())),
            Statement::ErasePoints => "ERASE RESTORE POINTS".to_string(),
            Statement::Compact => "COMPACT".to_string(),
            Statement::Backup { folder } => format!("BACKUP TO {}", Literal(folder.as_os_str().as_bytes())),
        })
    }
}

fn command_text(command: &Command) -> Option<String> {
    Some(match &command.action {
        Action::String(StringCommand::Put(put)) => put_text(put)?,
        Action::String(StringCommand::Read { key }) => format!("READ {}", Literal(key)),
        Action::String(StringCommand::ReadMany { keys }) if keys.len() > 1 => format!("READ {}", list(keys)),
        Action::Database(DatabaseCommand::ReadRange(query)) if query.with_values => {
            format!("READ WHERE {}", selection(query)?)
        }
        Action::Database(DatabaseCommand::DeleteRange(query)) => format!("DELETE WHERE {}", selection(query)?),
        Action::Database(DatabaseCommand::RankBySize(query)) => {
            let conditions = conditions(query).map(|text| format!(" WHERE {text}")).unwrap_or_default();
            format!("READ{conditions} ORDER BY SIZE{}", direction_and_limit(query.order, Some(query.limit)))
        }
        Action::Row(command) => row_text(command)?,
        Action::Database(DatabaseCommand::Count) => "COUNT".to_string(),
        Action::Database(DatabaseCommand::CountRange(query)) => format!("COUNT WHERE {}", conditions(query)?),
        Action::Keyspace(KeyspaceCommand::DeleteIf { key, condition, unmet: Unmet::Fail }) => {
            format!("DELETE {}{}", Literal(key), condition_text(Some(condition))?)
        }
        Action::Keyspace(KeyspaceCommand::Delete { keys }) if !keys.is_empty() => format!("DELETE {}", list(keys)),
        Action::String(StringCommand::Increment { key, by: 1 }) => format!("INCREMENT {}", Literal(key)),
        Action::String(StringCommand::Increment { key, by }) => format!("INCREMENT {} BY {by}", Literal(key)),
        Action::Keyspace(KeyspaceCommand::SetExpiry { key, expiry, rule: ExpiryRule::Always })
            if *expiry != Expiry::Keep =>
        {
            write_text(PutMode::Update, &Literal(key).to_string(), *expiry, None)?
        }
        Action::Transaction(Transaction { preconditions, commands, all_or_nothing: false })
            if let ([guard], [only]) = (&preconditions[..], &commands[..])
                && let Action::Keyspace(KeyspaceCommand::SetExpiry { key, .. }) = &only.action
                && *key == guard.key.name =>
        {
            command_text(only)? + &condition_text(Some(&Condition::RevisionIs(guard.revision?)))?
        }
        Action::Transaction(Transaction { preconditions, commands, all_or_nothing: true })
            if preconditions.is_empty() =>
        {
            let mut text = "BEGIN; ".to_string();
            for command in commands {
                text += &command_text(command)?;
                text += "; ";
            }
            text + "COMMIT"
        }
        _ => return None,
    })
}

fn search_text(search: &Search, is_stale: bool) -> Option<String> {
    let read = if is_stale { "READ STALE" } else { "READ" };
    let start = match &search.output {
        SearchOutput::Count => "COUNT".to_string(),
        SearchOutput::Records => read.to_string(),
        SearchOutput::Fields(fields) if fields.is_empty() => format!("{read} KEY"),
        SearchOutput::Fields(fields) => format!("{read} {}", list(fields)),
    };
    let all = Vec::from_iter(conditions(&search.keys).into_iter().chain(search.conditions.iter().map(field_condition)));
    (!all.is_empty()).then(|| format!("{start} WHERE {}{}", all.join(" AND "), order_and_limit(&search.keys)))
}

fn field_condition(condition: &FieldCondition) -> String {
    let predicate = match &condition.predicate {
        Predicate::Compare(operator, Operand::Text(text)) => format!("{} {}", operator.symbol(), Literal(text)),
        Predicate::Compare(operator, Operand::Number(text)) => format!("{} {}", operator.symbol(), text.escape_ascii()),
        Predicate::Like(pattern) => format!("LIKE {}", Literal(pattern)),
        Predicate::IsNull => "IS NULL".to_string(),
        Predicate::IsNotNull => "IS NOT NULL".to_string(),
    };
    format!("{} {predicate}", Literal(&condition.field))
}

fn put_text(put: &Put) -> Option<String> {
    if put.return_previous || put.unmet != Unmet::Fail {
        return None;
    }
    write_text(
        put.mode,
        &format!("{} = {}", Literal(&put.key), Literal(&put.value)),
        put.expiry,
        put.condition.as_ref(),
    )
}

fn row_text(command: &RowCommand) -> Option<String> {
    let key = Literal(&command.key);
    Some(match &command.operation {
        RowOperation::Set { entries, increments, mode, revision, expiry } => {
            let entries = entries.iter().map(|(field, value)| format!("{} = {}", Literal(field), Literal(value)));
            let sums = increments.iter().map(|(field, amount)| format!("{0} = {0} + {amount}", Literal(field)));
            let change = format!("{key} SET {}", Vec::from_iter(entries.chain(sums)).join(", "));
            write_text(*mode, &change, *expiry, revision.map(Condition::RevisionIs).as_ref())?
        }
        RowOperation::Delete { fields, revision } => {
            let condition = condition_text(revision.map(Condition::RevisionIs).as_ref())?;
            format!("DELETE {} FROM {key}{condition}", list(fields))
        }
        RowOperation::Get { fields } => format!("READ {} FROM {key}", list(fields)),
        RowOperation::Elements { order, limit, .. } => format!("READ {key}{}", direction_and_limit(*order, *limit)),
    })
}

fn direction_and_limit(order: Order, limit: Option<u32>) -> String {
    let limit = limit.map(|limit| format!(" LIMIT {limit}")).unwrap_or_default();
    if order == Order::Descending { format!(" DESC{limit}") } else { limit }
}

fn write_text(mode: PutMode, change: &str, expiry: Expiry, condition: Option<&Condition>) -> Option<String> {
    let (keyword, unless_given) = match mode {
        PutMode::Create => ("CREATE", Expiry::Never),
        PutMode::Update => ("UPDATE", Expiry::Keep),
        PutMode::Upsert => ("UPSERT", Expiry::Keep),
    };
    if mode == PutMode::Create && condition.is_some() {
        return None;
    }
    let expiry = match expiry {
        expiry if expiry == unless_given => String::new(),
        Expiry::Never => " EXPIRE NEVER".to_string(),
        Expiry::InMs(in_ms) if in_ms > 0 => format!(" EXPIRE {}", duration(in_ms)),
        _ => return None,
    };
    Some(format!("{keyword} {change}{expiry}{}", condition_text(condition)?))
}

/// Formats a duration in the largest unit that gives a whole number.
fn duration(in_ms: i64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    match units.into_iter().find(|(unit_ms, _)| in_ms % unit_ms == 0) {
        Some((unit_ms, unit)) => format!("{}{unit}", in_ms / unit_ms),
        None => format!("{in_ms}ms"),
    }
}

fn condition_text(condition: Option<&Condition>) -> Option<String> {
    Some(match condition {
        None => String::new(),
        Some(Condition::ValueIs(value)) => format!(" IF VALUE = {}", Literal(value)),
        Some(Condition::RevisionIs(revision)) => format!(" IF REVISION = {revision}"),
        Some(Condition::ValueIsNot(_)) => return None,
    })
}

/// Formats a query's conditions, order and limit.
fn selection(query: &RangeQuery) -> Option<String> {
    Some(conditions(query)? + &order_and_limit(query))
}

fn order_and_limit(query: &RangeQuery) -> String {
    let order = if query.order == Order::Descending { " ORDER BY KEY DESC" } else { "" };
    let limit = if query.limit == u32::MAX { String::new() } else { format!(" LIMIT {}", query.limit) };
    format!("{order}{limit}")
}

/// Formats the `WHERE` conditions of a query. Returns `None` if no condition expresses it, as for all keys.
fn conditions(query: &RangeQuery) -> Option<String> {
    let mut conditions = Vec::new();
    match &query.pattern {
        None => {}
        Some(Pattern::Like(pattern)) => conditions.push(format!("KEY LIKE {}", Literal(pattern))),
        Some(Pattern::Glob(_) | Pattern::Slot(_)) => return None,
    }
    match (&query.range.start, &query.range.end) {
        (Bound::Included(start), Bound::Included(end)) if start == end => {
            conditions.push(format!("KEY = {}", Literal(start)));
        }
        (Bound::Included(start), Bound::Included(end)) => {
            conditions.push(format!("KEY BETWEEN {} AND {}", Literal(start), Literal(end)));
        }
        (start, end) => {
            match start {
                Bound::Included(start) => conditions.push(format!("KEY >= {}", Literal(start))),
                Bound::Excluded(start) => conditions.push(format!("KEY > {}", Literal(start))),
                Bound::Unbounded => {}
            }
            match end {
                Bound::Included(end) => conditions.push(format!("KEY <= {}", Literal(end))),
                Bound::Excluded(end) => conditions.push(format!("KEY < {}", Literal(end))),
                Bound::Unbounded => {}
            }
        }
    }
    (!conditions.is_empty()).then(|| conditions.join(" AND "))
}

fn list(keys: &[Bytes]) -> String {
    keys.iter().map(|key| Literal(key).to_string()).collect::<Vec<String>>().join(", ")
}
