//! Translates Lua 5.1 source where Luau would read it differently. Every token stays on its line.
//!
//! - Strings and comments may contain NUL bytes, which Luau takes for the end of the source.
//! - `\x`, `\u` and `\z` are not escape sequences, and stand for their letters.
//! - A variadic function has the local variable `arg`: a table of its extra arguments, or nil if it uses `...`.
//!
//! Syntax errors are left for the compiler to report.

use memchr::{memchr2, memmem};

/// The prelude defines this function, under a name that no script shadows.
const ARG_INITIALIZER: &[u8] = b"= __skink_pack(...)";

/// Returns the source for Luau. It contains a NUL byte only if it is invalid.
pub(super) fn translate(source: &[u8]) -> Vec<u8> {
    let uses_arg = tokens(source).any(|(_, text)| text == b"arg");
    let mut scopes = Scopes::default();
    let mut out = Vec::with_capacity(source.len());
    for (token, text) in tokens(source) {
        match token {
            Token::Comment => out.extend(text.iter().map(|byte| if *byte == 0 { b' ' } else { *byte })),
            Token::QuotedString => write_quoted_string(text, &mut out),
            Token::LongString(contents) => write_long_string(contents, &mut out),
            Token::Other => {
                out.extend_from_slice(text);
                if uses_arg {
                    scopes.advance(text, &mut out);
                }
            }
        }
    }
    out
}

/// Returns the text between the quotes of each quoted string.
pub(super) fn quoted_strings(source: &[u8]) -> impl Iterator<Item = &[u8]> {
    tokens(source).filter_map(|(token, text)| match (token, text) {
        (Token::QuotedString, [_, contents @ .., _]) => Some(contents),
        _ => None,
    })
}

enum Token<'a> {
    Comment,
    QuotedString,
    /// Holds the text between the brackets.
    LongString(&'a [u8]),
    /// A word, `...`, any other byte, or the rest of the source after a long bracket that is never closed.
    Other,
}

/// Splits the whole source into tokens, each with its text.
fn tokens(mut rest: &[u8]) -> impl Iterator<Item = (Token<'_>, &[u8])> {
    let is_in_word = |byte: &&u8| byte.is_ascii_alphanumeric() || **byte == b'_';
    std::iter::from_fn(move || {
        let (token, len) = match rest {
            [] => return None,
            [b'-', b'-', comment @ ..] => match long_bracket(comment) {
                Some((_, len)) => (Token::Comment, 2 + len),
                None => (Token::Comment, memchr2(b'\n', b'\r', rest).unwrap_or(rest.len())),
            },
            [b'"' | b'\'' | b'`', ..] => (Token::QuotedString, quoted_len(rest)),
            [b'[', ..] => long_bracket(rest).unwrap_or((Token::Other, 1)),
            [b'.', b'.', b'.', ..] => (Token::Other, 3),
            _ => (Token::Other, rest.iter().take_while(is_in_word).count().max(1)),
        };
        Some((token, rest.split_off(..len)?))
    })
}

/// Returns the first token and its length, if `text` starts with a bracket such as `[[` or `[==[`.
fn long_bracket(text: &[u8]) -> Option<(Token<'_>, usize)> {
    let level = text.strip_prefix(b"[")?.iter().take_while(|byte| **byte == b'=').count();
    let rest = text[1 + level..].strip_prefix(b"[")?;
    let closing = format!("]{}]", "=".repeat(level));
    Some(match memmem::find(rest, closing.as_bytes()) {
        Some(len) => (Token::LongString(&rest[..len]), len + 2 * closing.len()),
        None => (Token::Other, text.len()),
    })
}

/// Returns the length of the string with which `text` starts, including its quotes.
fn quoted_len(text: &[u8]) -> usize {
    let mut at = 1;
    while at < text.len() && text[at] != text[0] {
        at += if text[at] == b'\\' { 2 } else { 1 };
    }
    text.len().min(at + 1)
}

fn write_quoted_string(mut text: &[u8], out: &mut Vec<u8>) {
    loop {
        let (len, translated): (usize, &[u8]) = match text {
            [] => return,
            [0, ..] => (1, br"\000"),
            [b'\\', 0 | b'u' | b'x' | b'z', ..] => (1, b""),
            [b'\\', _, ..] => (2, &text[..2]),
            _ => (1, &text[..1]),
        };
        out.extend_from_slice(translated);
        text = &text[len..];
    }
}

/// Writes it as a quoted string, since only that has a notation for NUL.
fn write_long_string(mut contents: &[u8], out: &mut Vec<u8>) {
    // A line break right after the bracket is not part of the string.
    if let Some(len) = line_break_len(contents) {
        out.push(b'\n');
        contents = &contents[len..];
    }
    out.push(b'"');
    while let Some(&byte) = contents.first() {
        match byte {
            0 => out.extend_from_slice(br"\000"),
            b'\n' | b'\r' => out.extend_from_slice(b"\\\n"),
            b'"' | b'\\' => out.extend([b'\\', byte]),
            _ => out.push(byte),
        }
        contents = &contents[line_break_len(contents).unwrap_or(1)..];
    }
    out.push(b'"');
}

fn line_break_len(text: &[u8]) -> Option<usize> {
    match text {
        [b'\r', b'\n', ..] | [b'\n', b'\r', ..] => Some(2),
        [b'\r' | b'\n', ..] => Some(1),
        _ => None,
    }
}

/// Follows the nesting of functions, and declares `arg` in the variadic ones.
#[derive(Default)]
struct Scopes {
    position: Position,
    /// For each block that awaits its `end`: the offset of its function's [`ARG_INITIALIZER`] in the output, if any.
    blocks: Vec<Option<usize>>,
}

#[derive(Default, Clone, Copy)]
enum Position {
    #[default]
    Body,
    /// Between `function` and the end of its parameters.
    Signature,
    /// The same, after `...`.
    VariadicSignature,
}

impl Scopes {
    /// Handles the token with which `out` ends.
    fn advance(&mut self, token: &[u8], out: &mut Vec<u8>) {
        let initializer = self.blocks.last().copied().flatten();
        match (self.position, token) {
            (Position::Body, b"function") => self.position = Position::Signature,
            (Position::Signature, b"...") => self.position = Position::VariadicSignature,
            (Position::Signature, b")") => self.begin_body(None),
            (Position::VariadicSignature, b")") => {
                out.extend_from_slice(b" local arg ");
                self.begin_body(Some(out.len()));
                out.extend_from_slice(ARG_INITIALIZER);
                out.push(b';');
            }
            (Position::Body, b"do" | b"if") => self.blocks.push(initializer),
            (Position::Body, b"end") => _ = self.blocks.pop(),
            (Position::Body, b"...") => {
                if let Some(start) = initializer {
                    out[start..start + ARG_INITIALIZER.len()].fill(b' ');
                }
            }
            _ => {}
        }
    }

    fn begin_body(&mut self, initializer: Option<usize>) {
        self.position = Position::Body;
        self.blocks.push(initializer);
    }
}
