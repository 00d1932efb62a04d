//! Fills in the placeholders of a template.
//!
//! | Placeholder | Replaced by |
//! | --- | --- |
//! | `{{fact NAME [SECTION...]}}` | A fact about these sections, or about all. If they differ in it, all its values. |
//! | `{{cells SECTION METRIC CONTENDER...}}` | One table cell per contender, with the median and the range. `-` is an empty cell. |
//! | `{{ranked SECTION METRIC CONTENDER...}}` | The same, with the best in bold unless its range overlaps another. |
//! | `{{ratio SECTION METRIC A B}}` | The median of A over that of B, or "tie" if their ranges overlap. |
//! | `{{lists SECTION METRIC CONTENDER...}}` | One table cell per contender, with all values in order. |
//! | `{{rows SECTION CONTENDER/GROUP...}}` | A table row for each LABEL of the metrics `GROUP:LABEL`, unless all its medians are 0. |
//! | `{{warnings SECTION...}}` | A warning for each section that had failures or ran on a busy host. |

use super::Sections;
use crate::Result;
use crate::results::{Results, Series};
use std::collections::BTreeSet;

const MISSING: &str = "not measured";
/// If the hypervisor withholds this percentage of the CPU time or more, the figures are noticeably distorted.
const NOISY_PERCENT: u64 = 5;

/// Replaces all placeholders.
pub(super) fn render(template: &str, sections: &Sections) -> Result<String> {
    let mut parts = template.split("{{");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (placeholder, rest) = part.split_once("}}").ok_or("unterminated placeholder")?;
        text += &expand(placeholder, sections)?;
        text += rest;
    }
    Ok(text)
}

fn expand(placeholder: &str, sections: &Sections) -> Result<String> {
    let section = |name: &str| sections.get(name).ok_or_else(|| format!("unknown section {name}"));
    match placeholder.split_whitespace().collect::<Vec<_>>()[..] {
        ["fact", name, ref names @ ..] => {
            let selected: Vec<&Results> = match names {
                [] => sections.values().collect(),
                names => names.iter().copied().map(section).collect::<std::result::Result<_, _>>()?,
            };
            let values: BTreeSet<&str> = selected.iter().filter_map(|results| results.fact(name)).collect();
            Ok(if values.is_empty() { format!("({MISSING})") } else { Vec::from_iter(values).join(" and ") })
        }
        [kind @ ("cells" | "ranked" | "ratio" | "lists"), name, metric, ref contenders @ ..] => {
            let results = section(name)?;
            let row: Vec<Option<&Series>> = contenders.iter().map(|contender| results.get(contender, metric)).collect();
            let is_complete = results.fact("commit").is_some() && results.fact("failures").is_none();
            // Every row includes Skink, which is never skipped.
            if is_complete && row.iter().all(Option::is_none) {
                return Err(format!("no results for {{{{{placeholder}}}}}").into());
            }
            Ok(match (kind, &row[..]) {
                ("ratio", [Some(dividend), Some(divisor)]) => dividend.ratio_text(divisor),
                ("ratio", _) => MISSING.to_owned(),
                _ => cells(results, contenders, &row, kind),
            })
        }
        ["rows", name, ref columns @ ..] => rows(section(name)?, columns),
        ["warnings", ref names @ ..] => names.iter().map(|name| Ok(warnings(name, section(name)?))).collect(),
        _ => Err(format!("invalid placeholder {{{{{placeholder}}}}}").into()),
    }
}

fn cells(results: &Results, contenders: &[&str], row: &[Option<&Series>], kind: &str) -> String {
    let measured = || row.iter().flatten();
    let rivals = measured().count().saturating_sub(1);
    let wins = |series: &Series| rivals > 0 && measured().filter(|other| series.beats(other)).count() == rivals;
    let cell = |(contender, series): (&&str, &Option<&Series>)| match series {
        Some(series) if kind == "ranked" && wins(series) => format!("**{series}**"),
        Some(series) if kind == "lists" => series.list_text(),
        Some(series) => series.to_string(),
        None if results.has_failed(contender) => "failed".to_owned(),
        None if *contender == "-" => String::new(),
        None => MISSING.to_owned(),
    };
    contenders.iter().zip(row).map(cell).collect::<Vec<_>>().join(" | ")
}

fn rows(results: &Results, columns: &[&str]) -> Result<String> {
    let columns = columns.iter().map(|column| column.split_once('/').ok_or_else(|| format!("invalid column {column}")));
    let columns = columns.collect::<std::result::Result<Vec<_>, _>>()?;
    let mut labels = BTreeSet::new();
    for (contender, group) in &columns {
        let shown =
            results.metrics(contender).filter(|it| results.get(contender, it).is_some_and(|it| it.median() > 0.0));
        labels.extend(shown.filter_map(|metric| metric.strip_prefix(group)?.strip_prefix(':')));
    }
    let row = |label: &str| {
        let cell = |(contender, group): &(&str, &str)| match results.get(contender, &format!("{group}:{label}")) {
            Some(series) => series.to_string(),
            None if results.has_failed(contender) => "failed".to_owned(),
            None => String::new(),
        };
        format!("| {label} | {} |", columns.iter().map(cell).collect::<Vec<_>>().join(" | "))
    };
    Ok(if labels.is_empty() { row(MISSING) } else { labels.into_iter().map(row).collect::<Vec<_>>().join("\n") })
}

fn warnings(name: &str, results: &Results) -> String {
    let stolen = results.fact("stolen-percent").and_then(|text| text.parse::<u64>().ok());
    let noise =
        stolen.filter(|it| *it >= NOISY_PERCENT).map(|it| format!("the hypervisor withheld {it}% of the CPU time"));
    let warnings = results.fact("failures").map(str::to_owned).into_iter().chain(noise);
    warnings.map(|warning| format!("\n\n**Warning:** in the {name} section, {warning}.")).collect()
}

/// Replaces the text between the markers of a region.
pub(super) fn replace_region(document: &str, name: &str, text: &str) -> Result<String> {
    let (start, end) = (format!("<!-- report:{name} -->\n"), format!("<!-- /report:{name} -->"));
    let parts = document.split_once(&start).and_then(|(before, rest)| Some((before, rest.split_once(&end)?.1)));
    let (before, after) = parts.ok_or_else(|| format!("README.md has no region {name}"))?;
    Ok(format!("{before}{start}\n{text}\n{end}{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sections() -> Sections {
        let server =
            "commit\tabc\nskink\tset\t/s\t2000\nvalkey\tset\t/s\t3000\nskink\tp99\tms\t2\nvalkey\tp99\tms\t3\n";
        let cluster = "commit\tdef\nfailures\tmeasurements failed for etcd\n";
        [("server", server), ("cluster", cluster)]
            .map(|(name, text)| (name.into(), Results::decode(text).unwrap()))
            .into()
    }

    #[test]
    fn winner_is_bold_and_missing_peers_are_marked() {
        let row = |template| render(template, &sections()).unwrap();
        assert_eq!(row("{{ranked server set skink valkey kvrocks}}"), "2.0k/s | **3.0k/s** | not measured");
        assert_eq!(row("{{ranked server p99 skink - valkey}}"), "**2.0 ms** |  | 3.0 ms");
    }

    #[test]
    fn overlapping_ranges_are_ties() {
        // Each case has the values of a, b and c, whether a is bold, and the ratio of a to b.
        for (unit, [a, b, c], is_bold, ratio) in [
            ("/s", ["36 54 58", "41 52 52", "8 9 10"], false, "tie"),
            ("/s", ["52.2 54 58", "41 50 52.1", "8 9 10"], false, "tie"),
            ("/s", ["53 60 61", "29 30 52", "8 9 55"], false, "2.0×"),
            ("/s", ["53 60 61", "29 30 52", "8 9 10"], true, "2.0×"),
            ("ms", ["1 2 5", "3 4 6", "8 9 10"], false, "tie"),
            ("ms", ["1 2 2", "3 4 6", "8 9 10"], true, "0.50×"),
        ] {
            let results = Results::decode(&format!("a\tm\t{unit}\t{a}\nb\tm\t{unit}\t{b}\nc\tm\t{unit}\t{c}\n"));
            let sections = [("s".to_owned(), results.unwrap())].into();
            let row = render("{{ranked s m a b c}}", &sections).unwrap();
            assert_eq!(
                row.split(" | ").map(|it| it.contains('*')).collect::<Vec<_>>(),
                [is_bold, false, false],
                "{row}"
            );
            assert_eq!(render("{{ratio s m a b}}", &sections).unwrap(), ratio, "{row}");
        }
    }

    #[test]
    fn mixed_commits_and_failures_are_disclosed() {
        assert_eq!(render("{{fact commit cluster}}", &sections()).unwrap(), "def");
        let text = render("{{fact commit}}.{{warnings server cluster}}", &sections()).unwrap();
        assert_eq!(text, "abc and def.\n\n**Warning:** in the cluster section, measurements failed for etcd.");
    }

    #[test]
    fn failed_contender_keeps_its_figures_and_has_a_stated_gap() {
        let mut results = Results::decode("commit\tabc\nskink\tget\tms\t3 1 20\npeer\tload\tms\t5\n").unwrap();
        results.add_failure("peer", &"a server exited; its log ends with:\nsome\tlines");
        let sections = [("big".to_owned(), Results::decode(&results.encode()).unwrap())].into();
        let text = render("{{cells big load peer}} / {{lists big get skink peer other}}{{warnings big}}", &sections);
        let warning = "**Warning:** in the big section, measurements failed for peer (a server exited).";
        assert_eq!(text.unwrap(), format!("5.0 ms / 3.0, 1.0, 20 ms | failed | not measured\n\n{warning}"));
    }

    #[test]
    fn rows_come_from_the_results() {
        let results = "a\tset:io\tµs\t2\na\tset:idle\tµs\t0\na\tget:other\tµs\t1\nb\tget:wal\tµs\t3\n";
        let sections = [("s".to_owned(), Results::decode(results).unwrap())].into();
        assert_eq!(render("{{rows s a/set b/get}}", &sections).unwrap(), "| io | 2.0 µs |  |\n| wal |  | 3.0 µs |");
    }

    #[test]
    fn misspelled_placeholders_are_errors() {
        for template in ["{{cells server sett skink}}", "{{cells serve set skink}}", "{{sum}}", "{{fact commit"] {
            assert!(render(template, &sections()).is_err(), "{template}");
        }
    }

    #[test]
    fn only_the_region_is_replaced() {
        let document = |text: &str| format!("a\n<!-- report:x -->\n{text}<!-- /report:x -->\nb\n");
        assert_eq!(replace_region(&document("old\n"), "x", "new\n").unwrap(), document("\nnew\n\n"));
        assert!(replace_region(&document(""), "y", "").is_err());
    }
}
