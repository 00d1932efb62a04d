//! What 0.5.0 wrote: its export imports, and its directories and backups are refused untouched.
//! `tests/fixtures/make-0.5.0` describes the data.

use skink_tests::cluster::Addresses;
use skink_tests::server::{Ended, run};
use skink_tests::{Server, Watchdog, binary, tools};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

const EXPORT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/0.5.0.jsonl");

/// Requests on one connection after the import, with the words of their replies.
const IMPORTED: &[(&str, &str)] = &[
    ("DBSIZE", ":13"),
    ("MGET string empty expiring", "*3 hello  soon"),
    ("PEXPIRETIME string", ":-1"),
    ("PEXPIRETIME expiring", ":7258118400000"),
    ("BITPOS bitmap 1", ":100"),
    ("PFCOUNT visitors", ":3"),
    ("LRANGE list 0 -1", "*3 a b a"),
    ("PEXPIRETIME list", ":7258118400001"),
    ("HLEN hash", ":2"),
    ("HMGET hash name age", "*2 Ann 30"),
    ("SORT set ALPHA", "*2 green red"),
    ("ZRANGE zset 0 -1 WITHSCORES", "*6 low -inf middle 0.1 high inf"),
    ("XRANGE stream - +", "*3 *2 1-1 *2 job a *2 3-1 *2 job c *2 4-1 *2 job d"),
    ("XPENDING stream workers", "*4 :2 2-1 3-1 *2 *2 ann 1 *2 bob 1"),
    ("XGROUP CREATECONSUMER stream workers idle", ":0"),
    ("XREADGROUP GROUP workers ann STREAMS stream >", "*1 *2 stream *1 *2 4-1 *2 job d"),
    ("XREADGROUP GROUP unread ann COUNT 1 STREAMS stream >", "*1 *2 stream *1 *2 1-1 *2 job a"),
    ("XLEN empty-stream", ":0"),
    ("XGROUP DESTROY empty-stream workers", ":1"),
    ("SELECT 15", "+OK"),
    ("DBSIZE", ":1"),
    ("GET string", "fifteen"),
    ("SELECT 1", "+OK"),
    ("DBSIZE", ":2"),
    ("GET string", "one"),
];

fn assert_imported(server: &Server) {
    let mut wire = server.wire();
    assert_eq!(wire.call(&[b"GET", b"binary\0\xff"]), b"$4\r\n\xfe\r\n\0\r\n");
    let long: Vec<u32> = redis::cmd("LRANGE").arg("long").arg(0).arg(-1).query(&mut server.connect()).unwrap();
    assert!(long.into_iter().eq(1..=3000));

    wire.exchange("XINFO STREAM stream FULL", "");
    let stream = wire.words();
    let counters = "last-generated-id 4-1 max-deleted-entry-id 2-1 entries-added :4";
    assert!(stream.contains(counters) && stream.contains("3-1 bob :1700000000000 :5"), "{stream}");

    for (request, reply) in IMPORTED {
        wire.exchange(request, "");
        assert_eq!(wire.words(), *reply, "{request}");
    }
    assert_eq!(wire.call(&[b"HGET", b"hash\xff", b"\0"]), b"$1\r\n\xfe\r\n");
}

#[test]
fn export_imports_from_a_file_and_from_a_pipe() {
    let _watchdog = Watchdog::minutes(5, "export_imports_from_a_file_and_from_a_pipe");
    let text = fs::read_to_string(EXPORT).unwrap();
    for (file, input) in [(&[EXPORT][..], ""), (&[], text.as_str())] {
        let server = Server::start(&[]);
        let arguments = [&["import", "--connect", server.address()], file].concat();
        tools::run(binary::skink().to_str().unwrap(), &arguments, input);
        assert_imported(&server);
    }
}

/// Every path below a folder, with the contents of each file.
type Tree = BTreeMap<PathBuf, Option<Vec<u8>>>;

fn tree(folder: &Path) -> Tree {
    let mut found = Tree::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        let contents = path.is_file().then(|| fs::read(&path).unwrap());
        if contents.is_none() {
            found.extend(tree(&path));
        }
        found.insert(path, contents);
    }
    found
}

/// A private copy of the directories and the backup.
struct Fixtures(TempDir);

impl Fixtures {
    fn unpack() -> Fixtures {
        let folder = tempfile::tempdir().unwrap();
        let packed = zstd::Decoder::new(&include_bytes!("../../fixtures/0.5.0.tar.zst")[..]).unwrap();
        tar::Archive::new(packed).unpack(folder.path()).unwrap();
        Fixtures(folder)
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_string()
    }

    /// Returns the path of the last directory in `name`.
    fn newest_in(&self, name: &str) -> String {
        let paths = fs::read_dir(self.path(name)).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| path.is_dir()).max().unwrap().to_str().unwrap().to_string()
    }

    /// Checks that `skink arguments` fails with the advice, and creates, changes and removes nothing. Returns its exit
    /// code.
    #[track_caller]
    fn assert_refused(&self, arguments: &[&str]) -> i32 {
        self.assert_refused_with(&["skink export", "skink import", "docs/guide/upgrade.md"], arguments)
    }

    #[track_caller]
    fn assert_refused_with(&self, advice: &[&str], arguments: &[&str]) -> i32 {
        let before = tree(self.0.path());
        let Ended { code, text } = run(arguments);
        assert!(text.contains("skink 0.5.0 or older"), "{arguments:?}: {text}");
        assert!(matches!(code, Some(1 | 2)), "{arguments:?} ended with {code:?}: {text}");
        assert!(advice.iter().all(|part| text.contains(part)), "{arguments:?}: {text}");
        let after = tree(self.0.path());
        let changed = Vec::from_iter(before.keys().chain(after.keys()).filter(|p| before.get(*p) != after.get(*p)));
        assert!(changed.is_empty(), "{arguments:?} changed {changed:?}");
        code.unwrap()
    }
}

#[test]
fn server_refuses_old_directories_untouched() {
    let _watchdog = Watchdog::minutes(5, "server_refuses_old_directories_untouched");
    let fixtures = Fixtures::unpack();
    let as_member = Addresses::free().options(1, false, &[]);
    let as_member = Vec::from_iter(as_member.iter().map(String::as_str));
    for data in [fixtures.path("standalone"), fixtures.path("member")] {
        for options in [&["--listen", "127.0.0.1:0"][..], &as_member] {
            assert_eq!(fixtures.assert_refused(&[&["serve", "--data", &data], options].concat()), 2);
        }
    }
}

#[test]
fn tools_refuse_old_directories_untouched() {
    let _watchdog = Watchdog::minutes(5, "tools_refuse_old_directories_untouched");
    let fixtures = Fixtures::unpack();
    let target = fixtures.path("restored");
    for data in [fixtures.path("standalone"), fixtures.path("member")] {
        fixtures.assert_refused(&["shell", "--data", &data, "-c", "PING"]);
        fixtures.assert_refused(&["inspect", "deplog", &data]);
        fixtures.assert_refused(&["verify", &data]);
        for flags in [&[][..], &["--force-new-cluster"], &["--accept-data-loss"], &["--until", "131072"]] {
            fixtures.assert_refused(&[&["restore", &data, "--data", &target], flags].concat());
        }
    }
}

#[test]
fn tools_refuse_old_backups_untouched() {
    let _watchdog = Watchdog::minutes(5, "tools_refuse_old_backups_untouched");
    let fixtures = Fixtures::unpack();
    let target = fixtures.path("restored");
    for source in [fixtures.path("backups"), fixtures.newest_in("backups"), fixtures.newest_in("member/checkpoints")] {
        fixtures.assert_refused(&["verify", &source]);
        for flags in [&[][..], &["--on-demand"], &["--accept-data-loss"], &["--until", "131072"]] {
            fixtures.assert_refused(&[&["restore", &source, "--data", &target], flags].concat());
        }
    }
}

#[test]
fn backup_refuses_a_folder_of_old_backups_untouched() {
    let _watchdog = Watchdog::minutes(5, "backup_refuses_a_folder_of_old_backups_untouched");
    let (fixtures, server) = (Fixtures::unpack(), Server::start(&[]));
    server.wire().exchange("SET string new", "+OK");
    // If this succeeded, `--keep` would remove the old backup.
    fixtures.assert_refused_with(
        &["into a new folder"],
        &["backup", "--from", server.address(), "--to", &fixtures.path("backups"), "--keep", "1"],
    );
}
