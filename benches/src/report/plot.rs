//! Draws the report's plots as SVG.

use crate::results::{Results, Series};
use crate::suite::MODES;

const WIDTH: f64 = 760.0;
/// The left edge of the plot area. Row labels are to its left.
const LEFT: f64 = 136.0;
/// The top edge of the plot area. The title and the legend are above it.
const TOP: f64 = 72.0;

// Colours from the colour-blind-safe palette of Okabe and Ito.
const BLUE: &str = "#0072b2";
const LIGHT_BLUE: &str = "#56b4e9";
const RED: &str = "#d55e00";
const GREY: &str = "#b0b0b0";
const BLACK: &str = "#222";

/// A plot with labelled rows over a shared horizontal axis.
struct Plot {
    svg: String,
    row_height: f64,
    /// Pixels per unit of the axis.
    scale: f64,
}

/// A horizontal axis that starts at zero.
struct Axis<'a> {
    label: &'a str,
    /// The largest value to show.
    max: f64,
    /// The length in pixels.
    length: f64,
}

impl Plot {
    fn new(title: &str, legend: &[(&str, &str)], rows: &[&str], row_height: f64, axis: Axis<'_>) -> Self {
        let bottom = TOP + row_height * rows.len() as f64;
        let height = bottom + 50.0;
        let svg = format!(
            "<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' height='{height}' viewBox='0 0 {WIDTH} {height}' \
             font-family='Helvetica, Arial, sans-serif' font-size='13' fill='{BLACK}'>\n"
        );
        // Ticks are multiples of 1, 2 or 5 times a power of ten.
        let max = if axis.max > 0.0 { axis.max } else { 1.0 };
        let power = 10f64.powf((max / 8.0).log10().floor());
        let step = [1.0, 2.0, 5.0].into_iter().find(|step| step * power >= max / 8.0).unwrap_or(10.0) * power;
        let mut plot = Self { svg, row_height, scale: axis.length / max };
        plot.rectangle(0.0, 0.0, WIDTH, height, "white");
        plot.text(16.0, 26.0, "font-size='16' font-weight='bold'", title);
        let mut x = LEFT;
        for (colour, label) in legend {
            plot.rectangle(x, 43.0, 12.0, 12.0, colour);
            plot.text(x + 18.0, 54.0, "", label);
            x += 36.0 + 7.2 * label.len() as f64;
        }
        for tick in (0..=(max / step) as u32).map(|index| f64::from(index) * step) {
            plot.rectangle(plot.x(tick), TOP, 1.0, bottom - TOP + 4.0, "#e4e4e4");
            plot.text(plot.x(tick), bottom + 18.0, "text-anchor='middle'", &((tick * 1e3).round() / 1e3).to_string());
        }
        plot.text(LEFT + axis.length / 2.0, bottom + 38.0, "text-anchor='middle'", axis.label);
        for (row, label) in rows.iter().enumerate() {
            plot.text(LEFT - 10.0, plot.y(row, 0.5) + 4.0, "text-anchor='end'", label);
        }
        plot
    }

    fn x(&self, value: f64) -> f64 {
        LEFT + value * self.scale
    }

    /// Returns the position at `share` of a row's height, from its bottom.
    fn y(&self, row: usize, share: f64) -> f64 {
        TOP + self.row_height * (row as f64 + 1.0 - share)
    }

    fn rectangle(&mut self, x: f64, y: f64, width: f64, height: f64, colour: &str) {
        self.svg += &format!("<rect x='{x:.1}' y='{y:.1}' width='{width:.1}' height='{height:.1}' fill='{colour}'/>\n");
    }

    fn text(&mut self, x: f64, y: f64, attributes: &str, text: &str) {
        self.svg += &format!("<text x='{x:.1}' y='{y:.1}' {attributes}>{text}</text>\n");
    }

    /// Draws a bar between two values of the axis, wide enough to be visible.
    fn bar(&mut self, row: usize, from: f64, to: f64, colour: &str) {
        let width = ((to - from) * self.scale).max(1.5);
        self.rectangle(self.x(from), self.y(row, 0.8), width, 0.6 * self.row_height, colour);
    }

    fn finish(self) -> String {
        self.svg + "</svg>\n"
    }
}

fn row_labels() -> [&'static str; 4] {
    MODES.map(|mode| if mode == "handoff" { "handoff (default)" } else { mode })
}

fn seconds(series: &Series) -> f64 {
    series.median() / 1e3
}

/// Plots how long a restarted replica is unavailable and how long it catches up.
pub(super) fn recovery(results: &Results) -> String {
    let rows = MODES.map(|mode| {
        let metric = |name| results.get(&format!("{mode}-5"), name);
        metric("first-reply").zip(metric("up-to-date"))
    });
    let max = rows.iter().flatten().map(|(first, last)| seconds(first).max(seconds(last))).fold(0.0, f64::max);
    let title = format!("A replica restarts under load after missing {} writes", results.fact("missed").unwrap_or("?"));
    let legend = [(RED, "not answering"), (LIGHT_BLUE, "answering while it catches up")];
    let axis = Axis { label: "seconds since the process started", max, length: 450.0 };
    let mut plot = Plot::new(&title, &legend, &row_labels(), 46.0, axis);
    for (row, times) in rows.into_iter().enumerate() {
        let Some((first, last)) = times else { continue };
        plot.bar(row, 0.0, seconds(last), LIGHT_BLUE);
        plot.bar(row, 0.0, seconds(first), RED);
        let (x, y) = (plot.x(seconds(first).max(seconds(last))) + 8.0, plot.y(row, 0.5));
        plot.text(x, y - 3.0, "font-weight='bold'", &format!("first reply after {}", first.median_text()));
        plot.text(x, y + 13.0, "", &format!("up to date after {}", last.median_text()));
    }
    plot.finish()
}

/// Plots the steps of a recovery, like the paper's figure 7. They can overlap, so their bars are not stacked.
pub(super) fn breakdown(bitmap: &Results, defaults: &Results) -> String {
    let rows = MODES.map(|mode| {
        let results = if mode == "handoff" { defaults } else { bitmap };
        ["download", "installation", "last-old", "first-reply"].map(|metric| results.get(mode, metric))
    });
    let legend = [(GREY, "download"), (BLUE, "installation"), (LIGHT_BLUE, "old commands"), (RED, "first new command")];
    let max = rows.into_iter().flatten().flatten().map(seconds).fold(0.0, f64::max);
    let axis = Axis { label: "seconds", max, length: 480.0 };
    let mut plot = Plot::new("Time taken by the steps of a recovery", &legend, &row_labels(), 75.0, axis);
    for (row, steps) in rows.into_iter().enumerate() {
        for ((series, (colour, _)), share) in steps.into_iter().zip(legend).zip([0.9, 0.7, 0.5, 0.3]) {
            let Some(series) = series else { continue };
            let (width, y) = ((seconds(series) * plot.scale).max(1.5), plot.y(row, share));
            plot.rectangle(LEFT, y, width, 13.0, colour);
            plot.text(LEFT + width + 8.0, y + 11.0, "", &series.to_string());
        }
    }
    plot.finish()
}

/// Plots old and new commands over time, like the paper's figure 6.
pub(super) fn timeline(results: &Results) -> String {
    let rows = MODES.map(|mode| {
        let values =
            |name| results.get(&format!("{mode}-5"), &format!("timeline-{name}")).map_or(&[][..], Series::values);
        ["from", "to", "new", "old"].map(values)
    });
    let max = |column: usize| rows.iter().flat_map(|row| row[column]).copied().fold(0.0, f64::max);
    let (end, top) = (max(1) / 1e3, max(2).max(1.0));
    let new = format!("new commands per second (0 to {:.0}k)", top / 1e3);
    let legend = [(LIGHT_BLUE, new.as_str()), (BLACK, "old commands left (0 to 100%)")];
    let axis = Axis { label: "seconds since the process started", max: end, length: 600.0 };
    let mut plot =
        Plot::new("Old and new commands until the replica is up to date", &legend, &row_labels(), 80.0, axis);
    for (row, [from, to, new, old]) in rows.into_iter().enumerate() {
        let mut line = format!("{LEFT},{:.1}", plot.y(row, 0.85));
        for (((from, to), new), old) in from.iter().zip(to).zip(new).zip(old) {
            let (left, right, share) = (plot.x(from / 1e3), plot.x(to / 1e3), 0.85 * new / top);
            plot.rectangle(left, plot.y(row, share), right - left, share * plot.row_height, LIGHT_BLUE);
            line += &format!(" {right:.1},{:.1}", plot.y(row, 0.85 * old / 100.0));
        }
        plot.rectangle(LEFT, plot.y(row, 0.0), 600.0, 1.0, GREY);
        plot.svg += &format!("<polyline points='{line}' fill='none' stroke='{BLACK}' stroke-width='1.5'/>\n");
    }
    plot.finish()
}

/// Plots the rate and the disk use in each second of sustained overwrites.
pub(super) fn sustained(results: &Results) -> String {
    let labels = ["Skink, 3 replicas", "Skink, 1 server", "Valkey, 1 server", "Kvrocks, 1 server"];
    let rows = ["skink-3", "skink-1", "valkey-1", "kvrocks-1"].map(|contender| {
        let values = |metric| results.get(contender, metric).map_or(&[][..], Series::values);
        ["duration", "timeline-rate", "timeline-disk"].map(values)
    });
    let max = |column: usize| rows.iter().flat_map(|row| row[column]).copied().fold(0.0, f64::max);
    let (top_rate, top_disk) = (max(1).max(1.0), max(2).max(1.0));
    let rate = format!("writes per second (0 to {:.0}k)", top_rate / 1e3);
    let disk = format!("disk use over live data (0 to {top_disk:.1}×)");
    let axis = Axis { label: "seconds", max: max(0) / 1e3, length: 600.0 };
    let mut plot = Plot::new("Overwrites at full speed", &[(LIGHT_BLUE, &rate), (BLACK, &disk)], &labels, 90.0, axis);
    for (row, [duration, rates, disk]) in rows.into_iter().enumerate() {
        plot.rectangle(LEFT, plot.y(row, 0.0), 600.0, 1.0, GREY);
        let Some(duration) = duration.first() else {
            plot.text(LEFT + 8.0, plot.y(row, 0.5) + 4.0, "", "not measured");
            continue;
        };
        let x = |sample: usize| plot.x(duration / 1e3 * sample as f64 / rates.len() as f64);
        let point = |sample, share: f64| format!("{:.1},{:.1} ", x(sample), plot.y(row, 0.85 * share));
        let steps = rates.iter().enumerate().flat_map(|(at, rate)| [at, at + 1].map(|at| point(at, rate / top_rate)));
        let area = point(0, 0.0) + &steps.collect::<String>() + &point(rates.len(), 0.0);
        let line: String = disk.iter().enumerate().map(|(at, ratio)| point(at + 1, ratio / top_disk)).collect();
        plot.svg += &format!("<polygon points='{area}' fill='{LIGHT_BLUE}'/>\n");
        plot.svg += &format!("<polyline points='{line}' fill='none' stroke='{BLACK}' stroke-width='1.5'/>\n");
    }
    plot.finish()
}

/// Plots the write throughput of all systems.
pub(super) fn throughput(server: &Results, cluster: &Results) -> String {
    let rows = [
        ("Skink, 1 server", server.get("skink", "set")),
        ("Valkey, 1 server", server.get("valkey", "set")),
        ("Redis, 1 server", server.get("redis", "set")),
        ("Kvrocks, 1 server", server.get("kvrocks", "set")),
        ("Skink, 3 replicas", cluster.get("skink", "set")),
        ("Valkey, 3 replicas", cluster.get("valkey", "set")),
        ("Redis, 3 replicas", cluster.get("redis", "set")),
        ("etcd, 3 replicas", cluster.get("etcd", "set")),
    ];
    let max = rows.iter().filter_map(|(_, series)| series.map(Series::median)).fold(0.0, f64::max) / 1e3;
    let axis = Axis { label: "thousand writes per second", max, length: 490.0 };
    let legend = [(BLUE, "Skink"), (GREY, "other systems")];
    let mut plot = Plot::new("Durable writes from 64 clients", &legend, &rows.map(|(label, _)| label), 30.0, axis);
    for (row, (label, series)) in rows.into_iter().enumerate() {
        let value = series.map_or(0.0, |series| series.median() / 1e3);
        plot.bar(row, 0.0, value, if label.starts_with("Skink") { BLUE } else { GREY });
        let text = series.map_or("not measured".to_owned(), Series::to_string);
        plot.text(plot.x(value) + 8.0, plot.y(row, 0.5) + 4.0, "", &text);
    }
    plot.finish()
}
