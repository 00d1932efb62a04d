//! The tokens of an SQL text, as SQLite's tokenizer finds them, and edits of it. They serve for what is not SQLite's
//! grammar: to recognize the shell's own forms, to translate statements, and to locate errors.

use sqlite3_parser::lexer::Splitter;
use sqlite3_parser::lexer::sql::{Error, TokenType, Tokenizer};
use std::ops::Range;

/// A text, split into tokens. Methods take the index of a token, which may be out of range.
#[derive(Debug, Clone)]
pub struct Sql {
    text: String,
    tokens: Vec<(TokenType, Range<usize>)>,
    /// For each opening parenthesis, the index of the one that closes it.
    closers: Vec<Option<usize>>,
}

impl Sql {
    /// Splits a text, and drops its final semicolon.
    pub fn new(text: &str) -> Sql {
        let (mut tokens, mut closers, mut open) = (Vec::new(), Vec::new(), Vec::new());
        let mut start = 0;
        while !matches!(text[start..].trim_ascii(), "" | ";") {
            let (kind, len) = next_token(&text[start..]);
            match kind {
                Some(TokenType::TK_LP) => open.push(tokens.len()),
                Some(TokenType::TK_RP) if let Some(opener) = open.pop() => closers[opener] = Some(tokens.len()),
                _ => {}
            }
            tokens.extend(kind.map(|kind| (kind, start..start + len)));
            closers.resize(tokens.len(), None);
            start += len;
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
    pub fn kind(&self, at: usize) -> Option<TokenType> {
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

    /// Returns the name that a word or a quoted name stands for. Many keywords can be names.
    pub fn name(&self, at: usize) -> Option<String> {
        let is_word = || self.token(at).bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_');
        (self.kind(at)? == TokenType::TK_ID || is_word()).then(|| unquoted(self.token(at)))
    }

    /// Returns the byte offset of the first token that is this name.
    pub fn find_name(&self, name: &str) -> Option<usize> {
        (0..self.len()).find(|at| self.name(*at).is_some_and(|it| it == name)).map(|at| self.start(at))
    }

    /// Returns the bytes of a string in either form.
    pub fn string(&self, at: usize) -> Option<Vec<u8>> {
        string(self.token(at)).filter(|_| matches!(self.kind(at), Some(TokenType::TK_STRING | TokenType::TK_BLOB)))
    }
}

/// Returns the kind and the length in bytes of the token at the start of `text`. Spaces and comments have no kind. What
/// only statements have, such as the duration `30m`, has the kind `TK_ANY`.
fn next_token(text: &str) -> (Option<TokenType>, usize) {
    match Tokenizer::new().split(text.as_bytes()) {
        Ok((token, len)) => (token.map(|(_, kind)| kind), len),
        Err(Error::UnterminatedLiteral(_) | Error::UnterminatedBracket(_) | Error::UnterminatedBlockComment(_)) => {
            (Some(TokenType::TK_ANY), text.len())
        }
        Err(_) => (Some(TokenType::TK_ANY), text.bytes().take_while(u8::is_ascii_alphanumeric).count().max(1)),
    }
}

/// Returns a token without its quotes, if it has any.
pub fn unquoted(token: &str) -> String {
    match token.as_bytes() {
        [b'[', .., b']'] => token[1..token.len() - 1].into(),
        [first @ (b'\'' | b'"' | b'`'), .., last] if first == last => {
            token[1..token.len() - 1].replace(&token[..1].repeat(2), &token[..1])
        }
        _ => token.into(),
    }
}

/// Returns the bytes of a token such as `'a'` or `X'61'`.
pub fn string(token: &str) -> Option<Vec<u8>> {
    match token.as_bytes() {
        [b'\'', .., b'\''] => Some(unquoted(token).into_bytes()),
        [b'x' | b'X', b'\'', .., b'\''] => {
            let digits = &token[2..token.len() - 1];
            (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok()).collect()
        }
        _ => None,
    }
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
    use super::{Edits, Sql, string, unquoted};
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
    fn unterminated_quotes_are_left_alone() {
        for token in ["'é", "\"aé", "`é", "[é", "x'é", "'ab", "'"] {
            assert_eq!((unquoted(token).as_str(), string(token), Sql::new(token).string(0)), (token, None, None));
        }
    }

    #[test]
    fn offsets_map_back_to_the_original() {
        let mut edits = Edits::default();
        edits.replace(4..7, "2");
        edits.replace(0..0, "f(");
        edits.replace(3..3, ")");
        assert_eq!(edits.apply("one two three"), "f(one) 2 three");
        assert_eq!([0, 2, 3, 7, 9].map(|offset| edits.original_offset(offset)), [0, 0, 1, 4, 8]);
    }

    proptest! {
        #[test]
        fn any_text_is_split_without_panics(text in "[a-exé01 '\"`\\[\\]().;>!/*?:$_+\0-]{0,24}") {
            let sql = Sql::new(&text);
            (0..=sql.len()).for_each(|at| drop((sql.name(at), sql.string(at), sql.slice(at..sql.len()))));
        }
    }
}
