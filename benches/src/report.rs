//! `skink-bench report`: runs the suite, saves each section's results, and writes the pages and plots from the saved
//! results.
//!
//! | Template in `benches/templates/` | Output |
//! | --- | --- |
//! | `benchmarks.md.in`, `paper.md.in` | `docs/benchmarks.md`, `docs/paper.md` |
//! | `readme-NAME.md.in` | `README.md`, between `<!-- report:NAME -->` and `<!-- /report:NAME -->` |

mod plot;
mod template;

use crate::Result;
use crate::machine;
use crate::results::Results;
use crate::suite::{Section, Settings};
use clap::{Args, ValueEnum};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const PAGES: [&str; 2] = ["benchmarks", "paper"];
const README_REGIONS: [&str; 2] = ["recovery", "comparison"];
/// The shortest throughput measurement that may be published.
const MIN_WINDOW: Duration = Duration::from_secs(5);

/// The results of the sections, by name.
type Sections = BTreeMap<String, Results>;

/// What the report runs, and where it goes.
#[derive(Debug, Args)]
pub struct Options {
    /// Run only these sections, and use the saved results of the others.
    #[arg(long, value_name = "SECTION", value_delimiter = ',')]
    only: Vec<Section>,
    /// Run nothing, and write the pages from the saved results.
    #[arg(long, conflicts_with = "only")]
    render: bool,
    /// Write below this directory [default: the repository; with --quick, its target/report].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// Produces the report. If a measurement fails, the pages are still written, and the failure is returned at the end.
pub fn run(options: &Options, settings: &Settings) -> Result<()> {
    let repository = fs::canonicalize(REPOSITORY)?;
    let out = match &options.out {
        Some(out) => out.clone(),
        None if settings.quick => repository.join("target/report"),
        None if cfg!(debug_assertions) && !options.render => {
            return Err("a debug build must not measure for the documentation: use --quick or --out".into());
        }
        None if settings.window() < MIN_WINDOW => {
            return Err(
                format!("the documentation needs windows of {MIN_WINDOW:?}: raise --window-ms or use --out").into()
            );
        }
        None => repository.clone(),
    };
    let is_selected = |section| !options.render && (options.only.is_empty() || options.only.contains(section));
    let (commit, date) = (commit(), machine::output("date", &["-u", "+%F"]).unwrap_or_default());
    let (mut sections, mut failed) = (Sections::new(), Vec::new());
    for section in Section::value_variants() {
        let name = section.name();
        let file = out.join(format!("benches/results/{name}.tsv"));
        if is_selected(section) {
            eprintln!("{name}");
            let start = Instant::now();
            let mut results = section.run(settings);
            results.set_fact("commit", &commit);
            results.set_fact("date", &date);
            write(&file, &results.encode())?;
            eprintln!("{name}: {} s", start.elapsed().as_secs());
            failed.extend(results.fact("failures").map(|_| name.clone()));
        }
        let saved = if file.exists() { Results::decode(&fs::read_to_string(&file)?)? } else { Results::default() };
        sections.insert(name, saved);
    }
    publish(&sections, &repository, &out)?;
    eprintln!("wrote README.md, docs/benchmarks.md, docs/paper.md and docs/plots in {}", out.display());
    if failed.is_empty() {
        Ok(())
    } else {
        Err(format!("some measurements failed; repeat them with --only {}", failed.join(",")).into())
    }
}

/// Returns the repository's commit, and notes any uncommitted changes to the code.
fn commit() -> String {
    let git = |arguments: &[&str]| machine::output("git", &[&["-C", REPOSITORY], arguments].concat());
    let commit = git(&["rev-parse", "--short", "HEAD"]).unwrap_or_else(|| "unknown".to_owned());
    let is_modified = git(&["status", "--porcelain", "*.rs", "*.toml"]).is_some_and(|changes| !changes.is_empty());
    format!("`{commit}`{}", if is_modified { " with uncommitted changes" } else { "" })
}

fn publish(sections: &Sections, repository: &Path, out: &Path) -> Result<()> {
    let render = |name: &str| {
        let template = fs::read_to_string(repository.join(format!("benches/templates/{name}.md.in")))?;
        Result::Ok(template::render(&template, sections).map_err(|error| format!("{name}.md.in: {error}"))?)
    };
    for page in PAGES {
        write(&out.join(format!("docs/{page}.md")), &render(page)?)?;
    }
    let mut readme = fs::read_to_string(repository.join("README.md"))?;
    for region in README_REGIONS {
        readme = template::replace_region(&readme, region, &render(&format!("readme-{region}"))?)?;
    }
    write(&out.join("README.md"), &readme)?;
    write(&out.join("docs/plots/recovery.svg"), &plot::recovery(&sections["recovery"]))?;
    write(&out.join("docs/plots/recovery-timeline.svg"), &plot::timeline(&sections["recovery"]))?;
    let breakdown = plot::breakdown(&sections["paper-bitmap"], &sections["paper-defaults"]);
    write(&out.join("docs/plots/recovery-breakdown.svg"), &breakdown)?;
    write(&out.join("docs/plots/sustained.svg"), &plot::sustained(&sections["sustained"]))?;
    write(&out.join("docs/plots/throughput.svg"), &plot::throughput(&sections["server"], &sections["cluster"]))
}

fn write(path: &Path, text: &str) -> Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    Ok(fs::write(path, text)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_render_without_results() {
        let sections = Section::value_variants().iter().map(|section| (section.name(), Results::default())).collect();
        let out = tempfile::tempdir().unwrap();
        publish(&sections, Path::new(REPOSITORY), out.path()).unwrap();
        for page in ["README.md", "docs/benchmarks.md", "docs/paper.md"] {
            let text = fs::read_to_string(out.path().join(page)).unwrap();
            assert!(text.contains("not measured") && !text.contains("{{"), "{text}");
        }
    }
}
