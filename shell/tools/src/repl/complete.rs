//! Completion of keywords, Redis commands, dot commands, keys and tables.

use super::dot::DOT_COMMANDS;
use super::keys::Wanted;
use super::render::Mode;
use super::split::STATEMENT_KEYWORDS;
use super::syntax::{self, INNER_KEYWORDS, Kind, Language, QUERY_KEYWORDS, Token};
use bytes::Bytes;
use skink_commands::key::ValueType;
use skink_protocol::redis::table;
use skink_protocol::resp::split_inline;
use skink_protocol::statement::{Literal, is_printable};

/// Returns some of the keys, or of their parts, that start with a prefix.
pub type KeySource<'a> = &'a dyn Fn(&[u8], Wanted) -> Vec<Vec<u8>>;

/// Returns the offset of the token at the end of `text`, and the texts that may replace it. Returns `None` where
/// nothing is ever completed, as in a value or a comment.
pub fn completions(text: &str, keys: KeySource<'_>) -> Option<(usize, Vec<String>)> {
    let tokens = syntax::tokens(text);
    let mut unit = tokens.rsplit(|token| token.kind == Kind::End).next().unwrap_or_default().to_vec();
    let typed = unit.pop_if(|last| last.end() == text.len() && last.kind != Kind::Symbol);
    let typed = typed.unwrap_or(Token { start: text.len(), text: "", kind: Kind::Word });
    if !matches!(typed.kind, Kind::Keyword | Kind::Word | Kind::Number | Kind::OpenText) {
        return None;
    }
    unit.retain(|token| token.kind != Kind::Comment);
    let candidates = match unit.first().map(|first| syntax::language(first.text)) {
        None if typed.text.is_empty() => return None,
        None => matching(&typed, first_words().chain(DOT_COMMANDS)),
        Some(Language::Statement) if is_sql(&unit) => in_query(&unit, &typed, keys)?,
        Some(Language::Statement) => in_statement(&unit, &typed, keys)?,
        Some(Language::Command) => in_command(&unit, &typed, keys)?,
        Some(Language::Dot) => in_dot_command(&unit, &typed)?,
    };
    Some((typed.start, candidates))
}

/// Returns whether the tokens after these belong to a query, or to the table or the conditions of a change.
fn is_sql(unit: &[Token<'_>]) -> bool {
    let has_conditions = unit.iter().skip(2).any(|token| token.is_any(&["WHERE"]));
    unit.iter().any(Token::starts_query)
        || matches!(unit, [first, second, ..] if first.is_any(&["DELETE"]) && second.is_any(&["FROM"]))
        || matches!(unit, [first, ..] if first.is_any(&["UPDATE"]) && has_conditions)
}

fn first_words() -> impl Iterator<Item = &'static str> {
    STATEMENT_KEYWORDS.into_iter().chain(table::all().map(|command| command.name))
}

/// Returns the words that start with `typed`: in lower case if it is, and otherwise in capitals.
fn matching(typed: &Token<'_>, words: impl IntoIterator<Item = &'static str>) -> Vec<String> {
    let start = typed.text.to_ascii_lowercase();
    let in_lower_case = !start.is_empty() && start == typed.text;
    let words = words.into_iter().map(str::to_ascii_lowercase).filter(|word| word.starts_with(&start));
    let written = |word: String| if in_lower_case || word.starts_with('.') { word } else { word.to_ascii_uppercase() };
    let mut words: Vec<String> = words.map(written).collect();
    words.sort_unstable();
    words.dedup();
    words
}

/// This and the next three functions return the candidates for `typed`, the token at the cursor. `unit` has the tokens
/// before it, from the start of its query, statement, Redis command or dot command.
fn in_query(unit: &[Token<'_>], typed: &Token<'_>, keys: KeySource<'_>) -> Option<Vec<String>> {
    let functions = ValueType::COLLECTIONS.map(ValueType::name);
    let is_table = matches!(unit, [.., last] if last.is_any(&["FROM", "JOIN"]))
        || matches!(unit, [only] if only.is_any(&["DESCRIBE"]));
    let is_argument = matches!(unit, [.., function, last] if function.is_any(&functions) && last.is_any(&["("]));
    let prefix = typed.text.get(1..).unwrap_or_default().replace("''", "'");
    // A part is the start of some keys, up to the next colon. As a table it becomes a pattern, such as `'user:%'`.
    let patterns = || {
        let pattern = |part: &Vec<u8>| {
            let is_prefix = part.ends_with(b":") && !is_argument;
            // The key of a collection is completed part by part, so its quote stays open.
            let is_open = part.ends_with(b":") && is_argument && part.len() > prefix.len();
            let text = Literal(&[&part[..], if is_prefix { &b"%"[..] } else { b"" }].concat()).to_string();
            if is_open { text[..text.len() - 1].to_string() } else { text }
        };
        let mut parts = keys(prefix.as_bytes(), Wanted::Parts);
        if prefix.ends_with(':') && !is_argument && !parts.is_empty() {
            parts.retain(|part| part.ends_with(b":") && part.len() > prefix.len());
            parts.insert(0, prefix.clone().into());
        }
        Vec::from_iter(parts.iter().map(pattern))
    };
    let named = |start: &str| {
        let names = functions.iter().map(|name| format!("{name}(")).chain(["keys", "queues"].map(String::from));
        Vec::from_iter(names.filter(|name| name.starts_with(&start.to_ascii_lowercase())))
    };
    Some(match typed.kind {
        Kind::OpenText if (is_table || is_argument) && typed.text.starts_with('\'') => patterns(),
        Kind::OpenText | Kind::Number => return None,
        _ if is_table && typed.text.is_empty() => [patterns(), named("")].concat(),
        _ if is_table => named(typed.text),
        _ if typed.text.is_empty() => return None,
        _ => matching(typed, INNER_KEYWORDS.into_iter().chain(QUERY_KEYWORDS)),
    })
}

fn in_statement(unit: &[Token<'_>], typed: &Token<'_>, keys: KeySource<'_>) -> Option<Vec<String>> {
    let previous = unit.last()?;
    // What a comparison starts with: `KEY` or a field.
    let subject = match unit {
        [.., subject, between, _, and] if between.is_any(&["BETWEEN"]) && and.is_any(&["AND"]) => Some(subject),
        [before @ .., last] if last.is_any(&["=", "<", ">", "BETWEEN"]) => {
            before.iter().rfind(|token| token.kind != Kind::Symbol)
        }
        _ => None,
    };
    let takes_key = previous.is_any(&["CREATE", "READ", "STALE", "UPDATE", "UPSERT", "DELETE", "INCREMENT"])
        || previous.is_any(&[",", "FROM"])
        || subject.is_some_and(|subject| subject.is_any(&["KEY"]));
    // Only fields and values follow `SET`.
    let takes_key = takes_key && (previous.is_any(&["FROM"]) || !unit.iter().any(|token| token.is_any(&["SET"])));
    Some(match typed.kind {
        Kind::OpenText | Kind::Word if takes_key && (typed.text.is_empty() || typed.text.starts_with('\'')) => {
            let prefix = typed.text.get(1..).unwrap_or_default().replace("''", "'");
            keys(prefix.as_bytes(), Wanted::Keys).iter().map(|key| Literal(key).to_string()).collect()
        }
        Kind::OpenText | Kind::Number => return None,
        _ if previous.is_any(&["SHOW"]) => matching(typed, syntax::topics()),
        _ if previous.is_any(&["ERASE"]) => matching(typed, ["RESTORE POINTS"]),
        _ if previous.is_any(&["HOT"]) => matching(typed, ["COMMANDS", "KEYS"]),
        _ if previous.is_any(&["COMMANDS", "KEYS"]) => matching(typed, ["FOR", "LIMIT"]),
        _ if previous.is_any(&["EXPLAIN"]) => {
            let starts_query = |word: &&str| ["DESCRIBE", "SELECT", "VALUES", "WITH"].contains(word);
            matching(typed, STATEMENT_KEYWORDS.into_iter().filter(|word| !starts_query(word)))
        }
        _ if previous.is_any(&["IS"]) => matching(typed, ["NOT", "NULL"]),
        _ if previous.is_any(&["WHERE"]) => matching(typed, ["KEY"]),
        _ if matches!(unit, [.., order, _] if order.is_any(&["ORDER"])) => matching(typed, ["KEY", "SIZE"]),
        _ if typed.text.is_empty() => return None,
        _ => matching(typed, INNER_KEYWORDS),
    })
}

fn in_command(unit: &[Token<'_>], typed: &Token<'_>, keys: KeySource<'_>) -> Option<Vec<String>> {
    let command = table::lookup(unit.first()?.text.as_bytes())?;
    if unit.len() == 1 && !command.subcommands.is_empty() {
        return Some(matching(typed, syntax::subcommands(command.name)));
    }
    let position = i64::try_from(unit.len()).ok()?;
    let is_key = command.keys.iter().any(|keys| {
        position >= keys.first && (keys.last < 0 || position <= keys.last) && (position - keys.first) % keys.step == 0
    });
    if !is_key {
        return None;
    }
    let quote = typed.text.get(..1).filter(|_| typed.kind == Kind::OpenText).unwrap_or_default();
    let words = split_inline(&Bytes::from(format!("{}{quote}", typed.text)))?;
    let keys = keys(words.first().map_or(&[][..], |prefix| &prefix[..]), Wanted::Keys);
    // All candidates are quoted alike, so that they keep their common prefix.
    let is_bare = quote.is_empty() && keys.iter().all(|key| needs_no_quotes(key));
    Some(keys.iter().map(|key| if is_bare { String::from_utf8_lossy(key).into_owned() } else { quoted(key) }).collect())
}

fn in_dot_command(unit: &[Token<'_>], typed: &Token<'_>) -> Option<Vec<String>> {
    let [command] = unit else { return None };
    let choices = match command.text {
        ".help" => return Some(matching(typed, first_words())),
        ".at" => vec!["last", "now"],
        ".mode" => Mode::ALL.map(Mode::name).to_vec(),
        ".output" => vec!["stdout"],
        ".pager" | ".timing" => vec!["off", "on"],
        _ => return None,
    };
    Some(choices.into_iter().filter(|choice| choice.starts_with(typed.text)).map(str::to_string).collect())
}

/// Returns whether a key, as a bare argument, looks like no comment and holds no quote or space.
fn needs_no_quotes(key: &[u8]) -> bool {
    std::str::from_utf8(key).is_ok_and(|key| {
        !key.is_empty()
            && !key.starts_with("//")
            && !key.contains("--")
            && key.chars().all(|character| character.is_alphanumeric() || ":_.-/@{}+".contains(character))
    })
}

/// Writes a key as an argument of a Redis command, in double quotes.
fn quoted(key: &[u8]) -> String {
    let escaped = |bytes: &[u8]| bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<Vec<_>>().concat();
    let mut text = String::from('"');
    for chunk in key.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' | '\\' => text.extend(['\\', character]),
                _ if is_printable(character) => text.push(character),
                _ => text += &escaped(character.to_string().as_bytes()),
            }
        }
        text += &escaped(chunk.invalid());
    }
    text + "\""
}

#[cfg(test)]
mod tests {
    use super::{Bytes, Wanted, completions, split_inline};
    use crate::repl::mistakes::ambiguity;
    use proptest::prelude::{Strategy, any, prop, prop_assert_eq, prop_oneof, proptest};

    fn candidates(text: &str) -> Option<String> {
        let all: [&[u8]; 5] = [b"user:1", b"user:2", b"it's", b"a b", b"a\xff"];
        let keys = |prefix: &[u8], wanted| match wanted {
            Wanted::Parts if prefix == b"us" => vec![b"user:".to_vec()],
            _ => all.iter().filter(|key| key.starts_with(prefix)).map(|key| key.to_vec()).collect(),
        };
        completions(text, &keys).map(|(_, candidates)| candidates.join(" "))
    }

    #[test]
    fn completes_by_position() {
        for (text, expected) in [
            ("UPS", "UPSERT"),
            ("COUNT; getr", "getrange"),
            ("client setn", "setname"),
            ("SHOW REC", "RECOVERY"),
            ("SHOW HOT K", "KEYS"),
            ("EXPLAIN DE", "DELETE"),
            ("read /* x */\nwh", "where"),
            ("READ 'é' li", "like limit"),
            (".p", ".pager"),
            (".mode v", "vertical"),
            ("GET us", "user:1 user:2"),
            ("MSET a 1 'it", "\"it's\""),
            ("DEL x a", r#""a b" "a\xff""#),
            ("READ 'x', 'it''", "'it''s'"),
            ("DELETE WHERE KEY >= 'a", "'a b' X'61ff'"),
            ("READ name FROM 'us", "'user:1' 'user:2'"),
            ("DELETE age fr", "from"),
            ("UPDATE 'k' SE", "SET"),
            ("READ ORDER BY ", "KEY SIZE"),
            ("READ a WHERE KEY BETWEEN 'a' AND 'us", "'user:1' 'user:2'"),
            ("READ name, age wh", "where"),
            ("COUNT WHERE age IS ", "NOT NULL"),
            ("SELECT count(*) FROM 'us", "'user:%'"),
            ("DESCRIBE 'user:", "'user:%'"),
            ("SELECT 1 FROM keys JOIN z", "zset("),
            ("SELECT 1 FROM list('us", "'user:"),
            ("DELETE WHERE KEY IN (SELECT key FROM hash('user:", "'user:1' 'user:2'"),
            ("SELECT a FROM keys gr", "group"),
            ("SELECT * FROM q", "queues"),
            ("DELETE FROM 'us", "'user:%'"),
            ("UPDATE 'user:%' SET a = 1 WHERE b EXI", "EXISTS"),
            ("UPDATE 'user:1' EXP", "EXPIRE"),
            (".o", ".output"),
            ("GET none", ""),
        ] {
            assert_eq!(candidates(text).as_deref(), Some(expected), "{text}");
        }
        assert_eq!(candidates("UPDATE 'k' SET a = 1, 'us"), None);
        for condition in ["a >= 'us", "a<>'us", "a BETWEEN 'us", "a BETWEEN 'a' AND 'us", "KEY > 'a' AND 'us"] {
            assert_eq!(candidates(&format!("READ WHERE {condition}")), None, "{condition}");
        }
        for text in ["", "SET k us", "MSET a us", "UPSERT 'a' = 'us", "-- re", "READ 'a'", "UPSERT 'a' = 1 EXPIRE 1s"] {
            assert_eq!(candidates(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn completed_argument_is_exactly_the_key(
            key in prop_oneof![
                prop::collection::vec(any::<u8>(), 0..6),
                "[-a/#*é\"'\\\\; ]{0,4}".prop_map(String::into_bytes),
            ]
        ) {
            let (_, candidates) = completions("DEL ", &|_, _| vec![key.clone()]).unwrap();
            let line = format!("DEL {} x", candidates[0]);
            prop_assert_eq!(ambiguity(line.as_bytes()), None);
            prop_assert_eq!(&split_inline(&Bytes::from(line)).unwrap()[1][..], &key[..]);
        }
    }
}
