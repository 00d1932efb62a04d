//! Every kind of restore keeps the trees of collections usable, and the tools do not count their nodes as keys.

use super::{SMALL, text};
use skink_tests::collections::{contents, execute, fill};
use skink_tests::server::{run, verify};
use skink_tests::{Server, Watchdog};

/// Changes the existing trees, and creates others, whose ids must be new.
fn write_more(server: &Server) {
    fill(server, "new", 0..50);
    fill(server, "old", 2000..2050);
    execute(server, ["LPOP old:list 100", "ZPOPMIN old:zset 100", "PERSIST old:hash", "RENAME old:set renamed"]);
}

fn assert_counts(report: &str, name: &str, count: usize) {
    let line = report.lines().find(|line| line.trim_start().starts_with(name));
    assert!(line.is_some_and(|line| line.ends_with(&format!(" {count}"))), "{report}");
}

#[test]
fn collections_survive_every_kind_of_restore() {
    let _watchdog = Watchdog::minutes(5, "collections_survive_every_kind_of_restore");
    let folder = tempfile::tempdir().unwrap();
    let [local, remote, later] = ["local", "remote", "later"].map(|name| folder.path().join(name));
    let mut source = Server::start(&[SMALL, &["--retention", "1h", "--backup-dir", text(folder.path())]].concat());
    let shell =
        |script: &str| run(["shell", "--connect", source.address(), "-c", &format!(".mode list\n{script}")]).text;
    let column =
        |table: String, at| table.lines().filter_map(|it| it.split('|').nth(at)?.parse::<u64>().ok()).sum::<u64>();
    fill(&source, "old", 0..900);
    execute(
        &source,
        ["CHECKPOINT", "XGROUP CREATE old:stream g 0", "XREADGROUP GROUP g c COUNT 9 STREAMS old:stream >"],
    );
    fill(&source, "old", 900..1000);
    execute(&source, ["EXPIRE old:hash 100000"]);
    let point = column(shell("READ WHERE KEY = 'old:hash'"), 2).to_string();
    assert_eq!(column(shell("SHOW SEGMENTS"), 3), 5);
    assert!(shell("BACKUP TO 'local'").contains("keys|5\n"));
    assert_eq!(run(["backup", "--from", source.address(), "--to", text(&remote)]).code, Some(0));
    assert_counts(&verify(&remote).text, "keys", 5);
    assert_counts(&run(["inspect", "deplog", text(source.data())]).text, "large collections", 5);
    write_more(&source);
    shell("BACKUP TO 'later'");
    let expected = contents(&source);

    let restore = |from, options: &[&str], keys, then: &dyn Fn(&Server)| {
        let parent = tempfile::tempdir().unwrap();
        let data = parent.path().join("data");
        assert_counts(&run([&["restore", text(from), "--data", text(&data)], options].concat()).text, "keys", keys);
        let mut server = Server::on(&data, &[]);
        then(&server);
        server.kill9();
        server.restart();
        let restored = contents(&server);
        server.stop();
        server.assert_verifies();
        restored
    };
    for (from, options) in [
        (&remote, &[][..]),
        (&local, &["--on-demand"]),
        (&local, &["--reset-clock", "--shift-deadlines", "60"]),
        (&later, &["--until", &point]),
    ] {
        assert!(restore(from, options, 5, &write_more) == expected, "{options:?}");
    }

    // A survivor has some of its trees only in the WAL.
    fill(&source, "logged", 0..50);
    let expected = contents(&source);
    source.kill9();
    let unrelated = |server: &Server| execute(server, ["COPY old:list copy", "DEL copy"]);
    assert!(restore(source.data(), &["--force-new-cluster"], 15, &unrelated) == expected);
}
