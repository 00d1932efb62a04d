//! The forms of `SHOW` that the shell answers by asking every replica.

use super::error::Failure;
use super::token::{Token, Tokens};
use super::{Limits, ShowTopic, StatementError};
use std::time::Duration;

const DEFAULT_LIMIT: usize = 20;
const DEFAULT_DURATION: Duration = Duration::from_secs(5);

/// A question for every replica.
#[derive(Debug, Clone)]
pub struct Survey {
    /// What it asks.
    pub subject: Subject,
    /// The maximum number of rows, over all replicas.
    pub limit: usize,
}

/// What a survey asks.
#[derive(Debug, Clone)]
pub enum Subject {
    /// `SHOW CLIENTS`.
    Clients,
    /// `SHOW HOT KEYS`, observed for this long.
    HotKeys(Duration),
    /// `SHOW HOT COMMANDS`, observed for this long.
    HotCommands(Duration),
    /// `SHOW SLOWLOG`.
    SlowLog,
    /// `SHOW SCRIPTS`.
    Scripts,
    /// `SHOW SCRIPT`, with the start of a SHA in lower case.
    Script(String),
}

/// Parses one statement. Returns `None` if it is not a survey.
///
/// # Errors
/// The survey is malformed, or the topic of `SHOW` is unknown.
pub fn parse(text: &[u8]) -> Result<Option<Survey>, StatementError> {
    survey(&mut Tokens::new(text, Limits::default())).map_err(|failure| failure.into_error(text))
}

fn survey(tokens: &mut Tokens<'_>) -> Result<Option<Survey>, Failure> {
    if !tokens.keyword("SHOW")? {
        return Ok(None);
    }
    let (subject, limit) = if tokens.keyword("CLIENTS")? {
        (Subject::Clients, limit(tokens, usize::MAX)?)
    } else if tokens.keyword("HOT")? {
        let subject = if tokens.keyword("KEYS")? {
            Subject::HotKeys
        } else {
            tokens.require_keyword("COMMANDS")?;
            Subject::HotCommands
        };
        (subject(duration(tokens)?), limit(tokens, DEFAULT_LIMIT)?)
    } else if tokens.keyword("SLOWLOG")? {
        (Subject::SlowLog, limit(tokens, DEFAULT_LIMIT)?)
    } else if tokens.keyword("SCRIPTS")? {
        (Subject::Scripts, limit(tokens, usize::MAX)?)
    } else if tokens.keyword("SCRIPT")? {
        let (sha, _) = tokens.text("a SHA in single quotes", "SHA", 40)?;
        (Subject::Script(String::from_utf8_lossy(&sha).to_ascii_lowercase()), usize::MAX)
    } else {
        for topic in ShowTopic::ALL {
            if tokens.keyword(topic.keyword().split(' ').next().unwrap_or_default())? {
                return Ok(None);
            }
        }
        return Err(tokens.unexpected());
    };
    tokens.symbol(";")?;
    tokens.require("the end", |token| (*token == Token::End).then_some(()))?;
    Ok(Some(Survey { subject, limit }))
}

fn duration(tokens: &mut Tokens<'_>) -> Result<Duration, Failure> {
    if !tokens.keyword("FOR")? {
        return Ok(DEFAULT_DURATION);
    }
    let (text, offset) = tokens.number("a duration such as 5s")?;
    match text.strip_suffix(['s', 'S']).map(str::parse) {
        Some(Ok(seconds @ 1..=600)) => Ok(Duration::from_secs(seconds)),
        _ => Err(Failure::new(offset, "FOR takes whole seconds, from 1s to 600s")),
    }
}

fn limit(tokens: &mut Tokens<'_>, default: usize) -> Result<usize, Failure> {
    if !tokens.keyword("LIMIT")? {
        return Ok(default);
    }
    let (text, offset) = tokens.number("a number")?;
    text.parse().map_err(|_| Failure::new(offset, "LIMIT must be a number of rows"))
}
