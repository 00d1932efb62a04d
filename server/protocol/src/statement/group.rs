//! Transactions: the statements between `BEGIN` and `COMMIT` become one command.

use super::{Statement, StatementKind};
use skink_commands::command::{Action, Command, DatabaseCommand, Transaction};
use thiserror::Error;

/// A statement that violates the transaction structure.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("statement {}: {problem}", .index + 1)]
pub struct GroupError {
    /// Its index among the statements.
    pub index: usize,
    /// The kind of violation.
    pub problem: GroupProblem,
}

/// A violation of the transaction structure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum GroupProblem {
    /// `COMMIT` without `BEGIN`.
    #[error("COMMIT without a BEGIN before it")]
    CommitWithoutBegin,
    /// `ROLLBACK` without `BEGIN`.
    #[error("ROLLBACK without a BEGIN before it")]
    RollbackWithoutBegin,
    /// `BEGIN` without `COMMIT` or `ROLLBACK`.
    #[error("this BEGIN has no COMMIT or ROLLBACK after it")]
    BeginWithoutCommit,
    /// `BEGIN` after `BEGIN`.
    #[error("BEGIN inside a transaction; transactions do not nest")]
    BeginInsideTransaction,
    /// A statement other than a key command, such as `SHOW`, in a transaction.
    #[error("only statements that read or write keys are allowed between BEGIN and COMMIT")]
    NotACommand,
    /// A read that may be stale, in a transaction.
    #[error("READ STALE is not allowed between BEGIN and COMMIT: a transaction reads one state; remove STALE")]
    StaleRead,
    /// An order by size, in a transaction.
    #[error("ORDER BY SIZE is not allowed between BEGIN and COMMIT, where it would hold up all writes")]
    SizeOrder,
    /// A conditional change of only an expiry, in a transaction.
    #[error(
        "an UPDATE of only the expiry takes no IF between BEGIN and COMMIT; put the IF on another write of the key"
    )]
    ConditionalExpiry,
    /// A search, in a transaction.
    #[error(
        "a search by fields is not allowed between BEGIN and COMMIT, where it would hold up all writes; search first, \
         then name the keys and use IF REVISION"
    )]
    Search,
}

/// An open transaction.
struct OpenTransaction {
    index: usize,
    commands: Vec<Command>,
    kinds: Vec<StatementKind>,
}

/// Turns `BEGIN; ...; COMMIT` into one all-or-nothing [`Transaction`], and leaves other statements as they
/// are.
///
/// Rolled-back statements are dropped. The [`Statement::Rollback`] stays, so that it gets a reply.
///
/// # Errors
/// Returns the first misplaced statement. For an unterminated transaction, that is its `BEGIN`.
pub fn group(statements: Vec<Statement>) -> Result<Vec<Statement>, GroupError> {
    let mut grouped = Vec::with_capacity(statements.len());
    let mut begun: Option<OpenTransaction> = None;
    for (index, statement) in statements.into_iter().enumerate() {
        let refuse = |problem| Err(GroupError { index, problem });
        begun = match (begun, statement) {
            (None, Statement::Begin) => Some(OpenTransaction { index, commands: Vec::new(), kinds: Vec::new() }),
            (None, Statement::Commit) => return refuse(GroupProblem::CommitWithoutBegin),
            (None, Statement::Rollback) => return refuse(GroupProblem::RollbackWithoutBegin),
            (None, statement) => {
                grouped.push(statement);
                None
            }
            (Some(_), Statement::Begin) => return refuse(GroupProblem::BeginInsideTransaction),
            (Some(_), Statement::Command { is_stale: true, .. }) => return refuse(GroupProblem::StaleRead),
            (Some(mut begun), Statement::Command { command, kind, is_stale: false }) => {
                if let Action::Database(DatabaseCommand::RankBySize(_)) = command.action {
                    return refuse(GroupProblem::SizeOrder);
                } else if command.is_transaction() {
                    return refuse(GroupProblem::ConditionalExpiry);
                }
                begun.commands.push(command);
                begun.kinds.push(kind);
                Some(begun)
            }
            (Some(begun), Statement::Commit) => {
                let transaction =
                    Transaction { preconditions: Vec::new(), commands: begun.commands, all_or_nothing: true };
                grouped.push(Statement::Command {
                    command: Command::from(transaction),
                    kind: StatementKind::Transaction(begun.kinds),
                    is_stale: false,
                });
                None
            }
            (Some(_), Statement::Rollback) => {
                grouped.push(Statement::Rollback);
                None
            }
            (Some(_), Statement::Search { .. }) => return refuse(GroupProblem::Search),
            (Some(_), _) => return refuse(GroupProblem::NotACommand),
        };
    }
    match begun {
        Some(OpenTransaction { index, .. }) => Err(GroupError { index, problem: GroupProblem::BeginWithoutCommit }),
        None => Ok(grouped),
    }
}
