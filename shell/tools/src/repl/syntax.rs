//! Splits unfinished input into tokens, for highlighting and completion.
//!
//! It accepts any text, and nothing that runs depends on it. A *unit* is what the shell runs at a time: one statement,
//! Redis command or dot command.

use super::split::{STATEMENT_KEYWORDS, is_escape};
use skink_protocol::redis::table;
use skink_protocol::statement::ShowTopic;

/// Keywords that appear inside statements, other than the topics of `SHOW`.
pub const INNER_KEYWORDS: [&str; 25] = [
    "AND", "ASC", "BETWEEN", "BY", "DESC", "EXPIRE", "FROM", "HOLD", "IF", "IS", "KEY", "LIKE", "LIMIT", "NEVER",
    "NOT", "NULL", "ORDER", "RELEASE", "REVISION", "SET", "SIZE", "STALE", "TO", "VALUE", "WHERE",
];

/// The common keywords that only queries have.
pub const QUERY_KEYWORDS: [&str; 20] = [
    "AS",
    "CASE",
    "CAST",
    "DISTINCT",
    "ELSE",
    "END",
    "EXISTS",
    "GROUP",
    "HAVING",
    "IN",
    "JOIN",
    "LEFT",
    "OFFSET",
    "ON",
    "OR",
    "OVER",
    "PARTITION",
    "THEN",
    "UNION",
    "WHEN",
];

/// The kind of unit that a token belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Language {
    /// A statement.
    Statement,
    /// A Redis command.
    Command,
    /// A dot command.
    Dot,
}

/// What a token is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A keyword, or the name of a command or subcommand.
    Keyword,
    /// A number or a duration.
    Number,
    /// A string with both quotes.
    Text,
    /// A string that lacks its closing quote.
    OpenText,
    /// Any other word.
    Word,
    /// An operator, a parenthesis or a comma.
    Symbol,
    /// A comment.
    Comment,
    /// The semicolon or line end that ends a unit.
    End,
}

/// A piece of the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token<'a> {
    /// The offset of the token in the input, in bytes.
    pub start: usize,
    /// The token as typed.
    pub text: &'a str,
    /// What it is.
    pub kind: Kind,
}

impl Token<'_> {
    /// Returns the offset after the token.
    pub fn end(&self) -> usize {
        self.start + self.text.len()
    }

    /// Returns whether the tokens after this one belong to a query.
    pub fn starts_query(&self) -> bool {
        self.kind == Kind::Keyword && self.is_any(&["SELECT", "DESCRIBE"])
    }

    /// Returns whether the token is one of `words`, ignoring case.
    pub fn is_any(&self, words: &[&str]) -> bool {
        words.iter().any(|word| self.text.eq_ignore_ascii_case(word))
    }
}

/// Returns the language of a unit that starts with `text`.
pub fn language(text: &str) -> Language {
    let word = text.split(|character: char| !character.is_ascii_alphabetic()).next().unwrap_or_default();
    match STATEMENT_KEYWORDS.iter().any(|keyword| word.eq_ignore_ascii_case(keyword)) {
        true => Language::Statement,
        false if text.starts_with('.') => Language::Dot,
        false => Language::Command,
    }
}

/// Returns all tokens of `input`, without the spaces between them.
pub fn tokens(input: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    // The language of the current unit, its first token, and its number of tokens.
    let mut unit: Option<(Language, &str, usize)> = None;
    let mut rest = input;
    loop {
        let ends_with_line = unit.is_some_and(|(language, ..)| language != Language::Statement);
        rest = rest.trim_start_matches(|it: char| it.is_ascii_whitespace() && !(ends_with_line && it == '\n'));
        if rest.is_empty() {
            return tokens;
        }
        let language = unit.map_or_else(|| language(rest), |(language, ..)| language);
        let (len, kind) = next_token(rest, language);
        let mut token = Token { start: input.len() - rest.len(), text: rest.get(..len).unwrap_or(rest), kind };
        match kind {
            Kind::Comment => {}
            Kind::End => unit = None,
            _ => {
                let (_, first, count) = unit.get_or_insert((language, token.text, 0));
                if kind == Kind::Word {
                    token.kind = classify(&token, language, first, *count);
                }
                *count += 1;
            }
        }
        rest = input.get(token.end()..).unwrap_or_default();
        tokens.push(token);
    }
}

/// Returns the length in bytes, at least 1, and the kind of the token at the start of `text`.
fn next_token(text: &str, language: Language) -> (usize, Kind) {
    let until = |is_end: &dyn Fn(char) -> bool| text.find(is_end).unwrap_or(text.len());
    let is_statement = language == Language::Statement;
    match text.as_bytes() {
        [b';' | b'\n', ..] => (1, Kind::End),
        [b'#', ..] | [b'-', b'-', ..] | [b'/', b'/', ..] => (until(&|it| it == '\n'), Kind::Comment),
        [b'/', b'*', ..] => (block_comment_len(text.as_bytes()), Kind::Comment),
        [b'\'', ..] | [b'x' | b'X', b'\'', ..] if is_statement => statement_string(text),
        [quote @ (b'\'' | b'"'), ..] if !is_statement => command_string(text.as_bytes(), *quote),
        [b'=' | b',' | b'<' | b'>' | b'!' | b'(' | b')', ..] if is_statement => (1, Kind::Symbol),
        _ => {
            (until(&|it| it.is_ascii_whitespace() || it == ';' || is_statement && "=,<>!()'".contains(it)), Kind::Word)
        }
    }
}

fn block_comment_len(text: &[u8]) -> usize {
    let (mut at, mut depth) = (2, 1);
    while depth > 0 && at < text.len() {
        (at, depth) = match text.get(at..at + 2) {
            Some(b"/*") => (at + 2, depth + 1),
            Some(b"*/") => (at + 2, depth - 1),
            _ => (at + 1, depth),
        };
    }
    at
}

/// Scans a string in which two quotes stand for one.
fn statement_string(text: &str) -> (usize, Kind) {
    let mut quotes = text.match_indices('\'').map(|(at, _)| at).skip(1).peekable();
    while let Some(at) = quotes.next() {
        if quotes.next_if_eq(&(at + 1)).is_none() {
            return (at + 1, Kind::Text);
        }
    }
    (text.len(), Kind::OpenText)
}

/// Scans a string with backslash escapes, which cannot span lines.
fn command_string(text: &[u8], quote: u8) -> (usize, Kind) {
    let mut is_escaped = false;
    for (at, &byte) in text.iter().enumerate().skip(1) {
        match byte {
            b'\n' => return (at, Kind::OpenText),
            _ if byte == quote && !is_escaped => return (at + 1, Kind::Text),
            _ => is_escaped = is_escape(byte, quote, is_escaped),
        }
    }
    (text.len(), Kind::OpenText)
}

/// Returns the kind of a word at `position` in a unit that starts with `first`.
fn classify(word: &Token<'_>, language: Language, first: &str, position: usize) -> Kind {
    let is_keyword = match (language, position) {
        (Language::Statement, _) => {
            [&STATEMENT_KEYWORDS[..], &INNER_KEYWORDS, &QUERY_KEYWORDS, &topics()]
                .iter()
                .any(|words| word.is_any(words))
                || word.is_any(&["POINT", "POINTS", "RESTORE"])
        }
        (Language::Dot, _) => position == 0,
        (Language::Command, 0) => table::lookup(first.as_bytes()).is_some(),
        (Language::Command, _) => position == 1 && word.is_any(&subcommands(first)),
    };
    let digits = word.text.strip_prefix('-').unwrap_or(word.text);
    let is_number = digits.starts_with(|it: char| it.is_ascii_digit())
        && (language == Language::Statement || digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.'));
    match is_keyword {
        true => Kind::Keyword,
        false if is_number => Kind::Number,
        false => Kind::Word,
    }
}

/// Returns the topics of `SHOW`.
pub fn topics() -> Vec<&'static str> {
    ShowTopic::ALL.into_iter().map(ShowTopic::keyword).chain(["CLIENTS", "HOT", "SCRIPT"]).collect()
}

/// Returns the subcommands of a Redis command, in lower case.
pub fn subcommands(command: &str) -> Vec<&'static str> {
    let specs = table::lookup(command.as_bytes()).map_or(&[][..], |spec| spec.subcommands);
    specs.iter().filter_map(|spec| Some(spec.name.split_once('|')?.1)).collect()
}

/// Returns `line` with ANSI colors. `earlier` holds the entry's lines before it.
pub fn highlight(earlier: &str, line: &str) -> String {
    let text = format!("{earlier}{line}");
    let piece = |start: usize, end: usize| text.get(start..end).unwrap_or_default();
    let (mut colored, mut done) = (String::new(), earlier.len());
    for token in tokens(&text).iter().filter(|token| token.end() > earlier.len()) {
        // The terminal's own palette suits its background.
        let color = match token.kind {
            Kind::Keyword => "1;32",
            Kind::Text | Kind::OpenText => "33",
            Kind::Number => "36",
            Kind::Comment => "2",
            Kind::Word | Kind::Symbol | Kind::End => continue,
        };
        let start = token.start.max(done);
        colored.extend([piece(done, start), "\x1b[", color, "m", piece(start, token.end()), "\x1b[0m"]);
        done = token.end();
    }
    colored + piece(done, text.len())
}

#[cfg(test)]
mod tests {
    use super::highlight;
    use proptest::prelude::{prop_assert_eq, proptest};

    fn marked(earlier: &str, line: &str, marks: [&str; 5]) -> String {
        let codes = ["1;32", "33", "36", "2", "0"].into_iter().zip(marks);
        codes.fold(highlight(earlier, line), |text, (code, mark)| text.replace(&format!("\x1b[{code}m"), mark))
    }

    #[test]
    fn colors_follow_each_language() {
        for (earlier, line, expected) in [
            ("", "upsert 'it''s'=5 EXPIRE 1s; -- get", "K(upsert) T('it''s')=N(5) K(EXPIRE) N(1s); C(-- get)"),
            ("", r#"SET key "a\"b" 1s 1; client id"#, r#"K(SET) key T("a\"b") 1s N(1); K(client) K(id)"#),
            ("GET a\nREAD 'a\n", "where', X'00' /* a /* b */ c", "T(where'), T(X'00') C(/* a /* b */ c)"),
            ("", "READ a FROM 'k'; UPDATE 'k' SET a=1", "K(READ) a K(FROM) T('k'); K(UPDATE) T('k') K(SET) a=N(1)"),
            ("", "GETT where\n.mode csv", "GETT where\nK(.mode) csv"),
        ] {
            assert_eq!(marked(earlier, line, ["K(", "T(", "N(", "C(", ")"]), expected);
        }
    }

    proptest! {
        #[test]
        fn colors_leave_text_unchanged(
            earlier in "(READ|GET|[ \n'\"\\\\;#/*é1=xX.-]){0,12}",
            line in "(READ|GET|[ \t\r\n'\"\\\\;#/*é1=xX.-]){0,20}",
        ) {
            prop_assert_eq!(marked(&earlier, &line, [""; 5]), line);
        }
    }
}
