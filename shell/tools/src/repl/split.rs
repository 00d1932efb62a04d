//! Splits streaming input into units that run one at a time.
//!
//! | starts with | unit | ends at |
//! | --- | --- | --- |
//! | a statement keyword | a statement | `;` outside quotes and comments |
//! | `SELECT` and one integer | the Redis command | the end of the line |
//! | `.` | a dot command | the end of the line |
//! | any other word | a Redis command | the end of the line, or a `;` followed by whitespace |
//!
//! ```text
//! Between --word--> Word --keyword--> Statement <--> Quoted, Name
//!    ^               \----other-----> Command   <--> CommandQuoted
//!    +-------------------------- end of the unit --------------------------+
//! ```
//!
//! `--`, `#` and `//` comments end with their line, and `/* */` comments nest. They are replaced with spaces, so the
//! server need not know them. A command keeps its comment, which might be meant as arguments, and is rejected later.
//! Lines end with LF, CRLF or CR. A byte order mark before a unit is skipped.
//!
//! The input is scanned in a single pass. The server validates the syntax.

/// Words that statements start with.
pub const STATEMENT_KEYWORDS: [&str; 20] = [
    "BACKUP",
    "BEGIN",
    "CHECKPOINT",
    "COMMIT",
    "COMPACT",
    "COUNT",
    "CREATE",
    "DELETE",
    "DESCRIBE",
    "ERASE",
    "EXPLAIN",
    "INCREMENT",
    "READ",
    "ROLLBACK",
    "SELECT",
    "SHOW",
    "UPDATE",
    "UPSERT",
    "VALUES",
    "WITH",
];

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// A piece of input that runs as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unit {
    /// A statement.
    Statement(Vec<u8>),
    /// A Redis command.
    Command(Vec<u8>),
    /// A dot command, handled by the shell.
    Dot(Vec<u8>),
    /// The input ended inside a `/*` comment, which is an error.
    UnclosedComment,
}

/// What the input so far leaves unfinished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pending {
    /// A statement, or the first word of a unit.
    Statement,
    /// The line of a Redis command or dot command.
    Command,
    /// A string in a statement.
    Quote,
    /// A comment.
    Comment,
}

/// An incremental splitter of input into units.
#[derive(Debug, Default)]
pub struct Splitter {
    text: Vec<u8>,
    /// Offset of the next byte to scan.
    at: usize,
    /// The byte before it, as it was in the input.
    previous: u8,
    place: Place,
    comment: Option<Comment>,
    /// Offset of the current unit, once its first byte has been seen.
    start: Option<usize>,
    /// Number of line ends before `at`.
    line_ends: usize,
    /// Number of line ends before the current unit or comment.
    line_ends_before_unit: usize,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Place {
    /// Before a unit.
    #[default]
    Between,
    /// In the first word, which starts at this offset.
    Word(usize),
    Statement,
    Quoted,
    /// In a quoted name, which this byte ends.
    Name(u8),
    Command,
    CommandQuoted {
        quote: u8,
        escaped: bool,
    },
    Dot,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Comment {
    Line,
    Block { depth: usize },
}

impl Splitter {
    /// Appends input.
    pub fn push(&mut self, text: &[u8]) {
        self.text.extend_from_slice(text);
    }

    /// Returns the number of buffered bytes.
    pub fn held(&self) -> usize {
        self.text.len()
    }

    /// Returns the first line, from 1, of the unit that was just returned or is being scanned.
    pub fn line(&self) -> usize {
        self.line_ends_before_unit + 1
    }

    /// Returns what the scanned input ends inside of, if anything.
    pub fn pending(&self) -> Option<Pending> {
        Some(match self.place {
            _ if self.comment.is_some() => Pending::Comment,
            Place::Between => return None,
            Place::Word(_) | Place::Statement => Pending::Statement,
            Place::Quoted | Place::Name(_) => Pending::Quote,
            Place::Command | Place::CommandQuoted { .. } | Place::Dot => Pending::Command,
        })
    }

    /// Returns the next complete unit.
    pub fn next_unit(&mut self) -> Option<Unit> {
        loop {
            if self.start.is_none() && self.comment.is_none() {
                self.line_ends_before_unit = self.line_ends;
            }
            self.skip_plain_text();
            let byte = match self.rest() {
                // The meaning of these bytes depends on those that have not arrived yet.
                [] | [b'-' | b'/' | b'*' | 0xef] | [b'/', b'*'] | [0xef, 0xbb] => break,
                [byte, ..] => *byte,
            };
            // The byte after a word triggers its classification, and is then scanned in the new state.
            if let Place::Word(start) = self.place
                && !byte.is_ascii_alphabetic()
            {
                self.classify(start);
            }
            if !self.skip_comment()
                && let Some(unit) = self.scan(byte)
            {
                return Some(unit);
            }
        }
        if self.start.is_none() {
            self.text.drain(..self.at);
            self.at = 0;
        }
        None
    }

    /// Like [`Splitter::next_unit`], but after the end of the input, which also ends the last unit.
    pub fn finish(&mut self) -> Option<Unit> {
        self.push(b"\n");
        self.next_unit().or_else(|| {
            let text = self.take();
            self.comment.take().map(|_| Unit::UnclosedComment).or(text.map(Unit::Statement))
        })
    }

    fn rest(&self) -> &[u8] {
        self.text.get(self.at..).unwrap_or_default()
    }

    /// Moves past `len` bytes. With `blank`, it replaces those other than line ends with spaces.
    fn advance(&mut self, len: usize, blank: bool) {
        for byte in self.text.iter_mut().skip(self.at).take(len) {
            self.line_ends += usize::from(*byte == b'\r' || *byte == b'\n' && self.previous != b'\r');
            self.previous = *byte;
            if blank && !matches!(byte, b'\r' | b'\n') {
                *byte = b' ';
            }
        }
        self.at += len;
    }

    /// Moves past letters and digits where they cannot change the state, which is most of a large value.
    fn skip_plain_text(&mut self) {
        if self.comment.is_none() && matches!(self.place, Place::Statement | Place::Quoted | Place::Command) {
            while let [byte @ (b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9'), ..] = *self.rest() {
                (self.at, self.previous) = (self.at + 1, byte);
            }
        }
    }

    /// Moves past the next byte or delimiter if it belongs to a comment, and returns whether it did.
    fn skip_comment(&mut self) -> bool {
        let is_spaced = self.previous.is_ascii_whitespace();
        let (comment, len) = match (self.comment, self.place, self.rest()) {
            (Some(Comment::Line), _, [b'\r' | b'\n', ..]) => (None, 1),
            (Some(Comment::Block { depth: 1 }), _, [b'*', b'/', ..]) => (None, 2),
            (Some(Comment::Block { depth }), _, [b'*', b'/', ..]) => (Some(Comment::Block { depth: depth - 1 }), 2),
            (Some(Comment::Block { depth }), _, [b'/', b'*', ..]) => (Some(Comment::Block { depth: depth + 1 }), 2),
            (Some(comment), _, _) => (Some(comment), 1),
            (None, Place::Between, rest) if rest.starts_with(BYTE_ORDER_MARK) => (None, BYTE_ORDER_MARK.len()),
            (None, Place::Between | Place::Statement, [b'/', b'*', ..]) => (Some(Comment::Block { depth: 1 }), 2),
            (None, Place::Between | Place::Statement, [b'-', b'-', ..])
            | (None, Place::Between, [b'#', ..] | [b'/', b'/', ..]) => (Some(Comment::Line), 1),
            (None, Place::Statement, [b'#', ..] | [b'/', b'/', ..]) if is_spaced || self.previous == b'\'' => {
                (Some(Comment::Line), 1)
            }
            // The later lines of a command's comment must not run as commands.
            (None, Place::Command, [b'/', b'*', ..]) if is_spaced => (Some(Comment::Block { depth: 1 }), 2),
            _ => return false,
        };
        self.comment = comment;
        self.advance(len, self.place != Place::Command);
        true
    }

    /// Scans one byte outside comments, and returns the unit that it ends.
    fn scan(&mut self, byte: u8) -> Option<Unit> {
        if self.place == Place::Between && byte != b';' && !byte.is_ascii_whitespace() {
            self.start = Some(self.at);
            self.place = self.first_place(byte);
        }
        let previous = self.previous;
        self.advance(1, false);
        match (self.place, byte) {
            (Place::Statement, b'\'') => self.place = Place::Quoted,
            (Place::Statement, quote @ (b'"' | b'`')) => self.place = Place::Name(quote),
            (Place::Statement, b'[') => self.place = Place::Name(b']'),
            (Place::Statement, b';') => return self.take().map(Unit::Statement),
            (Place::Statement, b'\r' | b'\n')
                if self.start.is_some_and(|it| selects_database(&self.text[it..self.at])) =>
            {
                return self.take().map(Unit::Command);
            }
            (Place::Quoted, b'\'') | (Place::Name(_), b'\r' | b'\n') => self.place = Place::Statement,
            (Place::Name(end), byte) if byte == end => self.place = Place::Statement,
            (Place::Command | Place::CommandQuoted { .. }, b'\r' | b'\n') => return self.take().map(command),
            (Place::Command, byte) if byte.is_ascii_whitespace() && previous == b';' => {
                return self.take().map(command);
            }
            (Place::Command, quote @ (b'\'' | b'"')) => self.place = Place::CommandQuoted { quote, escaped: false },
            (Place::CommandQuoted { quote, escaped }, byte) => {
                self.place = if byte == quote && !escaped {
                    Place::Command
                } else {
                    Place::CommandQuoted { quote, escaped: is_escape(byte, quote, escaped) }
                };
            }
            (Place::Dot, b'\r' | b'\n') => return self.take().map(Unit::Dot),
            _ => {}
        }
        None
    }

    /// Returns the initial state for a unit that starts with `byte`.
    fn first_place(&self, byte: u8) -> Place {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' => Place::Word(self.at),
            b'.' => Place::Dot,
            _ => Place::Command,
        }
    }

    /// Determines the kind of a unit from its first word.
    fn classify(&mut self, start: usize) {
        let word = self.text.get(start..self.at).unwrap_or_default().to_ascii_uppercase();
        // SQL's START is a syntax error, but it opens a transaction like BEGIN.
        self.place = if is_statement_keyword(&word) || word == b"START" || word == b"DESC" {
            Place::Statement
        } else {
            Place::Command
        };
    }

    /// Removes the current unit from the buffer and returns its text.
    fn take(&mut self) -> Option<Vec<u8>> {
        let start = self.start.take()?;
        let unit = self.text.get(start..self.at).unwrap_or_default().trim_ascii().to_vec();
        self.text.drain(..self.at);
        (self.at, self.place) = (0, Place::Between);
        Some(unit)
    }
}

/// Returns whether a statement can start with the upper-case `word`.
fn is_statement_keyword(word: &[u8]) -> bool {
    STATEMENT_KEYWORDS.iter().any(|keyword| keyword.as_bytes() == word)
}

/// Returns whether a line is the Redis command `SELECT`, and not the start of a query.
pub fn selects_database(line: &[u8]) -> bool {
    let Some((name, number)) = line.split_at_checked(6) else { return false };
    let is_integer = |text: &[u8]| std::str::from_utf8(text.trim_ascii()).is_ok_and(|it| it.parse::<i64>().is_ok());
    name.eq_ignore_ascii_case(b"SELECT")
        && line.len() < 64
        && matches!(number, [b' ' | b'\t', ..])
        && is_integer(number)
}

/// Returns whether `byte`, inside a command's quotes, escapes a quote after it. Only double quotes escape a backslash.
pub fn is_escape(byte: u8, quote: u8, is_escaped: bool) -> bool {
    byte == b'\\' && (quote == b'\'' || !is_escaped)
}

/// Builds a command unit, dropping a trailing semicolon.
fn command(mut text: Vec<u8>) -> Unit {
    if text.last() == Some(&b';') {
        text.pop();
    }
    Unit::Command(text.trim_ascii_end().to_vec())
}

#[cfg(test)]
mod tests {
    use super::{Splitter, Unit};
    use proptest::prelude::{any, prop, prop_assert_eq, proptest};

    fn units(text: &str) -> Vec<Unit> {
        split(text.as_bytes(), text.len().max(1))
    }

    fn split(text: &[u8], piece: usize) -> Vec<Unit> {
        let mut splitter = Splitter::default();
        let mut units = Vec::new();
        for piece in text.chunks(piece) {
            splitter.push(piece);
            units.extend(std::iter::from_fn(|| splitter.next_unit()));
        }
        units.extend(splitter.finish());
        units
    }

    fn statement(text: &str) -> Unit {
        Unit::Statement(text.as_bytes().to_vec())
    }

    fn command(text: &str) -> Unit {
        Unit::Command(text.as_bytes().to_vec())
    }

    fn dot(text: &str) -> Unit {
        Unit::Dot(text.as_bytes().to_vec())
    }

    #[test]
    fn statements_end_at_unquoted_semicolons() {
        let cases = [
            ("", vec![]),
            (" ;; -- nothing\n ;", vec![]),
            ("read 'a'", vec![statement("read 'a'")]),
            ("READ 'a;''b'; COUNT;", vec![statement("READ 'a;''b';"), statement("COUNT;")]),
            ("READ -- not; here\n 'a';COUNT", vec![statement("READ             \n 'a';"), statement("COUNT")]),
            ("READ \"a;b\"; COUNT", vec![statement("READ \"a;b\";"), statement("COUNT")]),
            ("READ \"a;\nb; COUNT", vec![statement("READ \"a;\nb;"), statement("COUNT")]),
            ("SELECT `a;'`, [b; --`]; COUNT", vec![statement("SELECT `a;'`, [b; --`];"), statement("COUNT")]),
            ("-- first\nREAD 'it''s; ", vec![statement("READ 'it''s;")]),
            ("UPDATE 'a' = X'00' IF REVISION = -1;", vec![statement("UPDATE 'a' = X'00' IF REVISION = -1;")]),
        ];
        for (text, expected) in cases {
            assert_eq!(units(text), expected, "{text}");
        }
    }

    #[test]
    fn commands_end_at_end_of_line() {
        let cases = [
            ("GET k\nPING", vec![command("GET k"), command("PING")]),
            ("SET k a;b; GET k;", vec![command("SET k a;b"), command("GET k")]),
            ("SET k \"a; \\\" b\" ; COUNT;", vec![command("SET k \"a; \\\" b\""), statement("COUNT;")]),
            ("SET k 'open ; \nPING", vec![command("SET k 'open"), command("PING")]),
            ("READS 'a'; x", vec![command("READS 'a'"), command("x")]),
            ("'GET; ' k; PING", vec![command("'GET; ' k"), command("PING")]),
            (
                "select 1 \nSELECT 1;SELECT a\n, 2",
                vec![command("select 1"), statement("SELECT 1;"), statement("SELECT a\n, 2")],
            ),
            ("- 1\n-x", vec![command("- 1"), command("-x")]),
        ];
        for (text, expected) in cases {
            assert_eq!(units(text), expected, "{text}");
        }
    }

    #[test]
    fn comments_hide_their_contents() {
        for comment in
            ["# it's; DEL a\n", "// DEL a\r", "/* it's;\nDEL a /* b */\nDEL c */", "/**/", "\u{feff}-- a\r\n"]
        {
            assert_eq!(units(&format!("{comment}PING")), [command("PING")], "{comment}");
        }
        assert_eq!(units("READ/*;*/'/*#' #;\n;"), [statement("READ     '/*#'   \n;")]);
        assert_eq!(units("DEL a /* b;\nDEL c */\nKEYS a/*"), [command("DEL a /* b;\nDEL c */"), command("KEYS a/*")]);
        assert_eq!(units("DELETE 'a' /* IF VALUE = 'b';"), [Unit::UnclosedComment]);
    }

    #[test]
    fn units_know_their_first_line() {
        let mut splitter = Splitter::default();
        splitter.push(b"PING\r\n\r\n/*\n*/ READ\n'a'; PING\rPING\n/*\n");
        let lines: Vec<usize> = std::iter::from_fn(|| splitter.finish().map(|_| splitter.line())).collect();
        assert_eq!(lines, [1, 4, 5, 6, 7]);
    }

    #[test]
    fn leading_dot_starts_dot_command() {
        assert_eq!(units(".mode json\nREAD 'a'"), [dot(".mode json"), statement("READ 'a'")]);
        assert_eq!(units("READ '\n.quit'"), [statement("READ '\n.quit'")]);
    }

    #[test]
    fn incomplete_unit_is_buffered() {
        let mut splitter = Splitter::default();
        for (text, inside) in [("READ", true), (" 'a'", true), ("; ", false), ("BEGIN;", false)] {
            splitter.push(text.as_bytes());
            while splitter.next_unit().is_some() {}
            assert_eq!(splitter.pending().is_some(), inside, "{text}");
        }
        assert_eq!(splitter.held(), 0);
    }

    proptest! {
        #[test]
        fn chunking_does_not_affect_units(
            words in prop::collection::vec(
                "[a-z]{1,2}|'|\"|;|-|--|/|\\*|#|\r|\u{feff}| |\n|\\.|\\\\|READ|BEGIN|COMMIT",
                0..30,
            ),
            piece in 1_usize..5,
        ) {
            let text = words.concat();
            prop_assert_eq!(split(text.as_bytes(), piece), units(&text));
        }

        #[test]
        fn any_bytes_are_split_without_panics(text in prop::collection::vec(any::<u8>(), 0..200)) {
            split(&text, 7);
        }
    }
}
