//! The tokens of an SQL text, and edits of it. SQLite does the parsing; the shell only has to find tables and operands.

use std::ops::Range;

/// Operators of several characters, longest first.
const LONG_SYMBOLS: [&str; 10] = ["->>", "->", "||", "<=", ">=", "<>", "!=", "==", "<<", ">>"];

/// What a token is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A keyword, or a name without quotes.
    Word,
    /// A name in double quotes, backticks or brackets.
    QuotedName,
    /// A string in single quotes.
    Text,
    /// A hexadecimal string.
    Blob,
    /// A number without a sign.
    Number,
    /// An operator or punctuation, or a string without its closing quote.
    Symbol,
}

/// A text without comments, split into tokens. Methods take the index of a token, which may be out of range.
#[derive(Debug, Clone)]
pub struct Sql {
    text: String,
    tokens: Vec<(Kind, Range<usize>)>,
    /// For each opening parenthesis, the index of the one that closes it.
    closers: Vec<Option<usize>>,
}

impl Sql {
    /// Splits a text, and drops its final semicolon.
    pub fn new(text: &str) -> Sql {
        let (mut tokens, mut closers, mut open) = (Vec::new(), Vec::new(), Vec::new());
        let mut rest = text.trim_ascii_start();
        while !matches!(rest.trim_ascii_end(), "" | ";") {
            let ((kind, len), start) = (next_token(rest), text.len() - rest.len());
            closers.push(None);
            match &rest[..len] {
                "(" => open.push(tokens.len()),
                ")" if let Some(opener) = open.pop() => closers[opener] = Some(tokens.len()),
                _ => {}
            }
            tokens.push((kind, start..start + len));
            rest = rest[len..].trim_ascii_start();
        }
        Sql { text: text.to_string(), tokens, closers }
    }

    /// Returns the whole text.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the number of tokens.
    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    /// Forgets the tokens from this one on. The text stays.
    pub fn truncate(&mut self, len: usize) {
        self.tokens.truncate(len);
    }

    /// Returns a token's kind.
    pub fn kind(&self, at: usize) -> Option<Kind> {
        self.tokens.get(at).map(|(kind, _)| *kind)
    }

    /// Returns the byte offset of a token, or the length of the text.
    pub fn start(&self, at: usize) -> usize {
        self.tokens.get(at).map_or(self.text.len(), |(_, bytes)| bytes.start)
    }

    /// Returns the byte offsets of some tokens.
    pub fn bytes(&self, tokens: Range<usize>) -> Range<usize> {
        match self.tokens.get(tokens.clone()).and_then(<[_]>::last) {
            Some((_, last)) => self.start(tokens.start)..last.end,
            None => self.start(tokens.start)..self.start(tokens.start),
        }
    }

    /// Returns some tokens as they were typed.
    pub fn slice(&self, tokens: Range<usize>) -> &str {
        &self.text[self.bytes(tokens)]
    }

    /// Returns a token as it was typed, or an empty text.
    pub fn token(&self, at: usize) -> &str {
        self.tokens.get(at).map_or("", |(_, bytes)| &self.text[bytes.clone()])
    }

    /// Returns whether a token is one of `words`, which are separated by spaces. Case is ignored.
    pub fn is(&self, at: usize, words: &str) -> bool {
        words.split(' ').any(|word| self.token(at).eq_ignore_ascii_case(word))
    }

    /// Returns whether the tokens from `at` on are `words`, in order.
    pub fn is_phrase(&self, at: usize, words: &str) -> bool {
        words.split(' ').zip(at..).all(|(word, at)| self.is(at, word))
    }

    /// Returns the index of the parenthesis that closes this one.
    pub fn closer(&self, at: usize) -> Option<usize> {
        self.closers.get(at).copied().flatten()
    }

    /// Returns the tokens of a range, without those in parentheses.
    pub fn outermost(&self, tokens: Range<usize>) -> impl Iterator<Item = usize> {
        let next = |at: &usize| Some(self.closer(*at).unwrap_or(*at) + 1);
        std::iter::successors(Some(tokens.start), next).take_while(move |at| *at < tokens.end)
    }

    /// Returns the name that a word or a quoted name stands for.
    pub fn name(&self, at: usize) -> Option<String> {
        match self.kind(at)? {
            Kind::Word => Some(self.token(at).to_string()),
            Kind::QuotedName => Some(unquoted(self.token(at))),
            _ => None,
        }
    }

    /// Returns the bytes of a string in either form.
    pub fn string(&self, at: usize) -> Option<Vec<u8>> {
        match self.kind(at)? {
            Kind::Text => Some(unquoted(self.token(at)).into_bytes()),
            Kind::Blob => {
                let digits = unquoted(&self.token(at)[1..]);
                (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok()).collect()
            }
            _ => None,
        }
    }
}

/// Returns the kind and the length in bytes of the token at the start of `text`.
fn next_token(text: &str) -> (Kind, usize) {
    let until = |is_part: fn(char) -> bool| text.find(|it| !is_part(it)).unwrap_or(text.len());
    let quoted = |kind, skipped: usize| match quoted_len(&text[skipped..]) {
        Some(len) => (kind, skipped + len),
        None => (Kind::Symbol, text.len()),
    };
    match text.as_bytes() {
        [b'\'', ..] => quoted(Kind::Text, 0),
        [b'x' | b'X', b'\'', ..] => quoted(Kind::Blob, 1),
        [b'"' | b'`' | b'[', ..] => quoted(Kind::QuotedName, 0),
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
            (Kind::Number, until(|it| it.is_ascii_alphanumeric() || "._".contains(it)))
        }
        [b'a'..=b'z' | b'A'..=b'Z' | b'_' | 0x80.., ..] => {
            (Kind::Word, until(|it| it.is_ascii_alphanumeric() || "_$".contains(it) || !it.is_ascii()))
        }
        _ => (Kind::Symbol, LONG_SYMBOLS.iter().find(|it| text.starts_with(**it)).map_or(1, |it| it.len())),
    }
}

/// Returns the length of a token that starts with a quote, unless it has no end. Two quotes stand for one.
fn quoted_len(text: &str) -> Option<usize> {
    let quote = if text.starts_with('[') { "]" } else { &text[..1] };
    let mut len = 1;
    loop {
        len += text[len..].find(quote)? + 1;
        if quote == "]" || !text[len..].starts_with(quote) {
            return Some(len);
        }
        len += 1;
    }
}

fn unquoted(token: &str) -> String {
    let quote = &token[token.len() - 1..];
    token[1..token.len() - 1].replace(&quote.repeat(2), quote)
}

/// Writes a name in double quotes.
pub fn quoted_name(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Replacements of byte ranges that do not overlap. An empty range is an insertion.
#[derive(Debug, Clone, Default)]
pub struct Edits(Vec<(Range<usize>, String)>);

impl Edits {
    /// Adds a replacement. Insertions at the same offset keep their order.
    pub fn replace(&mut self, bytes: Range<usize>, text: impl Into<String>) {
        let at = self.0.partition_point(|(other, _)| (other.start, other.end) <= (bytes.start, bytes.end));
        self.0.insert(at, (bytes, text.into()));
    }

    /// Puts `before` and `after` around some bytes.
    pub fn wrap(&mut self, bytes: Range<usize>, before: &str, after: &str) {
        self.replace(bytes.start..bytes.start, before);
        self.replace(bytes.end..bytes.end, after);
    }

    /// Returns the edited text.
    pub fn apply(&self, text: &str) -> String {
        let (mut edited, mut done) = (String::new(), 0);
        for (bytes, new) in &self.0 {
            edited.extend([text.get(done..bytes.start).unwrap_or_default(), new]);
            done = done.max(bytes.end);
        }
        edited + &text[done..]
    }

    /// Converts an offset in the edited text to one in the original.
    pub fn original_offset(&self, edited: usize) -> usize {
        let (mut added, mut removed) = (0, 0);
        for (bytes, new) in &self.0 {
            match (edited + removed).checked_sub(bytes.start + added) {
                None => break,
                Some(inside) if inside < new.len() => return bytes.start,
                Some(_) => (added, removed) = (added + new.len(), removed + bytes.len()),
            }
        }
        (edited + removed).saturating_sub(added)
    }
}

#[cfg(test)]
mod tests {
    use super::{Edits, Sql};
    use proptest::prelude::proptest;

    #[test]
    fn tokens_follow_sqlite() {
        let sql = Sql::new("SELECT a->>'it''s', \"b\"\"c\", [d e], x'00ff', 1.5 FROM (é) ;");
        let tokens = Vec::from_iter((0..sql.len()).map(|at| sql.token(at)));
        assert_eq!(tokens.join("|"), "SELECT|a|->>|'it''s'|,|\"b\"\"c\"|,|[d e]|,|x'00ff'|,|1.5|FROM|(|é|)");
        assert_eq!((sql.string(3), sql.string(9)), (Some(b"it's".into()), Some(vec![0, 255])));
        assert_eq!(
            (sql.name(5).unwrap(), sql.name(7).unwrap(), sql.closer(13)),
            ("b\"c".into(), "d e".into(), Some(15))
        );
    }

    #[test]
    fn offsets_map_back_to_the_original() {
        let mut edits = Edits::default();
        edits.replace(4..7, "2");
        edits.wrap(0..3, "f(", ")");
        assert_eq!(edits.apply("one two three"), "f(one) 2 three");
        assert_eq!([0, 2, 3, 7, 9].map(|offset| edits.original_offset(offset)), [0, 0, 1, 4, 8]);
    }

    proptest! {
        #[test]
        fn any_text_is_split_without_panics(text in "[a-cxé0 '\"`\\[\\]().;>-]{0,24}") {
            let sql = Sql::new(&text);
            (0..=sql.len()).for_each(|at| drop((sql.name(at), sql.string(at), sql.slice(at..sql.len()))));
        }
    }
}
