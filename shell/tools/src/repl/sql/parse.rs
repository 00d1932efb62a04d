//! Parses a query with SQLite's grammar.
//!
//! That grammar lacks two of the shell's tables: `set(...)`, which is a keyword, and a pattern such as `X'ff25'`. Where
//! the parser stops at one, it gets the token again as a quoted name. `select` also marks the offset in
//! `LIMIT 20, 10`, and `titles` finds the result columns as they were typed.
//!
//! `Sql` is the text as numbered tokens. `sql.is(at, "A B")` tests whether one token is any of the listed words, and
//! `is_phrase` whether consecutive tokens are all of them. `Edits` replace parts of the text, and map offsets back.

use super::error::QueryError;
use super::text::{Edits, Sql, quoted_name};
use sqlite3_parser::ast::{Cmd, OneSelect, ResultColumn, Select, Stmt};
use sqlite3_parser::lexer::sql::{Error, Parser, ParserError, TokenType};
use sqlite3_parser::{Bump, FallibleIterator};
use std::collections::HashMap;

/// The deepest nesting of parentheses and of expressions, which is also SQLite's limit.
pub const MAX_DEPTH: usize = 1000;
/// The call that marks the offset in `LIMIT 20, 10`. The parser reports that clause as `LIMIT 20 OFFSET 10`.
pub const OFFSET_MARK: &str = "\"#offset\"";
/// The words that end the result columns of a `SELECT`.
const AFTER_COLUMNS: &str = ") FROM WHERE GROUP HAVING WINDOW ORDER LIMIT UNION INTERSECT EXCEPT";

/// A parsed query.
pub struct Tree<'a> {
    /// The query.
    pub select: &'a Select<'a>,
    /// The result columns as they were typed, by the text of their parsed form. A column without an alias has that name.
    pub titles: HashMap<String, String>,
}

/// Parses a text, which `edits` turn into a query.
///
/// # Errors
/// Fails if that is not one query.
pub fn query<'a>(memory: &'a Bump, sql: &Sql, edits: &Edits) -> Result<Tree<'a>, QueryError> {
    let sql = Sql::new(&edits.apply(sql.text()));
    let select = select(memory, &sql).map_err(|error| match error {
        QueryError::Invalid { message, offset, hint } => {
            QueryError::Invalid { message, offset: offset.map(|it| edits.original_offset(it)), hint }
        }
        other => other,
    })?;
    Ok(Tree { select, titles: titles(&sql) })
}

fn select<'a>(memory: &'a Bump, sql: &Sql) -> Result<&'a Select<'a>, QueryError> {
    let (mut edits, mut depth) = (Edits::default(), 0_usize);
    for at in 0..sql.len() {
        depth = (depth + usize::from(sql.is(at, "("))).saturating_sub(sql.is(at, ")").into());
        if depth > MAX_DEPTH {
            return Err(too_deep());
        } else if sql.is(at, "LIMIT")
            && let Some(comma) = sql.outermost(at + 1..sql.len()).find(|it| sql.is(*it, ", ) LIMIT"))
            && sql.is(comma, ",")
        {
            edits.replace(sql.bytes(at..at + 1), format!("LIMIT {OFFSET_MARK}("));
            edits.replace(sql.bytes(comma..comma + 1), "),");
        }
    }
    // Parse, quote the table at which the parser stops, and parse again. `quoted` has the tokens quoted so far.
    let mut quoted = Vec::new();
    loop {
        let text = memory.alloc_str(&edits.apply(sql.text()));
        let (message, offset) = match Parser::new(memory, text.as_bytes()).next() {
            Ok(Some(Cmd::Stmt(Stmt::Select(select)))) => return Ok(select),
            Ok(_) => {
                let hint = "a query only reads; start a change with UPDATE 'user:%' SET, or DELETE FROM 'user:%'";
                return Err(QueryError::invalid("this is not a query", None, hint));
            }
            Err(error) => locate(text, error),
        };
        let offset = offset.map(|it| edits.original_offset(it));
        let is_table = |at: &usize| sql.is_phrase(*at, "SET (") || sql.kind(*at) == Some(TokenType::TK_BLOB);
        match (0..sql.len()).find(|at| Some(sql.start(*at)) == offset).filter(is_table) {
            Some(at)
                if quoted.len() < MAX_DEPTH
                    && !quoted.contains(&at)
                    && sql.is(at.wrapping_sub(1), "FROM JOIN IN , (") =>
            {
                quoted.push(at);
                edits.replace(sql.bytes(at..at + 1), format!(" {} ", quoted_name(sql.token(at))));
            }
            _ => {
                let hint = "see .help sql; a field that is an SQL keyword needs double quotes, as in \"order\"";
                let hint = message.ends_with("syntax error").then(|| hint.into());
                return Err(QueryError::Invalid { message, offset, hint });
            }
        }
    }
}

/// Returns the error for a query that exceeds [`MAX_DEPTH`].
pub fn too_deep() -> QueryError {
    let message = format!("an expression has at most {MAX_DEPTH} levels");
    QueryError::invalid(message, None, "write many alternatives as IN (a, b, c)")
}

/// Returns the message of an error, and its byte offset.
fn locate(text: &str, error: Error) -> (String, Option<usize>) {
    let (message, position) = match error {
        Error::ParserError(ParserError::SyntaxError(token), _) if matches!(&token[..], "" | ";") => {
            return ("incomplete input".into(), Some(text.trim_end().trim_end_matches(';').len()));
        }
        Error::ParserError(error @ ParserError::SyntaxError(_), position) => (error.to_string(), position),
        Error::ParserError(error, _) => (error.to_string(), None),
        Error::UnterminatedLiteral(position) | Error::UnterminatedBracket(position) => {
            ("this quote is not closed".into(), position)
        }
        Error::BadNumber(position) | Error::MalformedHexInteger(position) => ("this is not a number".into(), position),
        Error::MalformedBlobLiteral(position) => ("expected pairs of hexadecimal digits".into(), position),
        Error::UnrecognizedToken(position) | Error::BadVariableName(position) | Error::ExpectedEqualsSign(position) => {
            ("unrecognized token".into(), position)
        }
        other => (other.to_string(), None),
    };
    let line_start = |line: usize| text.split_inclusive('\n').take(line - 1).map(str::len).sum::<usize>();
    (message, position.map(|it| line_start(it.line) + it.column - 1))
}

/// The tree has no positions, so each result column is parsed once more, by itself.
fn titles(sql: &Sql) -> HashMap<String, String> {
    let mut titles = HashMap::new();
    for keyword in (0..sql.len()).filter(|at| sql.is(*at, "SELECT")) {
        let mut start = keyword + 1 + usize::from(sql.is(keyword + 1, "DISTINCT ALL"));
        let ends_all = |at: usize| sql.is(at, AFTER_COLUMNS) && !sql.is_phrase(at - 1, "DISTINCT FROM");
        for end in sql.outermost(start..sql.len()).filter(|at| sql.is(*at, ",") || ends_all(*at)).chain([sql.len()]) {
            let (memory, typed) = (Bump::new(), sql.slice(start..end));
            // Printing is recursive, and a tree is no deeper than its number of tokens.
            if end <= start + MAX_DEPTH
                && let Ok(alone) = select(&memory, &Sql::new(&format!("SELECT {typed}")))
                && let OneSelect::Select { columns: [ResultColumn::Expr(expression, None)], .. } = &alone.body.select
            {
                titles.entry(expression.to_string()).or_insert_with(|| typed.into());
            }
            if !sql.is(end, ",") {
                break;
            }
            start = end + 1;
        }
    }
    titles
}
