//! The values that one benchmark measured, their file format, and their presentation as median and range.
//!
//! A results file has tab-separated lines of two kinds:
//!
//! ```text
//! FACT       TEXT                             the commit, the machine, a setting or a version
//! CONTENDER  METRIC  UNIT  VALUE VALUE ...    one value per round
//! ```

use crate::Result;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// Units whose values are shown as plain whole numbers.
const COUNTS: [&str; 4] = ["writes", "jobs", "errors", "kills"];

/// One measured value.
#[derive(Debug, Clone, PartialEq)]
pub struct Measurement {
    /// The name by which templates refer to the value.
    pub metric: String,
    /// `ms`, `µs`, `ns`, `/s`, `MB`, `GB`, `bytes`, `%`, `million`, `instructions`, a count such as `jobs`, or `x` for
    /// a ratio.
    pub unit: &'static str,
    /// The value.
    pub value: f64,
}

impl Measurement {
    /// Creates a measurement.
    pub fn new(metric: impl Into<String>, unit: &'static str, value: f64) -> Self {
        Self { metric: metric.into(), unit, value }
    }

    /// Creates a measurement in milliseconds.
    pub fn time(metric: impl Into<String>, time: Duration) -> Self {
        Self::new(metric, "ms", time.as_secs_f64() * 1e3)
    }

    /// Creates a measurement in megabytes.
    pub fn megabytes(metric: impl Into<String>, bytes: u64) -> Self {
        Self::new(metric, "MB", bytes as f64 / 1e6)
    }
}

/// The values of one metric for one contender. There is at least one.
#[derive(Debug, Clone, PartialEq)]
pub struct Series {
    unit: String,
    values: Vec<f64>,
}

impl Series {
    /// Returns the values in the order of measurement.
    pub fn values(&self) -> &[f64] {
        &self.values
    }

    /// Returns the median.
    pub fn median(&self) -> f64 {
        let mut sorted = self.values.clone();
        sorted.sort_by(f64::total_cmp);
        f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2])
    }

    /// Returns whether every value is better than every value of `other`. Otherwise the difference may be noise.
    pub fn beats(&self, other: &Self) -> bool {
        let is_cost = ["ms", "µs", "ns", "instructions"].contains(&self.unit.as_str());
        if is_cost { self.is_below(other) } else { other.is_below(self) }
    }

    /// Formats the ratio of the medians, or "tie" if neither series beats the other.
    pub fn ratio_text(&self, divisor: &Self) -> String {
        let differs = self.beats(divisor) || divisor.beats(self);
        if differs { round(self.median() / divisor.median()) + "×" } else { "tie".to_owned() }
    }

    /// Ranges that touch when they are rounded count as overlapping.
    fn is_below(&self, other: &Self) -> bool {
        let (max, min) = (self.bound(f64::max), other.bound(f64::min));
        max < min && other.number(max) != other.number(min)
    }

    fn bound(&self, pick: fn(f64, f64) -> f64) -> f64 {
        self.values.iter().copied().fold(f64::NAN, pick)
    }

    /// Formats the median with its unit.
    pub fn median_text(&self) -> String {
        self.number(self.median()) + &self.scale().1
    }

    /// Formats all values in the order of measurement, with their unit.
    pub fn list_text(&self) -> String {
        self.values.iter().map(|value| self.number(*value)).collect::<Vec<_>>().join(", ") + &self.scale().1
    }

    fn number(&self, value: f64) -> String {
        if COUNTS.contains(&self.unit.as_str()) { format!("{value:.0}") } else { round(value / self.scale().0) }
    }

    fn scale(&self) -> (f64, String) {
        match self.unit.as_str() {
            "ms" if self.median() >= 1e3 => (1e3, " s".to_owned()),
            "/s" => (1e3, "k/s".to_owned()),
            "instructions" => (1e3, "k".to_owned()),
            "x" => (1.0, "×".to_owned()),
            "%" => (1.0, "%".to_owned()),
            unit if COUNTS.contains(&unit) => (1.0, String::new()),
            unit => (1.0, format!(" {unit}")),
        }
    }
}

/// Shows the median, and the range unless it is a single value.
impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (min, max) = (self.number(self.bound(f64::min)), self.number(self.bound(f64::max)));
        f.write_str(&self.median_text())?;
        if min == max { Ok(()) } else { write!(f, " ({min}–{max})") }
    }
}

/// Rounds to two significant digits, or to a whole number if that has more.
fn round(value: f64) -> String {
    let decimals = if value > 0.0 { (1.0 - (value * 1.005).log10().floor()).max(0.0) as usize } else { 0 };
    format!("{value:.decimals$}")
}

/// The results of one benchmark.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Results {
    facts: BTreeMap<String, String>,
    /// Indexed by contender and metric.
    series: BTreeMap<(String, String), Series>,
}

impl Results {
    /// Records a fact about the run.
    pub fn set_fact(&mut self, name: &str, text: impl ToString) {
        self.facts.insert(name.to_owned(), text.to_string());
    }

    /// Returns a fact about the run.
    pub fn fact(&self, name: &str) -> Option<&str> {
        self.facts.get(name).map(String::as_str)
    }

    /// Prints a contender's error, and adds its name and the error's first clause to the fact `failures`.
    pub fn add_failure(&mut self, contender: &str, error: &dyn fmt::Display) {
        eprintln!("{contender} failed: {error}");
        let earlier = self.fact("failures").map_or("measurements failed for ".to_owned(), |text| format!("{text}, "));
        let error = error.to_string();
        let reason = error.split([';', '\t', '\r', '\n']).next().unwrap_or_default();
        self.set_fact("failures", format!("{earlier}{contender} ({reason})"));
        self.set_fact(&format!("{contender}-failure"), reason);
    }

    /// Returns whether a measurement of this contender failed.
    pub fn has_failed(&self, contender: &str) -> bool {
        self.facts.contains_key(&format!("{contender}-failure"))
    }

    /// Appends a value to its series.
    pub fn add(&mut self, contender: &str, Measurement { metric, unit, value }: Measurement) {
        let empty = Series { unit: unit.to_owned(), values: Vec::new() };
        self.series.entry((contender.to_owned(), metric)).or_insert(empty).values.push(value);
    }

    /// Returns the values of a metric, if it was measured.
    pub fn get(&self, contender: &str, metric: &str) -> Option<&Series> {
        self.series.get(&(contender.to_owned(), metric.to_owned()))
    }

    /// Returns all metrics of a contender.
    pub fn metrics(&self, contender: &str) -> impl Iterator<Item = &str> {
        self.series.keys().filter(move |(name, _)| name == contender).map(|(_, metric)| metric.as_str())
    }

    /// Encodes the results as a results file.
    pub fn encode(&self) -> String {
        let facts = self.facts.iter().map(|(name, text)| format!("{name}\t{text}\n"));
        let series = self.series.iter().map(|((contender, metric), Series { unit, values })| {
            let values: Vec<String> = values.iter().map(|value| ((value * 1e3).round() / 1e3).to_string()).collect();
            format!("{contender}\t{metric}\t{unit}\t{}\n", values.join(" "))
        });
        facts.chain(series).collect()
    }

    /// Decodes a results file.
    pub fn decode(text: &str) -> Result<Self> {
        let mut results = Self::default();
        for line in text.lines() {
            match line.split('\t').collect::<Vec<_>>()[..] {
                [name, text] => results.set_fact(name, text),
                [contender, metric, unit, values] => {
                    let values = values.split(' ').map(|value| Ok(value.parse()?)).collect::<Result<_>>()?;
                    let series = Series { unit: unit.to_owned(), values };
                    results.series.insert((contender.to_owned(), metric.to_owned()), series);
                }
                _ => return Err(format!("invalid line in results file: {line}").into()),
            }
        }
        Ok(results)
    }
}

/// Shows one line per series, grouped by metric.
impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rows: Vec<_> = self.series.iter().collect();
        rows.sort_by_key(|((_, metric), _)| metric);
        rows.iter().try_for_each(|((contender, metric), series)| writeln!(f, "{metric:<24} {contender:<12} {series}"))
    }
}

#[cfg(test)]
mod tests {
    use super::{Measurement, Results};

    fn results(unit: &'static str, values: &[f64]) -> Results {
        let mut results = Results::default();
        values.iter().for_each(|value| results.add("skink", Measurement::new("metric", unit, *value)));
        results
    }

    #[test]
    fn series_shows_median_and_range() {
        let shown = |unit, values: &[f64]| results(unit, values).get("skink", "metric").unwrap().to_string();
        assert_eq!(shown("ms", &[1500.0, 900.0, 12_340.0]), "1.5 s (0.90–12)");
        assert_eq!(shown("/s", &[120_000.0, 140_000.0]), "130k/s (120–140)");
        assert_eq!(shown("ms", &[0.0, 0.0]), "0 ms");
        assert_eq!(shown("writes", &[0.0, 3.0, 17.0]), "3 (0–17)");
        assert_eq!(shown("x", &[9.99]), "10×");
    }

    #[test]
    fn results_file_round_trips() {
        let mut results = results("ms", &[0.25, 3.0]);
        results.set_fact("commit", "abc");
        assert_eq!(Results::decode(&results.encode()).unwrap(), results);
        assert!(Results::decode("skink\tmetric\tms\t").is_err());
    }
}
