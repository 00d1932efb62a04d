//! Splits streaming input into units that run one at a time.
//!
//! | starts with | unit | ends at |
//! | --- | --- | --- |
//! | a statement keyword | a statement | `;` outside quotes and comments |
//! | `BEGIN` | a whole transaction | the `;` of its `COMMIT` or `ROLLBACK` |
//! | `.` | a dot command | the end of the line |
//! | any other word | a Redis command | the end of the line, or a `;` followed by whitespace |
//!
//! ```text
//! Between --word--> Word --keyword--> Statement <--> Quoted, DoubleQuoted, Comment
//!    ^               \----other-----> Command   <--> CommandQuoted
//!    +-------- end of the unit, or of a statement in a transaction --------+
//! ```
//!
//! The input is scanned in a single pass. The server validates the syntax.

/// Words that statements start with.
pub const STATEMENT_KEYWORDS: [&str; 14] = [
    "BACKUP",
    "BEGIN",
    "CHECKPOINT",
    "COMMIT",
    "COUNT",
    "CREATE",
    "DELETE",
    "EXPLAIN",
    "INCREMENT",
    "READ",
    "ROLLBACK",
    "SHOW",
    "UPDATE",
    "UPSERT",
];

/// A piece of input that runs as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unit {
    /// A statement, or a transaction.
    Statement(Vec<u8>),
    /// A Redis command.
    Command(Vec<u8>),
    /// A dot command, handled by the shell.
    Dot(Vec<u8>),
}

/// An incremental splitter of input into units.
#[derive(Debug, Default)]
pub struct Splitter {
    text: Vec<u8>,
    /// Offset of the next byte to scan.
    at: usize,
    place: Place,
    /// Offset of the current unit, once its first byte has been seen.
    start: Option<usize>,
    transaction: Transaction,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Place {
    /// Before a unit, or before a statement of a transaction.
    #[default]
    Between,
    /// In the first word, which starts at this offset.
    Word(usize),
    Statement,
    Quoted,
    DoubleQuoted,
    Comment {
        in_statement: bool,
    },
    Command,
    CommandQuoted {
        quote: u8,
        escaped: bool,
    },
    Dot,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Transaction {
    #[default]
    None,
    Begun,
    /// In the final `COMMIT` or `ROLLBACK`.
    Ending,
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

    /// Returns whether the input ends inside a unit.
    pub fn is_inside(&self) -> bool {
        self.start.is_some()
    }

    /// Returns the next complete unit.
    pub fn next_unit(&mut self) -> Option<Unit> {
        while let Some(&byte) = self.text.get(self.at) {
            // The byte after a word triggers its classification, and is then scanned again in the new state.
            if let Place::Word(start) = self.place
                && !byte.is_ascii_alphabetic()
                && self.at > start
            {
                if byte == b'-' && self.word(start) == b"-" {
                    if self.start == Some(start) {
                        self.start = None;
                    }
                    self.place = Place::Comment { in_statement: false };
                } else {
                    self.classify(start);
                }
                continue;
            }
            let previous = self.at.checked_sub(1).and_then(|before| self.text.get(before)).copied();
            self.at += 1;
            match (self.place, byte) {
                (Place::Between, b';') => {}
                (Place::Between, byte) if byte.is_ascii_whitespace() => {}
                (Place::Between, byte) => {
                    self.at -= 1;
                    self.start.get_or_insert(self.at);
                    self.place = self.first_place(byte);
                    self.at += usize::from(matches!(self.place, Place::Word(_)));
                }
                (Place::Statement, b'\'') => self.place = Place::Quoted,
                (Place::Statement, b'"') => self.place = Place::DoubleQuoted,
                (Place::Statement, b'-') if previous == Some(b'-') => {
                    self.place = Place::Comment { in_statement: true };
                }
                (Place::Statement, b';') => match self.transaction {
                    Transaction::Begun => self.place = Place::Between,
                    Transaction::None | Transaction::Ending => return self.take().map(Unit::Statement),
                },
                (Place::Quoted, b'\'') => self.place = Place::Statement,
                (Place::DoubleQuoted, b'"' | b'\n') => self.place = Place::Statement,
                (Place::Comment { in_statement }, b'\n') => {
                    self.place = if in_statement { Place::Statement } else { Place::Between };
                }
                (Place::Command | Place::CommandQuoted { .. }, b'\n') => return self.take().map(command),
                (Place::Command, byte) if byte.is_ascii_whitespace() && previous == Some(b';') => {
                    return self.take().map(command);
                }
                (Place::Command, quote @ (b'\'' | b'"')) => {
                    self.place = Place::CommandQuoted { quote, escaped: false };
                }
                (Place::CommandQuoted { quote, escaped }, byte) => {
                    self.place = if byte == quote && !escaped {
                        Place::Command
                    } else {
                        Place::CommandQuoted { quote, escaped: byte == b'\\' && !escaped }
                    };
                }
                (Place::Dot, b'\n') => return self.take().map(Unit::Dot),
                _ => {}
            }
        }
        if self.start.is_none() {
            self.text.clear();
            self.at = 0;
        }
        None
    }

    /// Returns the incomplete unit at the end of the input. Call it after `next_unit` returns `None`.
    pub fn finish(&mut self) -> Option<Unit> {
        if let Place::Word(start) = self.place {
            self.classify(start);
        }
        let place = self.place;
        let text = self.take()?;
        Some(match place {
            Place::Command | Place::CommandQuoted { .. } => command(text),
            Place::Dot => Unit::Dot(text),
            _ => Unit::Statement(text),
        })
    }

    /// Returns the initial state for a unit, or a statement in a transaction, that starts with `byte`.
    fn first_place(&self, byte: u8) -> Place {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'-' => Place::Word(self.at),
            _ if self.transaction != Transaction::None => Place::Statement,
            b'.' => Place::Dot,
            _ => Place::Command,
        }
    }

    fn word(&self, start: usize) -> &[u8] {
        self.text.get(start..self.at).unwrap_or_default()
    }

    /// Determines the kind of a unit from its first word.
    fn classify(&mut self, start: usize) {
        let word = self.word(start).to_ascii_uppercase();
        self.place = Place::Statement;
        match (self.transaction, word.as_slice()) {
            (Transaction::None, b"BEGIN") => self.transaction = Transaction::Begun,
            (Transaction::None, word) if !is_statement_keyword(word) => self.place = Place::Command,
            (Transaction::Begun, b"COMMIT" | b"ROLLBACK") => self.transaction = Transaction::Ending,
            _ => {}
        }
    }

    /// Removes the current unit from the buffer and returns its text.
    fn take(&mut self) -> Option<Vec<u8>> {
        let start = self.start.take()?;
        let unit = self.text.get(start..self.at).unwrap_or_default().trim_ascii().to_vec();
        self.text.drain(..self.at);
        *self = Splitter { text: std::mem::take(&mut self.text), ..Splitter::default() };
        Some(unit)
    }
}

/// Returns whether a statement can start with the upper-case `word`.
fn is_statement_keyword(word: &[u8]) -> bool {
    STATEMENT_KEYWORDS.iter().any(|keyword| keyword.as_bytes() == word)
}

/// Returns an error if a command has an unquoted `;` or `--`. Either would end a statement, but the server would take
/// it and the following words as keys or values.
pub fn ambiguity(command: &[u8]) -> Option<&'static str> {
    let (mut quote, mut is_escaped, mut previous) = (None, false, b' ');
    for (at, &byte) in command.iter().enumerate() {
        match (quote, byte) {
            (None, b';') => {
                return Some("ERR put a space after a ; that ends a command, or quote an argument that contains one");
            }
            (None, b'-') if previous.is_ascii_whitespace() && command.get(at + 1) == Some(&b'-') => {
                return Some("ERR end the command with ; before a comment, or quote an argument that starts with --");
            }
            (None, b'\'' | b'"') => quote = Some(byte),
            (Some(open), _) if byte == open && !is_escaped => quote = None,
            _ => {}
        }
        (is_escaped, previous) = (quote.is_some() && byte == b'\\' && !is_escaped, byte);
    }
    None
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
            ("READ -- not; here\n 'a';COUNT", vec![statement("READ -- not; here\n 'a';"), statement("COUNT")]),
            ("READ \"a;b\"; COUNT", vec![statement("READ \"a;b\";"), statement("COUNT")]),
            ("READ \"a;\nb; COUNT", vec![statement("READ \"a;\nb;"), statement("COUNT")]),
            ("-- first\nREAD 'it''s; ", vec![statement("READ 'it''s;")]),
            ("UPDATE 'a' = X'00' IF REVISION = -1;", vec![statement("UPDATE 'a' = X'00' IF REVISION = -1;")]),
        ];
        for (text, expected) in cases {
            assert_eq!(units(text), expected, "{text}");
        }
    }

    #[test]
    fn transaction_is_one_unit() {
        let text = "BEGIN; CREATE 'a' = 'COMMIT;'; -- COMMIT;\n delete 'b'; commit;COUNT;";
        let begun = "BEGIN; CREATE 'a' = 'COMMIT;'; -- COMMIT;\n delete 'b'; commit;";
        assert_eq!(units(text), [statement(begun), statement("COUNT;")]);
        assert_eq!(units("BEGIN; GET a\n.quit; ROLLBACK"), [statement("BEGIN; GET a\n.quit; ROLLBACK")]);
        assert_eq!(units("BEGIN; READ 'a';"), [statement("BEGIN; READ 'a';")]);
        assert_eq!(units("COMMIT; COUNT"), [statement("COMMIT;"), statement("COUNT")]);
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
            ("- 1\n-x", vec![command("- 1"), command("-x")]),
        ];
        for (text, expected) in cases {
            assert_eq!(units(text), expected, "{text}");
        }
    }

    #[test]
    fn unquoted_semicolon_or_comment_is_ambiguous() {
        for text in ["DEL tmp;GET users", "DEL tmp -- keep users", "DEL 'a';READ 'b'", "DEL tmp --keep"] {
            assert!(super::ambiguity(text.as_bytes()).is_some(), "{text}");
        }
        for text in ["SET k 'a;b'", "SET k \"a\\\"; --\"", "SET a--b -1", "SET k '--'"] {
            assert_eq!(super::ambiguity(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn leading_dot_starts_dot_command() {
        assert_eq!(units(".mode json\nREAD 'a'"), [dot(".mode json"), statement("READ 'a'")]);
        assert_eq!(units("READ '\n.quit'"), [statement("READ '\n.quit'")]);
    }

    #[test]
    fn incomplete_unit_is_buffered() {
        let mut splitter = Splitter::default();
        for (text, inside) in
            [("READ", true), (" 'a'", true), ("; ", false), ("BEGIN; COUNT;", true), ("COMMIT;", false)]
        {
            splitter.push(text.as_bytes());
            while splitter.next_unit().is_some() {}
            assert_eq!(splitter.is_inside(), inside, "{text}");
        }
        assert_eq!(splitter.held(), 0);
    }

    proptest! {
        #[test]
        fn chunking_does_not_affect_units(
            words in prop::collection::vec("[a-z]{1,2}|'|\"|;|-|--| |\n|\\.|\\\\|READ|BEGIN|COMMIT", 0..30),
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
