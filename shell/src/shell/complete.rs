//! Language support for the line editor: keyword completion.

use super::dot::DOT_COMMANDS;
use super::split::{Pending, STATEMENT_KEYWORDS, Splitter};
use rustyline::completion::Completer;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};
use skink_server::redis::table;

/// The topics of `SHOW`.
const TOPICS: [&str; 9] =
    ["ALARMS", "CHECKPOINTS", "CONFIG", "HISTORY", "RECOVERY", "REPLICAS", "RESTORABLE", "SEGMENTS", "STATUS"];
/// Keywords that appear inside statements.
const INNER_KEYWORDS: [&str; 14] = [
    "AND", "BETWEEN", "BY", "EXPIRE", "IF", "KEY", "LIKE", "LIMIT", "NEVER", "REVISION", "STALE", "TO", "VALUE",
    "WHERE",
];

/// The rustyline helper that completes input.
pub struct StatementHelper {
    /// The entry's lines before the one that is being edited.
    pub earlier: String,
}

impl Helper for StatementHelper {}
impl Highlighter for StatementHelper {}
impl Validator for StatementHelper {}

impl Hinter for StatementHelper {
    type Hint = String;
}

impl Completer for StatementHelper {
    type Candidate = String;

    fn complete(&self, line: &str, at: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(on_tab(&self.earlier, line.get(..at).unwrap_or_default()))
    }
}

/// Returns the offset in `before`, the line up to the cursor, from which Tab replaces it, and the candidates.
///
/// A pasted tab cannot be told from the key, so Tab inserts itself wherever valid input could contain one.
fn on_tab(earlier: &str, before: &str) -> (usize, Vec<String>) {
    let text = format!("{earlier}{before}");
    let (start, candidates) = completions(&text, text.len());
    let word = text.get(start..).unwrap_or_default();
    let mut splitter = Splitter::default();
    splitter.push(text.as_bytes());
    while splitter.next_unit().is_some() {}
    let takes_keyword = word.starts_with('.') || splitter.pending() == Some(Pending::Statement);
    let is_unit = text.get(..start).is_some_and(|rest| rest.ends_with(|last: char| last.is_ascii_digit()));
    let is_whole =
        table::lookup(word.as_bytes()).is_some() || candidates.iter().any(|it| it.eq_ignore_ascii_case(word));
    match start.checked_sub(earlier.len()) {
        Some(start) if takes_keyword && !is_unit && !is_whole && !candidates.is_empty() => (start, candidates),
        _ => (before.len(), vec!["\t".to_string()]),
    }
}

/// Returns the start of the word at the cursor, and its possible completions.
fn completions(line: &str, at: usize) -> (usize, Vec<String>) {
    let before = line.get(..at).unwrap_or_default();
    let start = before.rfind(|byte: char| !byte.is_ascii_alphabetic() && byte != '.').map_or(0, |place| place + 1);
    let start = if before.is_char_boundary(start) { start } else { at };
    let word = before.get(start..).unwrap_or_default();
    let in_string = before.matches('\'').count() % 2 == 1;
    let earlier = before.get(..start).unwrap_or_default().trim_end();
    let is_topic =
        earlier.to_ascii_uppercase().split(|byte: char| !byte.is_ascii_alphabetic()).next_back() == Some("SHOW");
    if word.is_empty() && !is_topic || in_string {
        return (at, Vec::new());
    }
    if word.starts_with('.') {
        let names = DOT_COMMANDS.iter().filter(|name| start == 0 && name.starts_with(word));
        return (start, names.map(|name| (*name).to_string()).collect());
    }
    let capitals = word.to_ascii_uppercase();
    let is_first = earlier.is_empty() || earlier.ends_with(';');
    // EXPLAIN is followed by a statement.
    let is_start = is_first || earlier.to_ascii_uppercase().ends_with("EXPLAIN");
    let starting = STATEMENT_KEYWORDS.iter().filter(|_| is_start);
    let inner = if is_topic { &TOPICS[..] } else { &INNER_KEYWORDS };
    let inner = inner.iter().filter(|_| !is_first);
    let matching = starting.chain(inner).filter(|keyword| keyword.starts_with(&capitals));
    // Complete in lower case if the user is typing in lower case.
    let in_small = !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase());
    let written = |keyword: &&str| if in_small { keyword.to_ascii_lowercase() } else { (*keyword).to_string() };
    (start, matching.map(written).collect())
}

#[cfg(test)]
mod tests {
    use super::{completions, on_tab};

    #[test]
    fn tab_is_kept_unless_it_completes_keyword() {
        for before in ["", "DEL", "DEL a", "read", "READ 'a", "-- re", "UPSERT 'a' = 'b' EXPIRE 1s", "SET k \"wh"] {
            assert_eq!(on_tab("", before), (before.len(), vec!["\t".to_string()]), "{before}");
        }
        assert_eq!(on_tab("READ\n", " wh"), (1, vec!["where".to_string()]));
        assert_eq!(on_tab("", ".re"), (0, vec![".read".to_string()]));
    }

    #[test]
    fn keywords_are_completed_outside_strings() {
        let at_end = |line: &str| completions(line, line.len());
        assert_eq!(at_end("RE"), (0, vec!["READ".to_string()]));
        assert_eq!(at_end("COUNT; co").1, ["commit", "count"]);
        assert_eq!(at_end("SHOW RE").1, ["RECOVERY", "REPLICAS"]);
        assert_eq!(at_end("READ 'a'; show ").1.len(), 7);
        assert_eq!(at_end("EXPLAIN DE").1, ["DELETE"]);
        assert_eq!(at_end("read wh"), (5, vec!["where".to_string()]));
        assert_eq!(at_end(".m"), (0, vec![".mode".to_string()]));
        assert_eq!(at_end("READ 'wh").1, Vec::<String>::new());
        assert_eq!(at_end("READ 'é' li").1, ["like", "limit"]);
        assert_eq!(at_end("é").1, Vec::<String>::new());
    }
}
