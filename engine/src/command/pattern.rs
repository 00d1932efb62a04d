//! Patterns over keys: SQL's `LIKE` and the glob of Redis' `MATCH`.

mod matcher;

pub use matcher::Matcher;

use bytes::Bytes;
use matcher::{Element, Set};
use serde::{Deserialize, Serialize};

/// A pattern over keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pattern {
    /// `%` is any run of bytes, `_` any one byte, `\` takes the next byte as it is.
    Like(Bytes),
    /// `*`, `?`, `[abc]`, `[^a-z]` and `\` as in Redis.
    Glob(Bytes),
}

impl Pattern {
    /// Bytes of the pattern's text.
    pub fn len(&self) -> usize {
        self.text().len()
    }

    /// Whether the pattern's text is empty (it then matches the empty key alone).
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn text(&self) -> &[u8] {
        match self {
            Pattern::Like(text) | Pattern::Glob(text) => text,
        }
    }

    /// The element at this place of the text, and the place behind it; `None` is a run of any bytes.
    fn element(&self, at: usize) -> Option<(Option<Element>, usize)> {
        let text = self.text();
        let byte = *text.get(at)?;
        Some(match (self, byte) {
            (Pattern::Like(_), b'%') | (Pattern::Glob(_), b'*') => (None, at + 1),
            (Pattern::Like(_), b'_') | (Pattern::Glob(_), b'?') => (Some(Element::Any), at + 1),
            (Pattern::Glob(_), b'[') => {
                let (set, next) = class(text, at + 1);
                (Some(Element::OneOf(set)), next)
            }
            (_, b'\\') => match text.get(at + 1) {
                Some(&next) => (Some(Element::One(next)), at + 2),
                None => (Some(Element::One(byte)), at + 1),
            },
            _ => (Some(Element::One(byte)), at + 1),
        })
    }

    /// The pattern, ready for many keys.
    pub fn matcher(&self) -> Matcher {
        let mut at = 0;
        Matcher::new(std::iter::from_fn(|| {
            let (element, next) = self.element(at)?;
            at = next;
            Some(element)
        }))
    }

    /// Whether the key matches. For many keys there is [`Pattern::matcher`].
    pub fn matches(&self, key: &[u8]) -> bool {
        self.matcher().matches(key)
    }

    /// The bytes that every matching key starts with.
    pub fn literal_prefix(&self) -> Vec<u8> {
        let mut prefix = Vec::new();
        let mut at = 0;
        while let Some((Some(Element::One(byte)), next)) = self.element(at) {
            prefix.push(byte);
            at = next;
        }
        prefix
    }
}

/// The class that begins behind a bracket, and the place behind it. One that does not end goes on to the end of the text.
fn class(text: &[u8], at: usize) -> (Box<Set>, usize) {
    let is_negated = text.get(at) == Some(&b'^');
    let start = at + usize::from(is_negated);
    let mut end = start;
    while let Some(&inside) = text.get(end).filter(|inside| **inside != b']') {
        end += if inside == b'\\' { 2 } else { 1 };
    }
    let mut set = Set::default();
    let mut rest = text.get(start..end.min(text.len())).unwrap_or_default();
    while let [b'\\', low, behind @ ..] | [low, behind @ ..] = rest {
        let is_escaped = rest.len() > behind.len() + 1;
        rest = match behind {
            [b'-', high, behind @ ..] if !is_escaped => {
                set.add(*low.min(high)..=*low.max(high));
                behind
            }
            _ => {
                set.add(*low..=*low);
                behind
            }
        };
    }
    if is_negated {
        set.negate();
    }
    (Box::new(set), end + 1)
}

#[cfg(test)]
mod tests {
    use super::Pattern;

    fn like(pattern: &'static str, key: &str) -> bool {
        Pattern::Like(pattern.into()).matches(key.as_bytes())
    }

    fn glob(pattern: &'static str, key: &str) -> bool {
        Pattern::Glob(pattern.into()).matches(key.as_bytes())
    }

    #[test]
    fn like_has_its_two_wildcards_and_an_escape() {
        assert!(like("user:%", "user:1") && like("user:%", "user:") && !like("user:%", "use"));
        assert!(like("%b%", "abc") && like("a_c", "abc") && !like("a_c", "ac"));
        assert!(like(r"50\%", "50%") && !like(r"50\%", "50x"));
        assert!(like("", "") && !like("", "a") && like("%", ""));
    }

    #[test]
    fn a_range_has_the_bytes_between_its_ends() {
        let ends = [0, 1, 62, 63, 64, 65, 127, 128, 191, 192, 254, 255];
        for (low, high) in ends.iter().flat_map(|low| ends.map(|high| (*low, high))) {
            let matcher = Pattern::Glob(vec![b'[', low, b'-', high, b']'].into()).matcher();
            for byte in 0..=255 {
                assert_eq!(matcher.matches(&[byte]), (low.min(high)..=low.max(high)).contains(&byte), "{low}-{high}");
            }
        }
    }

    #[test]
    fn glob_is_as_in_redis() {
        assert!(glob("h?llo", "hello") && glob("h*llo", "heeeello") && glob("*", ""));
        assert!(glob("h[ae]llo", "hallo") && !glob("h[ae]llo", "hillo"));
        assert!(glob("h[^e]llo", "hallo") && !glob("h[^e]llo", "hello"));
        assert!(glob("h[a-b]llo", "hbllo") && !glob("h[a-b]llo", "hcllo"));
        assert!(glob(r"a\*c", "a*c") && !glob(r"a\*c", "abc"));
        assert!(!glob("a[", "a["), "an open class holds nothing");
        assert!(glob(r"[\.-_]", "-") && !glob(r"[\.-_]", ":"), "what is escaped begins no range");
    }

    #[test]
    fn the_literal_prefix_ends_at_the_first_wildcard() {
        assert_eq!(Pattern::Like("user:%".into()).literal_prefix(), b"user:");
        assert_eq!(Pattern::Glob(r"a\*b*".into()).literal_prefix(), b"a*b");
    }
}
