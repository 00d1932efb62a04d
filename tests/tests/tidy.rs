//! Repository-wide checks of conventions that the compiler does not enforce.
#![allow(clippy::unwrap_used, reason = "tests: a failure is a panic")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Component, Path, PathBuf};

/// A crate of the product.
struct Crate {
    folder: &'static str,
    /// The crates that it may depend on.
    below: &'static [&'static str],
    /// The most lines of product code, without comments and blank lines. A commit that raises the number must say what
    /// the users gain, and why nothing can go instead. One that deletes much lowers it.
    max_lines: usize,
    /// The nested modules that must be free of import cycles too, even with their parent.
    nested: &'static [&'static str],
}

const CRATES: [Crate; 7] = [
    Crate { folder: "engine/commands", below: &[], max_lines: 18_700, nested: &["command/*"] },
    Crate {
        folder: "engine",
        below: &["commands"],
        max_lines: 20_800,
        nested: &[
            "backup/archive",
            "backup/verify",
            "checkpoint/transfer",
            "directory/catalog",
            "directory/label",
            "directory/manifest",
            "files/page",
            "pacing/*",
            "testing/fuzzing",
        ],
    },
    Crate {
        folder: "replication",
        below: &["commands", "engine"],
        max_lines: 33_000,
        nested: &[
            "batch/progress",
            "cluster/*",
            "core/*",
            "log_reader/*",
            "node/donor",
            "node/flow_control",
            "node/health",
            "node/membership",
            "node/requests",
            "parallelizer/work",
            "types/*",
        ],
    },
    Crate { folder: "server/protocol", below: &["commands"], max_lines: 8_900, nested: &[] },
    Crate {
        folder: "server",
        below: &["commands", "engine", "replication", "protocol"],
        max_lines: 26_500,
        nested: &["connection/*", "context/reconfigure", "util/*"],
    },
    Crate {
        folder: "shell/tools",
        below: &["commands", "protocol"],
        max_lines: 23_700,
        nested: &["client/points", "client/recovery", "client/secret", "client/show", "terminal/*"],
    },
    Crate {
        folder: "shell",
        below: &["commands", "engine", "replication", "protocol", "server", "tools"],
        max_lines: 5_100,
        nested: &["commands/*", "config/*", "process/*"],
    },
];
/// How far a crate may be below its ceiling.
const MAX_SPARE_LINES: usize = 1000;
/// The folders at the root of the repository.
const TOP_LEVEL: [&str; 7] = ["engine", "replication", "server", "shell", "tests", "benches", "docs"];
/// The most top-level modules that a product crate may have.
const MAX_MODULES: usize = 17;
/// The files that may contain unsafe blocks. Each explains why at its top.
const UNSAFE_FILES: [&str; 5] = [
    "engine/commands/src/memory.rs",
    "engine/src/env/map.rs",
    "server/src/net/send_queue.rs",
    "server/src/script/lua/direct.rs",
    "shell/tools/src/repl/sql/virtual_table.rs",
];

// These words are split so that this file does not match its own checks.
const UNSAFE: &str = concat!("un", "safe");
const BANNED: [&str; 5] = [
    concat!("to", "do!("),
    concat!("unimple", "mented!("),
    concat!("db", "g!("),
    concat!("#[ig", "nore]"),
    concat!("#[ig", "nore = \"\""),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the root-relative path and contents of every file with `extension`, except build and fuzzing output.
fn files(extension: &str) -> Vec<(String, String)> {
    let mut files = Vec::new();
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root().join(&folder)).expect("folders of the tree can be read") {
            let entry = entry.expect("folders of the tree can be read");
            let path = folder.join(entry.file_name());
            let name = entry.file_name().to_string_lossy().into_owned();
            let kind = entry.file_type().expect("a file has a type");
            if kind.is_dir() && !name.starts_with('.') && !["target", "corpus", "artifacts"].contains(&name.as_str()) {
                folders.push(path);
            } else if kind.is_file() && path.extension().is_some_and(|found| found == extension) {
                let text = fs::read_to_string(root().join(&path)).expect("sources and documents are UTF-8");
                files.push((path.to_string_lossy().into_owned(), text));
            }
        }
    }
    assert!(!files.is_empty());
    files.sort();
    files
}

/// Splits the path of a source file of the product into its crate's folder and its path below `src/`.
fn source_of(path: &str) -> Option<(&str, &str)> {
    path.split_once("/src/").filter(|(folder, _)| CRATES.iter().any(|it| it.folder == *folder))
}

/// Fails with one line per violation of `rule`, if there are any.
fn expect_none(rule: &str, wrong: Vec<String>) {
    assert!(wrong.is_empty(), "{rule}:\n  {}", wrong.join("\n  "));
}

/// Strips a `//` comment from a line.
fn code(line: &str) -> &str {
    line.split("//").next().unwrap_or_default()
}

/// Strips the module of unit tests from the end of a source file.
fn without_tests(text: &str) -> &str {
    text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default()
}

/// Returns the `crate::` paths in the product code of `text`, with groups expanded and a `/` after each name.
fn imported_paths(text: &str) -> BTreeSet<String> {
    let product = String::from_iter(without_tests(text).lines().map(code)).replace("(in crate::", "");
    let mut paths = BTreeSet::new();
    for rest in product.split("crate::").skip(1) {
        let (mut path, mut groups) = (String::new(), Vec::new());
        for c in rest.chars() {
            match c {
                '{' => groups.push(path.len()),
                _ if c.is_alphanumeric() || "_:".contains(c) => path.push(c),
                _ => {
                    paths.insert(path.replace("::", "/") + "/");
                    groups.pop_if(|_| c == '}');
                    let Some(&prefix) = groups.last() else { break };
                    path.truncate(prefix);
                }
            }
        }
    }
    paths.retain(|path| !path.ends_with("//"));
    paths
}

/// Returns the imports between a crate's top-level modules and its `nested` ones. `sources` are relative to `src/`.
fn imports(sources: &[(&str, &str)], nested: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
    // A module is `NAME.rs` together with the folder `NAME/`.
    let module_of = |path: &str| {
        let names: Vec<&str> = path.split('/').take(2).collect();
        let inner = names.join("/");
        let is_listed = nested.contains(&&*inner) || nested.contains(&&*format!("{}/*", names[0]));
        let exists = || sources.iter().any(|(file, _)| file.strip_suffix(".rs") == Some(&inner));
        if is_listed && exists() { inner } else { names[0].to_string() }
    };
    let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (file, text) in sources {
        let parent = file.trim_end_matches(|c| c != '/').replace('/', "::");
        // A module that re-exports an item of its child would otherwise hide a cycle through that item.
        let own = file.trim_end_matches(".rs").replace('/', "::");
        let text =
            text.replace("super::", &format!("crate::{parent}")).replace("pub use ", &format!("use crate::{own}::"));
        let paths = imported_paths(&text);
        imports
            .entry(module_of(file.trim_end_matches(".rs")))
            .or_default()
            .extend(paths.iter().map(|path| module_of(path)));
    }
    imports
}

/// Returns the modules that are part of an import cycle, or lie between two cycles.
fn in_cycles(mut imports: BTreeMap<String, BTreeSet<String>>) -> Vec<String> {
    loop {
        let has_edge = |from: &String, to: &String| from != to && imports[from].contains(to);
        let is_end = |module: &&String| {
            !imports.keys().any(|other| has_edge(module, other)) || !imports.keys().any(|other| has_edge(other, module))
        };
        match imports.keys().find(is_end).cloned() {
            Some(module) => imports.remove(&module),
            None => return imports.into_keys().collect(),
        };
    }
}

#[test]
fn folders_import_one_way() {
    let files = files("rs");
    let mut wrong = Vec::new();
    for Crate { folder, nested, .. } in CRATES {
        let folder = format!("{folder}/src/");
        let product = files.iter().filter(|(path, _)| !path.contains("/tests"));
        let sources: Vec<_> =
            product.filter_map(|(path, text)| Some((path.strip_prefix(&folder)?, text.as_str()))).collect();
        for name in nested {
            assert!(root().join(format!("{folder}{}.rs", name.trim_end_matches("/*"))).exists(), "no {folder}{name}");
        }
        for nested in [&[], nested] {
            wrong.extend(in_cycles(imports(&sources, nested)).iter().map(|module| format!("{folder}{module}")));
        }
    }
    expect_none("the modules of a crate import one way, but these form a cycle", wrong);
}

#[test]
fn import_check_finds_a_cycle() {
    let sources = [
        ("a.rs", "use crate::{b::{X, d}, c};"),
        ("b.rs", "// crate::a"),
        ("c.rs", "crate::a::f();"),
        ("d.rs", "use crate::a;"),
    ];
    assert_eq!(in_cycles(imports(&sources, &[])), ["a", "c"]);
    let sources = [("a/x.rs", "use crate::a::{Z, y as w};"), ("a/y.rs", "use super::x::X;")];
    assert!(in_cycles(imports(&sources, &[])).is_empty());
    assert_eq!(in_cycles(imports(&sources, &["a/*"])), ["a/x", "a/y"]);
}

#[test]
fn crates_have_few_top_level_modules() {
    let files = files("rs");
    for Crate { folder: layer, .. } in CRATES {
        let names = files.iter().filter_map(|(path, _)| path.strip_prefix(&format!("{layer}/src/")));
        let count = names.filter(|name| !name.contains('/') && !["lib.rs", "main.rs"].contains(name)).count();
        assert!(count <= MAX_MODULES, "{layer} has {count} top-level modules; move some into the layer they belong to");
    }
}

#[test]
fn crates_stay_below_their_ceilings() {
    let files = files("rs");
    let mut wrong = Vec::new();
    for Crate { folder: layer, max_lines: ceiling, .. } in CRATES {
        let is_product = |path: &str| {
            path.starts_with(&format!("{layer}/src/")) && !["/test", "/env/sim"].iter().any(|it| path.contains(it))
        };
        let is_code = |line: &&str| !code(line).trim().is_empty();
        let product = files.iter().filter(|(path, _)| is_product(path));
        let lines: usize = product.map(|(_, text)| without_tests(text).lines().filter(is_code).count()).sum();
        if lines > ceiling || lines + MAX_SPARE_LINES < ceiling {
            wrong.push(format!("{layer} has {lines} lines, and a ceiling of {ceiling}"));
        }
    }
    expect_none("each crate is at most a little below its ceiling in CRATES, and never above it", wrong);
}

#[test]
fn crates_depend_inwards() {
    let mut wrong = Vec::new();
    for Crate { folder, below, .. } in CRATES {
        let manifest = fs::read_to_string(root().join(folder).join("Cargo.toml")).expect("each crate has a manifest");
        for line in manifest.lines().filter_map(|line| line.strip_prefix("skink-")) {
            let name = line.split(['.', ' ', '=']).next().unwrap_or_default();
            // A crate may be its own dev-dependency.
            if !below.contains(&name) && !folder.ends_with(name) {
                wrong.push(format!("{folder} on {name}"));
            }
        }
    }
    expect_none("crates depend only on inner layers", wrong);
}

#[test]
fn unsafe_code_is_confined_to_listed_files() {
    let is_word = |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    let mut found = BTreeSet::new();
    for (path, text) in files("rs") {
        for line in text.lines().map(code).filter(|line| !line.contains("reason = ")) {
            for (at, _) in line.match_indices(UNSAFE) {
                let before = at.checked_sub(1).and_then(|at| line.as_bytes().get(at));
                if !is_word(before) && !is_word(line.as_bytes().get(at + UNSAFE.len())) {
                    found.insert(path.clone());
                }
            }
        }
    }
    let expected: BTreeSet<String> = UNSAFE_FILES.iter().map(ToString::to_string).collect();
    assert_eq!(found, expected, "files with {UNSAFE} blocks");
}

#[test]
fn no_placeholders_or_unexplained_ignores() {
    let mut wrong = Vec::new();
    for (path, text) in files("rs") {
        for (number, line) in text.lines().enumerate() {
            if BANNED.iter().any(|banned| code(line).contains(banned)) {
                wrong.push(format!("{path}:{}: {}", number + 1, line.trim()));
            }
        }
    }
    expect_none("no placeholders, no debug output, no ignored test without a reason", wrong);
}

/// Returns whether `code`, which has no spaces, names a `Result` whose error type is `String`.
fn has_string_error(code: &str) -> bool {
    code.match_indices("Result<").any(|(at, _)| {
        let mut depth = 0;
        let rest = code[at..].replace("->", "");
        let end = rest.find(|c| {
            depth += i32::from(c == '<') - i32::from(c == '>');
            c == '>' && depth == 0
        });
        end.is_some_and(|end| rest[..end].trim_end_matches(',').ends_with(",String"))
    })
}

#[test]
fn errors_are_typed() {
    assert!(has_string_error("Result<Result<Vec<u8>,String>,Fault>") && !has_string_error("Result<Map<u8,String>,E>"));
    let is_product =
        |path: &str| source_of(path).is_some_and(|(folder, _)| !folder.starts_with("shell")) && !path.contains("/test");
    let wrong = files("rs").into_iter().filter(|(path, text)| {
        let product = without_tests(text).lines().flat_map(|it| code(it).split(' '));
        is_product(path) && has_string_error(&String::from_iter(product))
    });
    expect_none("an error has a type that says what the caller must do", wrong.map(|(path, _)| path).collect());
}

/// Returns whether `code` makes a bit mask from a variable that it casts, such as an enum's discriminant.
fn shifts_by_a_cast(code: &str) -> bool {
    code.split(" << ").skip(1).any(|amount| {
        let amount = amount.trim_start_matches(['(', '*']);
        let rest = amount.trim_start_matches(|c: char| c.is_ascii_lowercase() || "_.".contains(c));
        rest.len() < amount.len() && rest.starts_with(" as ")
    })
}

/// Such a shift overflows once the enum has more variants than the integer has bits, and a release build then silently
/// gives two variants the same bit. The compiler does check a discriminant that is itself the mask.
#[test]
fn sets_of_variants_cannot_overflow() {
    assert!(shifts_by_a_cast("off | 1 << *rule as u64") && shifts_by_a_cast("bits & (1 << (self.kind as u8))"));
    assert!(!shifts_by_a_cast("1 << (later % ROW as u32)") && !shifts_by_a_cast("(1 << 16) + BLOCK as u64"));
    let wrong = files("rs")
        .into_iter()
        .filter(|(path, text)| path.contains("/src/") && text.lines().map(code).any(shifts_by_a_cast));
    expect_none("a set of variants is an array, or each discriminant is a mask", wrong.map(|(path, _)| path).collect());
}

/// A renamed test would otherwise leave its group unnoticed, and then fail on a busy machine.
#[test]
fn tests_that_run_last_are_in_a_nextest_group() {
    let config = fs::read_to_string(root().join(".config/nextest.toml")).expect("the file is there");
    let in_groups: BTreeSet<String> =
        config.split("test(=").skip(1).map(|rest| rest.split_once(')').unwrap().0.to_string()).collect();
    let mut marked = BTreeSet::new();
    for (path, text) in files("rs") {
        for test in text.split("\n#[ignore = \"runs last").skip(1) {
            // The path is tests/tests/EXECUTABLE/MODULE.rs.
            let module = path.splitn(4, '/').last().unwrap().trim_end_matches(".rs").replace('/', "::");
            let name = test.split_once("fn ").unwrap().1.split_once('(').unwrap().0;
            marked.insert(format!("{module}::{name}"));
        }
    }
    let wrong = marked.symmetric_difference(&in_groups).cloned().collect();
    expect_none("a test is named in .config/nextest.toml if and only if it is marked as one that runs last", wrong);
}

#[test]
fn every_file_has_module_docs() {
    let is_documented =
        |text: &str| text.lines().find(|line| !line.starts_with("#![")).is_some_and(|line| line.starts_with("//! "));
    let wrong = files("rs").into_iter().filter(|(_, text)| !is_documented(text)).map(|(path, _)| path);
    expect_none("a file starts with its //! documentation", wrong.collect());
}

#[test]
fn every_file_is_compiled() {
    let sources = files("rs");
    let mut wrong = Vec::new();
    for (path, _) in sources.iter().filter(|(path, _)| path.contains("/src/") && !path.contains("/src/bin/")) {
        let path = Path::new(path);
        let (Some(name), Some(folder)) = (path.file_stem().and_then(|name| name.to_str()), path.parent()) else {
            continue;
        };
        let parents = [folder.with_extension("rs"), folder.join("lib.rs"), folder.join("main.rs")];
        let declaration = format!("mod {name};");
        let is_named = sources.iter().any(|(other, text)| {
            parents.iter().any(|parent| parent == Path::new(other))
                && text
                    .lines()
                    .any(|line| line.starts_with("pub") && line.ends_with(&declaration) || line == declaration)
        });
        if !is_named && !["lib", "main"].contains(&name) {
            wrong.push(path.display().to_string());
        }
    }
    expect_none("every source file is declared as a module", wrong);
}

/// Resolves `link` relative to the file `from`, without `.` or `..` components.
fn resolved(from: &str, link: &str) -> PathBuf {
    let mut path = PathBuf::new();
    for component in Path::new(from).parent().unwrap_or(Path::new("")).join(link).components() {
        match component {
            Component::ParentDir => {
                path.pop();
            }
            Component::Normal(name) => path.push(name),
            _ => {}
        }
    }
    path
}

/// Returns the anchor of a heading in rendered Markdown.
fn anchor(heading: &str) -> String {
    let heading = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

#[test]
fn markdown_links_resolve() {
    let documents = files("md");
    let mut wrong = Vec::new();
    for (path, text) in &documents {
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.starts_with("http") {
                continue;
            }
            let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { PathBuf::from(path) } else { resolved(path, file) };
            let text = documents.iter().find(|(other, _)| Path::new(other) == target).map(|(_, text)| text);
            let has_anchor = fragment.is_empty()
                || text.is_some_and(|text| text.lines().any(|line| line.starts_with('#') && anchor(line) == fragment));
            if !root().join(&target).exists() || !has_anchor {
                wrong.push(format!("{path}: {link}"));
            }
        }
    }
    expect_none("links resolve", wrong);
}

#[test]
fn readme_is_short() {
    let readme = fs::read_to_string(root().join("README.md")).expect("there is a README");
    let lines = readme.lines().count();
    assert!(lines <= 140, "README.md has {lines} lines; move details to a guide");
    let wide = readme.lines().filter(|line| line.chars().count() > 120);
    expect_none("README.md has at most 120 columns, also where it is generated", wide.map(str::to_string).collect());
}

/// The book has only the pages that these two lists name.
#[test]
fn contents_list_every_page() {
    let mut listed = BTreeSet::from([PathBuf::from("docs/README.md")]);
    for list in ["docs/README.md", "docs/decisions/README.md"] {
        let text = fs::read_to_string(root().join(list)).expect("the file is there");
        let items = text.lines().filter(|line| line.starts_with("- [") || line.starts_with(char::is_numeric));
        let links = items.filter_map(|item| item.split_once("](")?.1.split_once(')'));
        listed.extend(links.map(|(link, _)| resolved(list, link)));
    }
    let pages = files("md").into_iter().map(|(path, _)| path).filter(|path| path.starts_with("docs/"));
    let wrong = pages.filter(|path| !listed.contains(Path::new(path)));
    expect_none("each page is listed in docs/README.md or docs/decisions/README.md", wrong.collect());
}

#[test]
fn named_files_exist() {
    let mut wrong = Vec::new();
    let mut check = |path: &str, name: &str| {
        if !root().join(name).exists() {
            wrong.push(format!("{path}: {name}"));
        }
    };
    // In documents, check backticked text that looks like a repository path.
    for (path, text) in files("md") {
        for name in text.split('`').skip(1).step_by(2) {
            let is_path = name.split_once('/').is_some_and(|(first, _)| TOP_LEVEL.contains(&first));
            if is_path && !name.contains([' ', '*', '<', '{']) {
                check(&path, name);
            }
        }
    }
    // In source files, check references to documents.
    for (path, text) in files("rs") {
        for name in text.split('`').filter(|name| name.starts_with("docs/") && name.ends_with(".md")) {
            check(&path, name);
        }
    }
    expect_none("files that are named exist", wrong);
}

/// Returns the names of code in a document that no source has. The last two parts of a path must be in one source.
fn unknown_names<'a>(document: &'a str, sources: &[BTreeSet<&str>]) -> Vec<&'a str> {
    let spans = document.split("```").step_by(2).flat_map(|prose| prose.split('`').skip(1).step_by(2));
    let is_name = |span: &&str| {
        let has_hump = span.as_bytes().windows(2).any(|it| it[0].is_ascii_lowercase() && it[1].is_ascii_uppercase());
        span.split("::").all(|part| part.starts_with(char::is_alphabetic) && words(part).eq([part]))
            && (has_hump || span.contains([':', '_']))
    };
    let exists = |name: &str| sources.iter().any(|source| name.rsplit("::").take(2).all(|part| source.contains(part)));
    spans.map(|span| span.trim_end_matches("()")).filter(is_name).filter(|name| !exists(name)).collect()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

#[test]
fn named_code_exists() {
    let sample = "`Store::get()`, `Store::put`, `Log::get`, `MAX_KEYS`, `LogFile`, `GET a_b`, ```\nno_such\n```";
    let sources = [BTreeSet::from(["Store", "get"]), BTreeSet::from(["Log", "put"])];
    assert_eq!(unknown_names(sample, &sources), ["Store::put", "Log::get", "MAX_KEYS", "LogFile"]);

    let mut sources = [files("rs"), files("toml"), files("py")].concat();
    for path in [".cargo/config.toml", ".github/workflows/release.yml"] {
        sources.push((path.into(), fs::read_to_string(root().join(path)).expect("the file is there")));
    }
    let sources = Vec::from_iter(sources.iter().map(|(path, text)| words(path).chain(words(text)).collect()));
    // The pages for users name the settings of other programs, and none of Skink's code.
    let is_for_users = |path: &str| {
        path.starts_with("docs/guide/") || path.starts_with("docs/reference/") && !path.ends_with("/formats.md")
    };
    let mut wrong = Vec::new();
    for (path, text) in files("md").iter().filter(|(path, _)| !is_for_users(path)) {
        wrong.extend(unknown_names(text, &sources).iter().map(|name| format!("{path}: {name}")));
    }
    expect_none("the names of code in the documents exist", wrong);
}

/// Returns the backticked names in `text` between the markers `from` and `to`.
fn named_between<'a>(text: &'a str, from: &str, to: &str) -> BTreeSet<&'a str> {
    let (_, rest) = text.split_once(from).unwrap_or_else(|| panic!("there is no {from:?}"));
    let (part, _) = rest.split_once(to).unwrap_or_else(|| panic!("there is no {to:?}"));
    part.split('`').skip(1).step_by(2).collect()
}

#[test]
fn architecture_doc_is_complete() {
    let map = fs::read_to_string(root().join("docs/architecture.md")).expect("there is a map");
    let (files_named, threads_named) =
        (named_between(&map, "## Code map", "## Threads"), named_between(&map, "## Threads", "## Invariants"));
    let (_, invariants) = map.split_once("## Invariants").expect("there is a table of invariants");
    let mut wrong = Vec::new();
    for (path, text) in files("rs") {
        let parts: Vec<&str> = path.split('/').collect();
        if let Some((layer, source)) = source_of(&path)
            && let Some((folder, _)) = source.split_once('/')
            && !files_named.contains(format!("{layer}/src/{folder}/").as_str())
        {
            wrong.push(format!("{path}: {layer}/src/{folder}/ is not in the code map"));
        }
        // Find thread names where the threads are spawned, ignoring any numeric suffix.
        let is_code = source_of(&path).is_some() && !path.ends_with("tests.rs");
        for line in text.lines().filter(|line| {
            is_code
                && (line.contains("spawn(\"")
                    || line.contains("ReaderThread::")
                    || line.replace(".name()", "").contains(".name("))
        }) {
            let name = line.split('"').nth(1).map(|name| name.split('{').next().unwrap_or(name));
            let is_named = |name: &str| threads_named.iter().any(|thread| thread.trim_end_matches('N') == name);
            if name.is_some_and(|name| !name.is_empty() && !name.contains(char::is_whitespace) && !is_named(name)) {
                wrong.push(format!("{path}: the thread {name:?} is not in the table"));
            }
        }
        // Each checked invariant has its own file in the simulator.
        if let ["tests", "tests", "simulator", "checkers", file] = parts[..] {
            let name = file.trim_end_matches(".rs").to_uppercase();
            let is_name = name.len() == 2 && name.ends_with(|last: char| last.is_ascii_digit());
            if is_name && !invariants.lines().any(|line| line.starts_with("| ") && line.contains(&format!("{name} |")))
            {
                wrong.push(format!("{name}, which {path} checks, is not in the table of invariants"));
            }
        }
    }
    expect_none("docs/architecture.md is complete", wrong);
}

#[test]
fn fuzz_target_lists_agree() {
    let in_the_tests: BTreeSet<String> = skink_fuzz::TARGETS.iter().map(|target| target.name.to_string()).collect();
    let read = |path: &str| fs::read_to_string(root().join(path)).expect("the file is there");
    let manifest = read("tests/fuzz/Cargo.toml");
    let binaries = manifest.split("[[bin]]").skip(1).map(|binary| {
        let value = |key: &str| {
            let line = binary.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(" = \""));
            line.unwrap_or_else(|| panic!("no {key} in {binary}")).trim_end_matches('"').to_string()
        };
        assert_eq!(value("path"), format!("fuzz_targets/{}.rs", value("name")));
        value("name")
    });
    assert_eq!(binaries.collect::<BTreeSet<String>>(), in_the_tests, "binaries of tests/fuzz/Cargo.toml");
    let mut sources = BTreeSet::new();
    for (path, text) in files("rs") {
        if let Some(name) = path.strip_prefix("tests/fuzz/fuzz_targets/") {
            let name = name.trim_end_matches(".rs").to_string();
            assert!(text.contains(&format!("\"{name}\"")), "{path} runs another target");
            sources.insert(name);
        }
    }
    assert_eq!(sources, in_the_tests, "files of tests/fuzz/fuzz_targets");
    let justfile = read("justfile");
    let (before, _) = justfile.split_once("\nfuzz TARGET").expect("there is a recipe");
    let comment: Vec<&str> = before.lines().rev().take_while(|line| line.starts_with('#')).collect();
    let comment: Vec<&str> = comment.iter().rev().map(|line| line.trim_start_matches("# ")).collect();
    let comment = comment.join(" ");
    let (_, list) = comment.split_once(": ").expect("the recipe lists the targets");
    let listed = list.trim_end_matches('.').split(", ").map(str::to_string);
    assert_eq!(listed.collect::<BTreeSet<String>>(), in_the_tests, "targets listed in the justfile");
}
