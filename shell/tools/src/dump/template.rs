//! The template that names the hash of each row of a table, such as `user:{id}`.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

/// The column that the template of a file's name uses.
pub const ID: &str = "id";

/// Texts, with the name of a column between each two.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyTemplate {
    typed: String,
    texts: Vec<String>,
    columns: Vec<String>,
}

impl KeyTemplate {
    /// Returns the template that the first word of a file's name suggests: `user:{id}` for `Users (2).csv`.
    pub fn of_file(path: &Path) -> Option<KeyTemplate> {
        let stem = path.file_stem().filter(|_| path.extension().is_some())?.to_str()?.to_lowercase();
        let word = stem.split([' ', '.', '(']).next()?;
        let word = word.trim_end_matches(|it: char| it.is_ascii_digit() || "-_".contains(it));
        // The first of these endings that the word has, and its singular.
        let endings = [("sses", "ss"), ("xes", "x"), ("ches", "ch"), ("shes", "sh"), ("ries", "ry"), ("ties", "ty")];
        let endings = endings.into_iter().chain([("nies", "ny"), ("ss", "ss"), ("us", "us"), ("is", "is"), ("s", "")]);
        let singular = endings.into_iter().find_map(|(plural, one)| Some([word.strip_suffix(plural)?, one].concat()));
        let name = singular.unwrap_or_else(|| word.into());
        let is_plain = !name.is_empty() && name.chars().all(|it| it.is_alphanumeric() || "-_".contains(it));
        format!("{name}:{{{ID}}}").parse().ok().filter(|_| is_plain)
    }

    /// Returns the names of its columns, in order.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.columns.iter().map(String::as_str)
    }

    /// Returns the key for a cell of each of its columns.
    pub fn fill(&self, cells: &[&str]) -> String {
        self.texts.iter().zip(cells.iter().chain([&""])).flat_map(|(text, cell)| [text.as_str(), cell]).collect()
    }
}

impl FromStr for KeyTemplate {
    type Err = &'static str;

    /// Only the innermost braces enclose a column, so `{{id}}` is a hash tag. `\{` is a brace too.
    fn from_str(typed: &str) -> Result<KeyTemplate, &'static str> {
        let (mut texts, mut columns, mut text) = (Vec::new(), Vec::new(), String::new());
        let mut pieces = typed.split('{');
        text.extend(pieces.next());
        for piece in pieces {
            let is_escaped = text.ends_with('\\') && text.pop().is_some();
            match piece.split_once('}').filter(|(name, _)| !is_escaped && !name.is_empty()) {
                Some((name, rest)) => {
                    texts.push(std::mem::replace(&mut text, rest.into()));
                    columns.push(name.into());
                }
                None => text.extend(["{", piece]),
            }
        }
        texts.push(text);
        match columns.is_empty() {
            true => Err("name a column in braces, as in 'user:{id}'"),
            false => Ok(KeyTemplate { typed: typed.into(), texts, columns }),
        }
    }
}

impl fmt::Display for KeyTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.typed)
    }
}

#[cfg(test)]
mod tests {
    use super::KeyTemplate;

    #[test]
    fn innermost_braces_are_columns() {
        for (typed, key) in [("u:{a}:{b c}", "u:A:B C"), ("{u:{a}}:x", "{u:A}:x"), (r"\{shop}:{a}{}", "{shop}:A{}")] {
            let template: KeyTemplate = typed.parse().unwrap();
            let cells = Vec::from_iter(template.columns().map(str::to_uppercase));
            assert_eq!(template.fill(&Vec::from_iter(cells.iter().map(String::as_str))), key);
        }
        assert!(["user", "user:{id", "{}"].iter().all(|typed| typed.parse::<KeyTemplate>().is_err()));
    }

    #[test]
    fn file_names_suggest_templates() {
        let of = |name: &str| KeyTemplate::of_file(name.as_ref()).map(|it| it.to_string());
        for (name, word) in [
            ("a/Users (2).csv", "user"),
            ("order_items-2027-01-09.tsv", "order_item"),
            ("addresses.csv", "address"),
            ("countries.csv", "country"),
            ("movies.csv", "movie"),
            ("status.csv", "status"),
        ] {
            assert_eq!(of(name), Some(format!("{word}:{{id}}")));
        }
        assert_eq!([of("/dev/stdin"), of("2027.csv"), of("{a}.csv")], [None, None, None]);
    }
}
