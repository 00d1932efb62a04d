//! The statement language: parses the text that administrators write into commands.
//!
//! ```text
//! CREATE 'user:1' = 'Ann' [EXPIRE 60s];                     durations: 500ms 60s 5m 2h 7d
//! READ 'user:1' [, 'user:2' ...];
//! READ WHERE <keys> [ORDER BY KEY [ASC | DESC]] [LIMIT 10];
//! READ [WHERE <keys>] ORDER BY SIZE [ASC | DESC] LIMIT 10;
//! READ 'log' [ASC | DESC] [LIMIT 10];                       the elements of a collection
//! READ STALE ..;                                            from this replica's possibly stale state
//! COUNT [WHERE <keys>];
//! READ [name, age] WHERE <keys and fields> [ORDER BY KEY ..] [LIMIT 10];      a search of hashes
//! COUNT WHERE <keys and fields>;
//! UPDATE 'user:1' = 'Bob' [EXPIRE 60s | EXPIRE NEVER] [IF VALUE = 'Ann' | IF REVISION = 42];
//! UPSERT 'user:1' = 'Bob' [EXPIRE ..] [IF ..];
//! UPDATE 'user:1' EXPIRE 60s | EXPIRE NEVER [IF REVISION = 42];
//! DELETE 'user:1' [, 'user:2' ...];   DELETE 'user:1' [IF ..];
//! DELETE WHERE <keys> [ORDER BY ..] [LIMIT 10];
//! INCREMENT 'visits' [BY -5];
//! CREATE | UPDATE | UPSERT 'user:1' SET name = 'Ann', age = 30 [EXPIRE ..] [IF REVISION = 42];
//! UPDATE | UPSERT 'user:1' SET age = age + 1, credit = credit - 2.50;
//! READ name, age FROM 'user:1';   DELETE age FROM 'user:1' [IF REVISION = 42];
//! BEGIN; ... ; COMMIT;                                      all or nothing; or ROLLBACK
//! EXPLAIN <one of the above>;
//! SHOW STATUS | REPLICAS | ALARMS | SEGMENTS | CHECKPOINTS | RECOVERY | CONFIG | QUEUES | HISTORY [LIMIT 10];
//! SHOW RESTORABLE | RESTORE POINTS | SLOWLOG | SCRIPTS;
//! CHECKPOINT [HOLD <seconds> | RELEASE];   BACKUP TO '<folder>';   COMPACT;
//! CREATE RESTORE POINT '<name>';   ERASE RESTORE POINTS;
//!
//! <keys>:  KEY LIKE 'user:%'   KEY = 'a'   KEY < <= > >= 'a'   KEY BETWEEN 'a' AND 'b'   joined by AND
//! <fields>:  name LIKE 'A%'   age = != <> < <= > >= 30   age BETWEEN 30 AND 39   age IS [NOT] NULL
//! ```
//!
//! Keywords are case-insensitive; strings are in single quotes, with `''` for a quote, or hexadecimal as `X'00ff'`;
//! `--` starts a comment. The text is bytes, not UTF-8: a string may hold any. UPDATE and UPSERT keep a key's expiry
//! unless they give one. A value may also be a decimal number, which stands for its text.
//!
//! ```text
//! text -> token (lexer, winnow) -> grammar (one token ahead, no nesting) -> statements -> group -> transactions
//! ```

mod comparison;
mod decimal;
mod error;
mod grammar;
mod group;
mod hint;
mod literal;
mod point_name;
mod print;
mod search;
pub mod show;
pub mod survey;
mod terms;
mod token;
mod where_clause;

#[cfg(test)]
mod tests;

pub use comparison::{Comparand, Operator};
pub use decimal::Decimal;
pub use error::StatementError;
pub use group::{GroupError, GroupProblem, group};
pub use literal::{Field, Literal, is_printable};
pub(crate) use point_name::point_name;
pub use search::{FieldCondition, Operand, Predicate, Search, SearchOutput};

use error::Failure;
use skink_commands::command::{Command, DEFAULT_MAX_VALUE_LEN};
use std::path::PathBuf;
use token::Tokens;

/// Size limits for a statement text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum text length, in bytes.
    pub max_text_len: usize,
    /// Maximum number of statements in a text.
    pub max_statements: usize,
    /// Maximum value length, in bytes.
    pub max_value_len: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { max_text_len: 32 << 20, max_statements: 65_536, max_value_len: DEFAULT_MAX_VALUE_LEN }
    }
}

/// One statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Statement {
    /// A command on keys.
    Command {
        /// The command.
        command: Command,
        /// The kind of statement, which determines the format of its reply.
        kind: StatementKind,
        /// Whether a read may be served from the possibly stale local state (`READ STALE`).
        is_stale: bool,
    },
    /// A `READ` or `COUNT` of a range that names fields.
    Search {
        /// The search.
        search: Box<Search>,
        /// Whether it may be served from the possibly stale local state (`READ STALE`).
        is_stale: bool,
    },
    /// `BEGIN`: the statements up to `COMMIT` are one transaction.
    Begin,
    /// `COMMIT`.
    Commit,
    /// `ROLLBACK`: discards the statements since `BEGIN`.
    Rollback,
    /// `EXPLAIN`; the inner statement is always a [`Statement::Command`] or a [`Statement::Search`].
    Explain(Box<Statement>),
    /// `SHOW`.
    Show(ShowTopic),
    /// `CHECKPOINT`.
    Checkpoint,
    /// `CHECKPOINT HOLD`, with a timeout of whole seconds.
    Hold(std::time::Duration),
    /// `CHECKPOINT RELEASE`.
    Release,
    /// `COMPACT`.
    Compact,
    /// `CREATE RESTORE POINT`, with a valid name.
    CreatePoint(String),
    /// `ERASE RESTORE POINTS`.
    ErasePoints,
    /// `BACKUP TO`.
    Backup {
        /// The target folder; not empty and without NUL bytes.
        folder: PathBuf,
    },
}

/// Which statement a command was written as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StatementKind {
    /// `CREATE`: returns a revision.
    Create,
    /// `READ` of one key: returns a value, elements or null.
    Read,
    /// `READ` of several keys: returns a value or null for each, in the order given.
    ReadMany,
    /// `READ` of a range: returns entries.
    ReadWhere,
    /// `COUNT`, with or without `WHERE`: returns a number.
    Count,
    /// `UPDATE`: returns a revision.
    Update,
    /// `UPDATE` of only the expiry: returns the number of keys changed.
    Expire,
    /// `UPSERT`: returns a revision.
    Upsert,
    /// `DELETE`: returns the number of keys or fields deleted.
    Delete,
    /// `INCREMENT`: returns the new value.
    Increment,
    /// `BEGIN` to `COMMIT`: returns one reply per statement.
    Transaction(Vec<StatementKind>),
}

/// A topic of `SHOW`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShowTopic {
    /// A summary of this replica's status.
    Status,
    /// All replicas.
    Replicas,
    /// The active alarms of all replicas.
    Alarms,
    /// The segments of this replica.
    Segments,
    /// The checkpoints that are kept.
    Checkpoints,
    /// The ranges that a point-in-time restore can reach.
    Restorable,
    /// The restore points of all replicas.
    RestorePoints,
    /// Recovery progress.
    Recovery,
    /// The effective configuration.
    Config,
    /// This replica's slow and delayed requests.
    SlowLog,
    /// The statistics of the scripts that this replica has run.
    Scripts,
    /// The queues of the job libraries.
    Queues,
    /// The event history, newest first.
    History {
        /// The maximum number of events; `u32::MAX` for all.
        limit: u32,
    },
}

impl ShowTopic {
    /// All topics.
    pub const ALL: [ShowTopic; 13] = [
        ShowTopic::Status,
        ShowTopic::Replicas,
        ShowTopic::Alarms,
        ShowTopic::Segments,
        ShowTopic::Checkpoints,
        ShowTopic::Restorable,
        ShowTopic::RestorePoints,
        ShowTopic::Recovery,
        ShowTopic::Config,
        ShowTopic::SlowLog,
        ShowTopic::Scripts,
        ShowTopic::Queues,
        ShowTopic::History { limit: u32::MAX },
    ];

    /// Returns the topic's keywords.
    pub fn keyword(self) -> &'static str {
        match self {
            ShowTopic::Status => "STATUS",
            ShowTopic::Replicas => "REPLICAS",
            ShowTopic::Alarms => "ALARMS",
            ShowTopic::Segments => "SEGMENTS",
            ShowTopic::Checkpoints => "CHECKPOINTS",
            ShowTopic::Restorable => "RESTORABLE",
            ShowTopic::RestorePoints => "RESTORE POINTS",
            ShowTopic::Recovery => "RECOVERY",
            ShowTopic::Config => "CONFIG",
            ShowTopic::SlowLog => "SLOWLOG",
            ShowTopic::Scripts => "SCRIPTS",
            ShowTopic::Queues => "QUEUES",
            ShowTopic::History { .. } => "HISTORY",
        }
    }
}

/// Parses statements, separated by `;`. [`Statement::Begin`] and [`Statement::Commit`] stay as they are: see
/// [`group`](fn@group).
///
/// # Errors
/// Returns the first error, with its position.
pub fn parse(text: &[u8], limits: Limits) -> Result<Vec<Statement>, StatementError> {
    let located = located(text, limits).map_err(|failure| failure.into_error(text))?;
    Ok(located.into_iter().map(|located| located.statement).collect())
}

/// Parses a whole text, in which every `BEGIN` has its `COMMIT` or `ROLLBACK`: [`parse`] and [`group`](fn@group) in
/// one.
///
/// # Errors
/// Returns the first error, with its position.
pub fn parse_script(text: &[u8], limits: Limits) -> Result<Vec<Statement>, StatementError> {
    let located = located(text, limits).map_err(|failure| failure.into_error(text))?;
    let (offsets, statements): (Vec<usize>, Vec<Statement>) =
        located.into_iter().map(|located| (located.offset, located.statement)).unzip();
    group(statements).map_err(|error| {
        let offset = offsets.get(error.index).copied().unwrap_or(text.len());
        Failure::new(offset, error.problem.to_string()).into_error(text)
    })
}

/// A statement and where it starts.
struct Located {
    offset: usize,
    statement: Statement,
}

fn located(text: &[u8], limits: Limits) -> Result<Vec<Located>, Failure> {
    if text.len() > limits.max_text_len {
        let message = format!("the text has {} bytes; at most {} are allowed", text.len(), limits.max_text_len);
        return Err(Failure::new(0, message));
    }
    grammar::statements(&mut Tokens::new(text, limits))
}
