//! One server that changes between the releases: its directory, backups, history and configuration.

use super::{assert_no_way_back, copy, files, finalize, mark, restart_as, restore, try_restore, version, watchdog};
use crate::SMALL;
use crate::redelivery::pop_without_reading;
use skink_tests::Release::{self, Current, Previous};
use skink_tests::Server;
use skink_tests::collections::{contents, execute, fill};
use skink_tests::server::run_release;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn start_previous(folder: &Path) -> Server {
    Server::try_release_on(
        Previous,
        &folder.join("data"),
        &[SMALL, &["--retention", "1h", "--script-timeout-ms", "5000"]].concat(),
    )
    .unwrap()
}

/// Changes collections of every type and runs a script. `round` must increase.
fn write(server: &Server, round: u32) {
    fill(server, "large", round * 50..(round + 1) * 50);
    execute(server, ["EVAL return(redis.call('SPOP','large:set',20)) 0", "SET expiring value EX 100000"]);
}

fn assert_verifies(release: Release, folder: &Path) {
    let ended = run_release(release, ["verify", folder.to_str().unwrap()]);
    assert_eq!(ended.code, Some(0), "{release:?}: {}", ended.text);
}

fn back_up(release: Release, server: &Server, to: &Path) {
    let ended = run_release(release, ["backup", "--from", server.address(), "--to", to.to_str().unwrap()]);
    assert_eq!(ended.code, Some(0), "{release:?}: {}", ended.text);
}

#[test]
#[ignore = "builds the previous release"]
fn either_release_opens_the_directory_until_finalization() {
    let _watchdog = watchdog("either_release_opens_the_directory_until_finalization");
    let folder = tempfile::tempdir().unwrap();
    let mut server = start_previous(folder.path());
    // An empty directory of the previous release is not a new one.
    server.stop();
    restart_as(&mut server, Current);
    let ends = [Server::kill9, Server::stop];
    let steps = ends.into_iter().flat_map(|end| [(end, Previous), (end, Current)]);
    for (round, (end, release)) in (0..).zip(steps) {
        write(&server, round);
        let expected = contents(&server);
        end(&mut server);
        assert_verifies(release, server.data());
        restart_as(&mut server, release);
        assert!(contents(&server) == expected, "round {round}");
    }
    assert_eq!(version(&server), 7);
    let long = "SET KEY v; WATCH KEY; EVAL redis.call('SET',KEYS[1],1) 1 KEY"
        .replace(" KEY", &format!(" {}", "k".repeat(4097)));
    server.wire().exchange(&long, &"-ERR the key has 4097 bytes; ".repeat(3));
    finalize(&server);
    server.wire().exchange(&format!("{long}; PING"), "+OK; +OK; ; +PONG");
    let expected = contents(&server);
    for end in ends {
        end(&mut server);
        assert_no_way_back(&mut server);
        assert!(contents(&server) == expected);
    }
}

#[test]
#[ignore = "builds the previous release"]
fn either_release_extends_the_index_images_of_the_other() {
    let _watchdog = watchdog("either_release_extends_the_index_images_of_the_other");
    const KEYS: usize = 3000;
    let folder = tempfile::tempdir().unwrap();
    let options = ["--segments", "1", "--log-file-mb", "2", "--max-value-mb", "1"];
    let mut server = Server::try_release_on(Previous, &folder.path().join("data"), &options).unwrap();
    let (mut images, mut expected) = (BTreeSet::new(), Vec::new());
    for (round, next) in [Current, Previous, Current, Previous].into_iter().enumerate() {
        // Half of the keys are new, and all of them are enough for a new image.
        let (first, mut wire) = (round * KEYS / 2, server.wire());
        let script = format!("for n = {first}, {} do redis.call('SET', n, ARGV[1]) end", first + KEYS - 1);
        assert_eq!(wire.call(&[b"EVAL", script.as_bytes(), b"0", &[b'a' + round as u8; 100]]), b"$-1\r\n");
        assert_eq!(wire.say("SAVE"), "+OK\\r\\n");
        server.stop();
        let mut saved = files(&server.data().join("checkpoints")).into_iter();
        let (_, image) = saved.rfind(|(path, _)| path.extension().is_some_and(|it| it == "idx")).unwrap();
        assert!(images.insert(image), "round {round} has written an image");
        [Previous, Current].into_iter().for_each(|release| assert_verifies(release, server.data()));
        restart_as(&mut server, next);
        expected.truncate(first);
        expected.extend([b'a' + round as u8; KEYS]);
        let script = "local all = '' for n = 0, #redis.call('KEYS', '*') - 1 do \
                      all = all .. redis.call('GETRANGE', n, 0, 0) end return all";
        let found = server.wire().call(&[b"EVAL", script.as_bytes(), b"0"]);
        assert!(found == [format!("${}\r\n", expected.len()).as_bytes(), &expected, b"\r\n"].concat(), "round {round}");
    }
    assert!(!server.log().contains("index image"), "{}", server.log());
}

#[test]
#[ignore = "builds the previous release"]
fn restores_keep_the_version_of_their_point() {
    let _watchdog = watchdog("restores_keep_the_version_of_their_point");
    let folder = tempfile::tempdir().unwrap();
    let [backups, crashed, refused] = ["backups", "crashed", "refused"].map(|name| folder.path().join(name));
    let mut server = start_previous(folder.path());
    let mut points = Vec::new();
    // Each release backs up a server of each, into the same folder.
    for (round, (serving, fetching)) in
        (0..).zip([(Previous, Previous), (Previous, Current), (Current, Previous), (Current, Current)])
    {
        server.kill9();
        restart_as(&mut server, serving);
        write(&server, round);
        points.push((mark(&server), contents(&server), 7));
        mark(&server);
        back_up(fetching, &server, &backups);
        let (point, expected, _) = points.last().unwrap();
        for release in [Previous, Current] {
            assert_verifies(release, &backups);
            assert!(contents(&restore(release, &backups, &[])) == contents(&server), "{release:?} {round}");
            assert!(contents(&restore(release, &backups, &["--until", point])) == *expected, "{release:?} {round}");
        }
    }
    let assert_restores = |source: &Path, flags: &[&str], expected: &Vec<_>, expected_version: u64| {
        let mut restored = restore(Current, source, flags);
        assert_eq!(version(&restored), expected_version, "{source:?} {flags:?}");
        restored.kill9();
        if expected_version == 7 {
            restart_as(&mut restored, Previous);
        } else {
            assert_no_way_back(&mut restored);
        }
        assert!(contents(&restored) == *expected, "{source:?} {flags:?}");
    };
    let assert_newest_backup_restores = |server: &Server, version| {
        assert_restores(&backups, &[], &contents(server), version);
        assert_restores(&backups, &["--on-demand"], &contents(server), version);
    };
    assert_newest_backup_restores(&server, 7);

    // No checkpoint is requested between these points, so a restore replays the finalization.
    points.drain(1..);
    points.push((mark(&server), contents(&server), 7));
    finalize(&server);
    write(&server, 4);
    points.push((mark(&server), contents(&server), 8));
    mark(&server);
    server.kill9();
    copy(server.data(), &crashed);
    server.restart();
    back_up(Current, &server, &backups);
    assert_verifies(Current, &backups);
    assert_newest_backup_restores(&server, 8);
    assert_restores(&crashed, &["--force-new-cluster"], &contents(&server), 8);
    for (point, expected, version) in &points {
        assert_restores(&backups, &["--until", point], expected, *version);
        assert_restores(&crashed, &["--until", point], expected, *version);
    }
    for flags in [&[][..], &["--until", &points[2].0]] {
        let ended = try_restore(Previous, &backups, &refused, flags);
        assert!(ended.code == Some(1) && !refused.exists(), "{flags:?}: {ended:?}");
    }
    // An operator must not be told that an intact backup is corrupt.
    let text = try_restore(Previous, &backups, &refused, &[]).text;
    assert!(text.contains("newer version of skink"), "{text}");
}

#[test]
#[ignore = "builds the previous release"]
fn previous_release_continues_the_history_after_early_checkpoints() {
    let _watchdog = watchdog("previous_release_continues_the_history_after_early_checkpoints");
    let folder = tempfile::tempdir().unwrap();
    let mut server = start_previous(folder.path());
    server.stop();
    restart_as(&mut server, Current);
    let mut points = vec![(mark(&server), contents(&server))];
    // Nothing expires here, so only a merge removes a span.
    let mut spans: BTreeSet<PathBuf> = BTreeSet::new();
    while spans.iter().all(|span| span.exists()) {
        execute(&server, std::iter::repeat_n("INCR hot", 5000));
        let entries = std::fs::read_dir(server.data().join("archive")).into_iter().flatten();
        spans
            .extend(entries.map(|entry| entry.unwrap().path()).filter(|path| path.extension() == Some("wal".as_ref())));
    }
    points.push((mark(&server), contents(&server)));
    server.kill9();
    assert_verifies(Previous, server.data());
    restart_as(&mut server, Previous);
    mark(&server);
    let backups = folder.path().join("backups");
    back_up(Previous, &server, &backups);
    assert_eq!(server.info("restorable_ranges"), 1);
    for (point, expected) in points {
        assert!(contents(&restore(Previous, &backups, &["--until", &point])) == expected, "{point}");
    }
}

#[test]
#[ignore = "builds the previous release"]
fn previous_release_accepts_the_shipped_configurations() {
    let _watchdog = watchdog("previous_release_accepts_the_shipped_configurations");
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../shell/packaging");
    let [settings, unit] =
        ["skink.toml", "skink.service"].map(|name| std::fs::read_to_string(folder.join(name)).unwrap());
    // Include the settings that are commented out.
    let lines = settings.lines().map(|line| line.trim_start_matches("# "));
    let settings: Vec<&str> = lines.filter(|line| line.starts_with('[') || line.contains(" = ")).collect();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, settings.join("\n")).unwrap();
    let unit = unit.replace("/etc/skink/skink.toml", file.path().to_str().unwrap());
    let of_unit = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/skink ")).unwrap();
    // This flag is rejected only after the others and the file have been accepted.
    let ended = run_release(Previous, of_unit.split(' ').chain(["--recovery-rate-mb", "1"]));
    assert!(ended.text.contains("--recovery-rate-mb 1 is too low"), "{}", ended.text);
}

#[test]
#[ignore = "builds the previous release"]
fn open_deliveries_and_settings_survive_each_change_of_release() {
    let _watchdog = watchdog("open_deliveries_and_settings_survive_each_change_of_release");
    let folder = tempfile::tempdir().unwrap();
    let mut server = start_previous(folder.path());
    for (release, flags) in [(Current, "gE"), (Previous, "xK")] {
        server.wire().exchange(&format!("CONFIG SET notify-keyspace-events {flags}"), "+OK");
        let _stuck = pop_without_reading(&server, "queue:a");
        server.kill9();
        restart_as(&mut server, release);
        server.wire().exchange("CONFIG GET notify-keyspace-events", &format!("*2 notify-keyspace-events {flags}"));
        server.wait_for_info("deliveries_returned", |returned| returned == 1);
    }
    server.wire().exchange("LRANGE queue:a 0 -1", "*2 job job");
}
