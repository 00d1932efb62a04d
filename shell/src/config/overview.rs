//! The text of `skink --help`: the subcommands by purpose, which clap cannot group by itself, and examples.

use clap::Command;
use std::fmt::Write;

/// Each heading, and the names of its subcommands.
const GROUPS: [(&str, &[&str]); 5] = [
    ("Get started", &["demo", "serve", "shell"]),
    ("Operate a cluster", &["init", "status", "replica", "slots", "upgrade", "certs"]),
    ("Recover, back up and move data", &["undo", "backup", "restore", "export", "import"]),
    ("Check files", &["verify", "inspect"]),
    ("Set up your terminal", &["completions", "man-pages"]),
];

/// Each command line, and what it does.
const EXAMPLES: [(&str, &str); 8] = [
    ("skink serve --data data", "Run one server, on 127.0.0.1:7379"),
    ("skink shell", "Open a shell on that server"),
    ("skink shell -c 'SHOW QUEUES'", "Count the jobs in each queue"),
    ("skink init db1 db2 db3", "Prepare a cluster of three machines"),
    ("skink status --connect db1:7379", "Check a cluster"),
    ("skink undo", "Bring back the keys of a wrong FLUSHALL"),
    ("skink backup --to backups --every 6h", "Take a backup every six hours"),
    ("skink import --from redis://old:6379", "Copy all keys from Redis"),
];

/// Gives `command` its help text.
pub(super) fn add(command: Command) -> Command {
    let (header, literal) = (command.get_styles().get_header(), command.get_styles().get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_string();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about).expect("a group names subcommands");
            let _ = writeln!(template, "  {literal}{name:11}{literal:#}  {about}");
        }
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    let mut examples = format!("{header}Examples:{header:#}\n");
    for (line, purpose) in EXAMPLES {
        let _ = writeln!(examples, "  {line:38}  # {purpose}");
    }
    command.help_template(template).after_help(examples + "\nRun 'skink COMMAND --help' for the options of a command.")
}

#[cfg(test)]
mod tests {
    use super::{EXAMPLES, GROUPS};
    use crate::config::cli::definition;

    #[test]
    fn each_subcommand_is_in_one_group() {
        let (command, mut grouped) = (definition(), GROUPS.map(|(_, names)| names).concat());
        let mut all = Vec::from_iter(command.get_subcommands().map(clap::Command::get_name));
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
    }

    #[test]
    fn examples_are_valid() {
        for (line, _) in EXAMPLES {
            let (words, quoted) = line.split_once(" '").map_or((line, None), |(words, rest)| (words, Some(rest)));
            let parsed = definition().try_get_matches_from(words.split(' ').chain(quoted));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
    }
}
