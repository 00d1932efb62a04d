//! Recognizes input that would not do what its author meant: comments that a command would take for arguments,
//! characters from word processors, and SQL. It also names the commands that need a confirmation, and has `parse_all`,
//! the shell's parser of statements without limits on their size.

use super::split::{STATEMENT_KEYWORDS, Unit, is_escape};
use bytes::Bytes;
use skink_commands::command::{Action, Command, DatabaseCommand, RangeQuery};
use skink_protocol::redis::table;
use skink_protocol::resp::split_inline;
use skink_protocol::statement::{Limits, Statement, StatementError, is_printable, parse_script};

const ERASES_POINTS: &str = "removes all restore points, so that no earlier mistake can be undone";
const USE_HINT: &str =
    "the databases are numbered 0 to 15; .use N switches to one, and INFO keyspace counts their keys";

/// Hints for SQL, by its first words. `_` stands for any word.
const SQL_HINTS: [(&[&str], &str); 20] = [
    (&["DROP RESTORE"], "ERASE RESTORE POINTS; removes all restore points"),
    (&["UNDO"], "leave the shell, and run skink undo; to look at the old data first, type .at last"),
    (&["COUNT (", "COUNT *"], "count keys with COUNT; or SELECT count(*) FROM 'prefix%';"),
    (&["SHOW TABLES"], ".tables lists the prefixes of the keys, each of which is a table"),
    (&["SHOW KEYS"], "list keys with SELECT * FROM keys LIMIT 20; or their prefixes with .tables"),
    (&["SHOW COLUMNS"], "DESCRIBE 'user:%'; shows the columns of a table"),
    (&["USE", "SHOW DATABASES", "CREATE DATABASE"], USE_HINT),
    (&["INSERT", "REPLACE", "UPSERT INTO"], "write a key with CREATE 'key' = 'value'; or CREATE 'key' SET field = 1;"),
    (&["UPDATE _ SET _ = NULL"], "remove a field with DELETE field FROM 'key';"),
    (&["UPDATE _ SET"], "write UPDATE 'key' SET field = 1; or UPDATE 'user:%' SET field = 1 WHERE ...;"),
    (&["DELETE FROM", "DELETE *"], "write DELETE 'a', 'b'; or DELETE FROM 'user:%' WHERE ...;"),
    (&["DEL FROM _"], "delete keys with DELETE 'a', 'b'; quote 'FROM' if it is a key"),
    (&["DEL WHERE _", "UNLINK WHERE _"], "delete a range with DELETE WHERE KEY ..; quote 'WHERE' if it is a key"),
    (&["DROP", "TRUNCATE"], "DELETE WHERE KEY LIKE 'prefix%'; deletes keys, and FLUSHDB empties a database"),
    (&["CREATE TABLE", "CREATE INDEX", "ALTER"], "there is no schema; try CREATE 'key' = 'value';"),
    (&["START", "BEGIN TRANSACTION", "BEGIN WORK"], "a transaction is BEGIN; ...; COMMIT;"),
    (&["SET _ = _"], "write SET key value, or UPSERT 'key' = 'value';"),
    (&["SET NAMES UTF8", "SET NAMES UTF8MB4"], "keys and values are bytes, so there is no character set to choose"),
    (&["EXPLAIN SELECT", "EXPLAIN QUERY", "EXPLAIN WITH"], "EXPLAIN takes statements such as READ, but no queries"),
    (&["\\"], "the shell's own commands start with a dot; type .help for a list"),
];

/// Returns a hint if `text` starts like SQL that is not valid here.
pub fn sql_hint(text: &[u8]) -> Option<&'static str> {
    // No pattern has more than four words.
    let start = String::from_utf8_lossy(text.get(..256).unwrap_or(text)).to_ascii_uppercase();
    let spaced = start.replacen("COUNT(", "COUNT ( ", 1).replacen('\\', "\\ ", usize::from(start.starts_with('\\')));
    let words: Vec<&str> = spaced.split_ascii_whitespace().map(|word| word.trim_end_matches(';')).collect();
    // These resemble a pattern, but are valid: a `SET` of the value `=` with an option, and `UPDATE 'key' SET`.
    let is_valid = match words.as_slice() {
        ["SET", _, "=", option, ..] => {
            ["NX", "XX", "IFEQ", "IFNE", "GET", "EX", "PX", "EXAT", "PXAT", "KEEPTTL"].contains(option)
        }
        ["UPDATE", key, ..] => key.contains('\''),
        _ => false,
    };
    // Spaces inside a quoted key would shift the words.
    let has_quoted_key = words.first() == Some(&"SET") && words.get(1).is_some_and(|key| key.contains(['\'', '"']));
    let matches = |pattern: &&str| {
        let mut expected = pattern.split(' ').enumerate();
        expected.all(|(at, expected)| words.get(at).is_some_and(|word| expected == "_" || expected == *word))
    };
    let hint = SQL_HINTS.iter().find(|(patterns, _)| patterns.iter().any(matches));
    hint.filter(|_| !is_valid && !has_quoted_key).map(|(_, hint)| *hint)
}

/// Returns the command or keyword that an unknown first word was most likely meant to be.
pub fn nearest_command(word: &[u8]) -> Option<String> {
    let word = std::str::from_utf8(word).ok().filter(|word| (3..32).contains(&word.len()))?.to_ascii_uppercase();
    let names = STATEMENT_KEYWORDS.into_iter().chain(table::all().map(|it| it.name)).map(str::to_ascii_uppercase);
    let near = names.filter(|name| strsim::osa_distance(&word, name) == 1);
    // Of several, prefer one that starts alike.
    near.min_by_key(|name| (name.as_bytes()[0] != word.as_bytes()[0], name.len()))
}

/// Returns an error if the server would take a comment, a second command or an invisible character for arguments.
pub fn ambiguity(command: &[u8]) -> Option<String> {
    let (mut quote, mut is_escaped, mut previous, mut has_opener) = (None, false, b' ', false);
    for (at, &byte) in command.iter().enumerate() {
        let rest = command.get(at..).unwrap_or_default();
        if quote.is_none() {
            let starts_word = previous.is_ascii_whitespace();
            has_opener |= rest.starts_with(b"/*");
            let marker = match rest {
                [b';', ..] => {
                    let advice = "put a space after a ; that ends a command, or quote an argument that contains one";
                    return Some(format!("ERR {advice}"));
                }
                [b'#', ..] if starts_word => Some("#"),
                [b'/', b'/', ..] if starts_word => Some("//"),
                [b'/', b'*', ..] if starts_word => Some("/*"),
                [b'-', b'-', ..] if starts_word => Some("--"),
                // These catch a comment that touches the word before it. Patterns such as `a/*/b` remain valid.
                [b'-', b'-', b' ', ..] => Some("--"),
                [b'*', b'/'] | [b'*', b'/', b' ', ..] if has_opener && previous != b'/' => Some("/*"),
                _ => None,
            };
            if let Some(marker) = marker {
                let advice = "end the command with ; and a space before a comment, or quote an argument that contains";
                return Some(format!("ERR {advice} {marker}"));
            }
            if let Some(hint) = lookalike_at(rest, starts_word) {
                return Some(format!("ERR {hint}, or quote the argument"));
            }
        }
        match (quote, byte) {
            (None, b'\'' | b'"') => quote = Some(byte),
            (Some(open), _) if byte == open && !is_escaped => quote = None,
            _ => {}
        }
        (is_escaped, previous) = (quote.is_some_and(|quote| is_escape(byte, quote, is_escaped)), byte);
    }
    None
}

/// Returns a hint if the word at the start of `text` contains a character that only looks like ASCII.
pub fn lookalike(text: &[u8]) -> Option<String> {
    let word = text.iter().take_while(|byte| !byte.is_ascii_whitespace() && **byte != b'\'');
    (0..word.count()).find_map(|at| lookalike_at(text.get(at..)?, at == 0))
}

fn lookalike_at(text: &[u8], starts_word: bool) -> Option<String> {
    text.first().filter(|byte| !byte.is_ascii())?;
    let character = text.get(..4).unwrap_or(text).utf8_chunks().next()?.valid().chars().next()?;
    let (what, advice) = match character {
        '‘' | '’' | '“' | '”' | '„' if starts_word => ("a typographic quote", "replace it with '"),
        '–' | '—' if starts_word => ("a typographic dash", "replace it with - or --"),
        _ if character.is_whitespace() => ("a special space", "replace it with a plain one"),
        // Joiners are part of ordinary words in some scripts, and of emoji.
        '\u{200c}' | '\u{200d}' => return None,
        _ if !is_printable(character) => ("an invisible character", "remove it"),
        _ => return None,
    };
    Some(format!("U+{:04X} is {what}; {advice}", u32::from(character)))
}

/// Describes the effect of a unit that destroys redundancy, or keys that it does not name, to follow "This".
pub fn destructive_effect(unit: &Unit) -> Option<&'static str> {
    match unit {
        Unit::Statement(text) => effect_of_statements(text),
        Unit::Command(line) => effect_of_command(line),
        Unit::Dot(_) | Unit::UnclosedComment => None,
    }
}

/// Returns limits that accept statements of any size; only the server knows its own.
pub fn no_limits() -> Limits {
    Limits { max_text_len: usize::MAX, max_value_len: usize::MAX, ..Limits::default() }
}

/// Parses statements of any size.
///
/// # Errors
/// Returns the first syntax error.
pub fn parse_all(text: &[u8]) -> Result<Vec<Statement>, StatementError> {
    parse_script(text, no_limits())
}

/// Returns the range of each `DELETE WHERE` in a text.
pub fn deleted_ranges(text: &[u8]) -> Vec<RangeQuery> {
    let statements = parse_all(text).unwrap_or_default();
    let parts = statements.iter().flat_map(|statement| match statement {
        Statement::Command { command, .. } => command.parts(),
        _ => &[],
    });
    let range = |part: &Command| match &part.action {
        Action::Database(DatabaseCommand::DeleteRange(query)) => Some(query.clone()),
        _ => None,
    };
    parts.filter_map(range).collect()
}

fn effect_of_statements(text: &[u8]) -> Option<&'static str> {
    if matches!(parse_all(text).as_deref(), Ok([Statement::ErasePoints])) {
        return Some(ERASES_POINTS);
    }
    (!deleted_ranges(text).is_empty()).then_some("deletes the keys that match")
}

fn effect_of_command(command: &[u8]) -> Option<&'static str> {
    let words = split_inline(&Bytes::copy_from_slice(command))?;
    let is = |at: usize, name: &str| words.get(at).is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    if is(0, "FLUSHALL") {
        Some("deletes every key in all databases")
    } else if is(0, "FLUSHDB") {
        Some("deletes every key in the selected database")
    } else if is(0, "REPLICA") && is(1, "REMOVE") {
        Some("removes a replica from the cluster")
    } else if is(0, "RESTOREPOINT") && is(1, "ERASE") {
        Some(ERASES_POINTS)
    } else if is(0, "STATEMENT") {
        effect_of_statements(words.last()?)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::{ambiguity, effect_of_command, lookalike, sql_hint};

    #[test]
    fn unquoted_semicolon_comment_or_lookalike_is_ambiguous() {
        for rest in [
            ";GET b",
            " -- b",
            " --b",
            "-- b",
            " #b",
            " // b",
            " /*b",
            "/* b */",
            "\u{a0}# b",
            " — b",
            r" '\\' b' # c",
            " “b c”",
        ] {
            assert!(ambiguity(format!("DEL a{rest}").as_bytes()).is_some(), "{rest}");
        }
        for rest in
            ["'a;b'", "\"a\\\"; --\"", "a--b -1", "'--' '#' '\u{a0}'", "a#b http://c", "a/* a/*/b a/*/", "l’été"]
        {
            assert_eq!(ambiguity(format!("DEL {rest}").as_bytes()), None, "{rest}");
        }
        assert!(lookalike("UPSERT\u{a0}'a'".as_bytes()).unwrap().starts_with("U+00A0 "));
    }

    #[test]
    fn valid_commands_are_not_taken_for_sql() {
        for text in ["show tables;", "DEL FROM t", "SET a = 1", "count(*);", "\\dt", "SET NAMES utf8"] {
            assert!(sql_hint(text.as_bytes()).is_some(), "{text}");
        }
        for text in [
            "SELECT 1",
            "DEL from",
            "DEL 'FROM' t",
            "SET a =",
            "SET a = EX 1",
            "SET 'a = b' c",
            "SET names x",
            "",
            "UPDATE 'k' SET a = b",
        ] {
            assert_eq!(sql_hint(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn quoting_does_not_hide_destructive_commands() {
        for (text, expected) in [
            ("\"flushall\" ASYNC", true),
            ("replica REMOVE 2", true),
            ("GET FLUSHALL", false),
            ("STATEMENT \"COUNT; DELETE WHERE KEY > ''\"", true),
            ("STATEMENT \"EXPLAIN DELETE WHERE KEY > ''\"", false),
        ] {
            assert_eq!(effect_of_command(text.as_bytes()).is_some(), expected, "{text}");
        }
    }
}
