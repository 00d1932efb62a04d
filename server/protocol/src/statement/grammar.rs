//! The statement parser. It uses no recursion, and one token of lookahead except to tell fields from keys.

use super::error::Failure;
use super::point_name::{MAX_POINT_NAME_LEN, point_name};
use super::terms::{NewValue, field, key, new_value, value};
use super::token::{Token, Tokens, shown};
use super::where_clause;
use super::{Located, ShowTopic, Statement, StatementKind};
use bytes::Bytes;
use skink_commands::command::family::keyspace::ExpiryRule;
use skink_commands::command::{
    Command, Condition, Expiry, KeyspaceCommand, MAX_KEYS_PER_COMMAND, MAX_RANGE_LIMIT, Order, Precondition, Put,
    PutMode, RowCommand, RowOperation, StringCommand, Transaction, Unmet,
};
use skink_commands::key::{KeyBuf, Space};
use skink_commands::position::Revision;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// A function that parses one part of a statement.
type Rule<T> = fn(&mut Tokens<'_>) -> Result<T, Failure>;

/// Parses all statements up to the end of the text.
pub(super) fn statements(tokens: &mut Tokens<'_>) -> Result<Vec<Located>, Failure> {
    let mut statements = Vec::new();
    loop {
        let (token, offset) = tokens.peek()?;
        match token {
            Token::End => return Ok(statements),
            // Skip empty statements.
            Token::Symbol(";") => {
                tokens.require_symbol(";")?;
                continue;
            }
            _ => {}
        }
        let max = tokens.limits().max_statements;
        if statements.len() == max {
            return Err(Failure::new(offset, format!("a request may have at most {max} statements")));
        }
        statements.push(Located { offset, statement: statement(tokens)? });
        if !tokens.symbol(";")? {
            tokens.require("the end", |token| (*token == Token::End).then_some(()))?;
        }
    }
}

fn statement(tokens: &mut Tokens<'_>) -> Result<Statement, Failure> {
    if let Some(command) = command(tokens)? {
        return Ok(command);
    }
    for (keyword, statement) in
        [("BEGIN", Statement::Begin), ("COMMIT", Statement::Commit), ("ROLLBACK", Statement::Rollback)]
    {
        if tokens.keyword(keyword)? {
            return Ok(statement);
        }
    }
    if tokens.keyword("CHECKPOINT")? {
        checkpoint(tokens)
    } else if tokens.keyword("EXPLAIN")? {
        match command(tokens)? {
            Some(Statement::CreatePoint(_)) | None => Err(tokens.unexpected()),
            Some(command) => Ok(Statement::Explain(Box::new(command))),
        }
    } else if tokens.keyword("SHOW")? {
        for topic in ShowTopic::ALL {
            let mut words = topic.keyword().split(' ');
            if tokens.keyword(words.next().unwrap_or_default())? {
                words.try_for_each(|word| tokens.require_keyword(word))?;
                return show(tokens, topic).map(Statement::Show);
            }
        }
        Err(tokens.unexpected())
    } else if tokens.keyword("COMPACT")? {
        Ok(Statement::Compact)
    } else if tokens.keyword("ERASE")? {
        ["RESTORE", "POINTS"].into_iter().try_for_each(|word| tokens.require_keyword(word))?;
        Ok(Statement::ErasePoints)
    } else if tokens.keyword("BACKUP")? {
        tokens.require_keyword("TO")?;
        let (folder, offset) = tokens.text("a folder in single quotes", "folder", MAX_FOLDER_LEN)?;
        if folder.is_empty() || folder.contains(&0) {
            return Err(Failure::new(offset, "a folder name must not be empty or contain a NUL byte"));
        }
        Ok(Statement::Backup { folder: PathBuf::from(OsStr::from_bytes(&folder)) })
    } else {
        Err(tokens.unexpected())
    }
}

/// Parses the options of a `SHOW` topic.
fn show(tokens: &mut Tokens<'_>, topic: ShowTopic) -> Result<ShowTopic, Failure> {
    if !matches!(topic, ShowTopic::History { .. }) || !tokens.keyword("LIMIT")? {
        return Ok(topic);
    }
    let (text, offset) = tokens.number("a number")?;
    let limit =
        text.parse().map_err(|_| Failure::new(offset, format!("LIMIT must be a number from 0 to {}", u32::MAX)))?;
    Ok(ShowTopic::History { limit })
}

/// Parses the rest of a `CHECKPOINT` statement.
fn checkpoint(tokens: &mut Tokens<'_>) -> Result<Statement, Failure> {
    if !tokens.keyword("HOLD")? {
        return Ok(if tokens.keyword("RELEASE")? { Statement::Release } else { Statement::Checkpoint });
    }
    let (text, offset) = tokens.number("a number of seconds")?;
    match text.parse() {
        Ok(seconds @ 1..) => Ok(Statement::Hold(std::time::Duration::from_secs(seconds))),
        _ => Err(Failure::new(offset, "the timeout of a hold must be a positive number of seconds")),
    }
}

/// Parses the rest of `CREATE RESTORE POINT`.
fn create_point(tokens: &mut Tokens<'_>) -> Result<Statement, Failure> {
    ["RESTORE", "POINT"].into_iter().try_for_each(|word| tokens.require_keyword(word))?;
    let (name, offset) = tokens.text("a name in single quotes", "name", MAX_POINT_NAME_LEN)?;
    point_name(&name).map(Statement::CreatePoint).map_err(|rule| Failure::new(offset, rule))
}

/// Maximum number of fields that a search returns for each hash.
const MAX_SEARCH_FIELDS: usize = 1024;

/// Maximum folder length in bytes: the Linux path limit.
const MAX_FOLDER_LEN: usize = 4095;

/// Parses a statement on keys, if one comes next.
fn command(tokens: &mut Tokens<'_>) -> Result<Option<Statement>, Failure> {
    let (command, kind) = if tokens.keyword("CREATE")? {
        if tokens.is_at("RESTORE")? {
            return create_point(tokens).map(Some);
        }
        (key(tokens).and_then(|key| put(tokens, key, PutMode::Create))?, StatementKind::Create)
    } else if tokens.keyword("READ")? {
        return read(tokens).map(Some);
    } else if tokens.keyword("COUNT")? {
        return where_clause::count(tokens).map(Some);
    } else if tokens.keyword("UPDATE")? {
        update(tokens)?
    } else if tokens.keyword("UPSERT")? {
        (key(tokens).and_then(|key| put(tokens, key, PutMode::Upsert))?, StatementKind::Upsert)
    } else if tokens.keyword("DELETE")? {
        (delete(tokens)?, StatementKind::Delete)
    } else if tokens.keyword("INCREMENT")? {
        (increment(tokens)?, StatementKind::Increment)
    } else {
        return Ok(None);
    };
    Ok(Some(Statement::Command { command, kind, is_stale: false }))
}

/// Parses the rest of `UPDATE`, which may change only the expiry.
fn update(tokens: &mut Tokens<'_>) -> Result<(Command, StatementKind), Failure> {
    let key = key(tokens)?;
    if !tokens.keyword("EXPIRE")? {
        return Ok((put(tokens, key, PutMode::Update)?, StatementKind::Update));
    }
    let mut command =
        KeyspaceCommand::SetExpiry { key: key.clone(), expiry: expiry(tokens)?, rule: ExpiryRule::Always }.into();
    if tokens.keyword("IF")? {
        // Only a precondition can check the revision of a key of any type.
        let preconditions =
            vec![Precondition { key: KeyBuf::new(Space::DEFAULT, key), revision: Some(revision(tokens)?) }];
        command = Transaction { preconditions, ..Transaction::of(vec![command]) }.into();
    }
    Ok((command, StatementKind::Expire))
}

/// Parses what follows the key of `CREATE`, `UPDATE` or `UPSERT`: a string after `=`, or fields after `SET`.
fn put(tokens: &mut Tokens<'_>, key: Bytes, mode: PutMode) -> Result<Command, Failure> {
    if tokens.symbol("=")? {
        let put = Put::new(mode, key, value(tokens)?);
        let (expiry, condition) = options(tokens, mode, condition)?;
        return Ok(Put { expiry, condition, ..put }.into());
    }
    tokens.require_keyword("SET")?;
    let (mut entries, mut increments, mut is_sum) = (Vec::new(), Vec::new(), HashMap::new());
    let assignment: Rule<_> = |tokens| {
        let (offset, field) = (tokens.peek()?.1, field(tokens)?);
        tokens.require_symbol("=")?;
        Ok((offset, new_value(tokens, &field)?, field))
    };
    for (offset, new_value, field) in list(tokens, "fields", assignment)? {
        let is_increment = matches!(new_value, NewValue::Sum(_));
        if is_sum.insert(field.clone(), is_increment).is_some_and(|earlier| earlier || is_increment) {
            return Err(Failure::new(offset, "a field that is added to must be named only once in SET"));
        }
        match new_value {
            NewValue::Constant(value) => entries.push((field, value)),
            NewValue::Sum(amount) => increments.push((field, amount)),
        }
    }
    let (expiry, revision) = options(tokens, mode, revision)?;
    Ok(RowCommand { key, operation: RowOperation::Set { entries, increments, mode, revision, expiry } }.into())
}

/// Parses the optional `EXPIRE` and `IF` of a write, in either order.
fn options<T>(tokens: &mut Tokens<'_>, mode: PutMode, after_if: Rule<T>) -> Result<(Expiry, Option<T>), Failure> {
    let (mut expiry, mut condition) = (None, None);
    loop {
        if expiry.is_none() && tokens.keyword("EXPIRE")? {
            expiry = Some(self::expiry(tokens)?);
        } else if mode != PutMode::Create && condition.is_none() && tokens.keyword("IF")? {
            condition = Some(after_if(tokens)?);
        } else {
            let unless_given = if mode == PutMode::Create { Expiry::Never } else { Expiry::Keep };
            return Ok((expiry.unwrap_or(unless_given), condition));
        }
    }
}

/// Parses the rest of a `READ`: of fields `FROM` a hash, of a range, or of one or several keys.
fn read(tokens: &mut Tokens<'_>) -> Result<Statement, Failure> {
    // `STALE` is a field instead of the keyword if it starts a list of fields, as in `READ stale FROM`.
    let is_field = tokens.is_at("STALE")?
        && (fields_from(&mut tokens.clone()).is_some() || fields_where(&mut tokens.clone())?.is_some());
    let is_stale = !is_field && tokens.keyword("STALE")?;
    let (command, kind) = if let Some(fields) = fields_from(tokens) {
        (RowCommand { key: key(tokens)?, operation: RowOperation::Get { fields } }.into(), StatementKind::Read)
    } else {
        let fields = fields_where(tokens)?;
        if let Some(statement) = where_clause::read(tokens, fields, is_stale)? {
            return Ok(statement);
        }
        match <[Bytes; 1]>::try_from(list(tokens, "keys", key)?) {
            Ok([key]) => (read_one(tokens, key)?, StatementKind::Read),
            Err(keys) => (StringCommand::ReadMany { keys }.into(), StatementKind::ReadMany),
        }
    };
    Ok(Statement::Command { command, kind, is_stale })
}

/// Parses the optional direction and `LIMIT` after the only key of a `READ`, in either order.
fn read_one(tokens: &mut Tokens<'_>, key: Bytes) -> Result<Command, Failure> {
    let mut order = where_clause::direction(tokens)?;
    let limit = where_clause::limit(tokens, MAX_RANGE_LIMIT)?;
    if order.is_none() {
        order = where_clause::direction(tokens)?;
    }
    Ok(match (order.unwrap_or(Order::Ascending), limit) {
        (Order::Ascending, None) => StringCommand::Read { key }.into(),
        // The connection adds the types that its user may read.
        (order, limit) => {
            RowCommand { key, operation: RowOperation::Elements { types: Vec::new(), order, limit } }.into()
        }
    })
}

fn delete(tokens: &mut Tokens<'_>) -> Result<Command, Failure> {
    if let Some(fields) = fields_from(tokens) {
        let key = key(tokens)?;
        let revision = if tokens.keyword("IF")? { Some(revision(tokens)?) } else { None };
        return Ok(RowCommand { key, operation: RowOperation::Delete { fields, revision } }.into());
    }
    if tokens.keyword("WHERE")? {
        return Ok(where_clause::delete(tokens)?.into());
    }
    let keys = list(tokens, "keys", key)?;
    if let [key] = &keys[..]
        && tokens.keyword("IF")?
    {
        return Ok(
            KeyspaceCommand::DeleteIf { key: key.clone(), condition: condition(tokens)?, unmet: Unmet::Fail }.into()
        );
    }
    if tokens.is_at("IF")? {
        let (_, offset) = tokens.peek()?;
        return Err(Failure::new(offset, "IF requires exactly one key")
            .hint("delete each key with a condition of its own, between BEGIN and COMMIT"));
    }
    Ok(KeyspaceCommand::Delete { keys }.into())
}

fn increment(tokens: &mut Tokens<'_>) -> Result<Command, Failure> {
    let key = key(tokens)?;
    if !tokens.keyword("BY")? {
        return Ok(StringCommand::Increment { key, by: 1 }.into());
    }
    let (number, offset) = tokens.number("a number")?;
    let by = number
        .parse()
        .map_err(|_| Failure::new(offset, format!("{} is not a 64-bit integer", shown(number.as_bytes()))))?;
    Ok(StringCommand::Increment { key, by }.into())
}

/// Parses the condition after `IF`.
fn condition(tokens: &mut Tokens<'_>) -> Result<Condition, Failure> {
    if tokens.keyword("VALUE")? {
        tokens.require_symbol("=")?;
        Ok(Condition::ValueIs(value(tokens)?))
    } else {
        revision(tokens).map(Condition::RevisionIs)
    }
}

/// Parses a condition such as `REVISION = 42`.
fn revision(tokens: &mut Tokens<'_>) -> Result<Revision, Failure> {
    tokens.require_keyword("REVISION")?;
    tokens.require_symbol("=")?;
    let (number, offset) = tokens.number("a number")?;
    let revision = number.parse().map(Revision::from_raw);
    revision.map_err(|_| Failure::new(offset, format!("{} is not a revision", shown(number.as_bytes()))))
}

/// Parses the expiry after `EXPIRE`.
fn expiry(tokens: &mut Tokens<'_>) -> Result<Expiry, Failure> {
    if tokens.keyword("NEVER")? {
        return Ok(Expiry::Never);
    }
    let (text, offset) = tokens.number("a duration such as 60s")?;
    let found = shown(text.as_bytes());
    let failure = |message: &str| Failure::new(offset, format!("{found} {message}"));
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let unit_ms: i64 = match unit.to_ascii_lowercase().as_str() {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        "" => {
            return Err(failure("has no unit").hint(format!("write {found}s for seconds; units are ms, s, m, h and d")));
        }
        _ => return Err(failure("is not a duration").hint("write 500ms, 60s, 5m, 2h or 7d")),
    };
    let in_ms = number.parse().ok().and_then(|number: i64| number.checked_mul(unit_ms));
    match in_ms {
        None => Err(failure("exceeds the maximum duration")),
        Some(0) => Err(failure("is too short").hint("the shortest duration is 1ms; DELETE removes a key at once")),
        Some(in_ms) => Ok(Expiry::InMs(in_ms)),
    }
}

/// Parses a comma-separated list of at least one item. `plural` names the items in errors.
fn list<T>(tokens: &mut Tokens<'_>, plural: &str, item: Rule<T>) -> Result<Vec<T>, Failure> {
    let mut items = vec![item(tokens)?];
    while tokens.symbol(",")? {
        let (_, offset) = tokens.peek()?;
        items.push(item(tokens)?);
        if items.len() > MAX_KEYS_PER_COMMAND {
            return Err(Failure::new(offset, format!("a statement names at most {MAX_KEYS_PER_COMMAND} {plural}")));
        }
    }
    Ok(items)
}

/// Takes a list of fields and the `FROM` after it, if they come next. Only `FROM` tells them from keys or keywords.
fn fields_from(tokens: &mut Tokens<'_>) -> Option<Vec<Bytes>> {
    let mut ahead = tokens.clone();
    let fields = list(&mut ahead, "fields", field).ok()?;
    if !ahead.keyword("FROM").ok()? {
        return None;
    }
    // In `READ WHERE from = 1`, the field is `from`.
    if is_lone_keyword(tokens, fields.len()).ok()? && !matches!(ahead.peek().ok()?.0, Token::Text(_)) {
        return None;
    }
    *tokens = ahead;
    Some(fields)
}

/// Takes a list of fields, if one comes next and `WHERE` follows it. An unquoted `KEY` is left out, because every row
/// has its key.
fn fields_where(tokens: &mut Tokens<'_>) -> Result<Option<Vec<Bytes>>, Failure> {
    let column: Rule<_> = |tokens| if tokens.keyword("KEY")? { Ok(None) } else { field(tokens).map(Some) };
    let mut ahead = tokens.clone();
    let Ok(columns) = list(&mut ahead, "fields", column) else { return Ok(None) };
    if ahead.is_at("WHERE") != Ok(true) || is_lone_keyword(tokens, columns.len())? {
        return Ok(None);
    }
    if columns.len() > MAX_SEARCH_FIELDS {
        return Err(Failure::new(tokens.peek()?.1, format!("a search returns at most {MAX_SEARCH_FIELDS} fields")));
    }
    *tokens = ahead;
    Ok(Some(columns.into_iter().flatten().collect()))
}

/// Returns whether the next list, of `len` fields, is only a keyword that may stand in its place.
fn is_lone_keyword(tokens: &mut Tokens<'_>, len: usize) -> Result<bool, Failure> {
    Ok(len == 1 && (tokens.is_at("STALE")? || tokens.is_at("WHERE")?))
}
