//! One server that changes between the releases: its directory, backups, history and configuration.

use super::{assert_no_way_back, copy, finalize, mark, restart_as, restore, try_restore, version, watchdog};
use crate::SMALL;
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
    assert_eq!(version(&server), 6);
    let set_flags = "CONFIG SET notify-keyspace-events ; CONFIG SET notify-keyspace-events KEA";
    server.wire().exchange(set_flags, "+OK; -ERR this command needs cluster version 7");
    let expected = contents(&server);
    finalize(&server);
    server.wire().exchange(set_flags, "+OK; +OK");
    for end in ends {
        end(&mut server);
        assert_no_way_back(&mut server);
        assert!(contents(&server) == expected);
    }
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
        points.push((mark(&server), contents(&server), 6));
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
        if expected_version == 6 {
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
    assert_newest_backup_restores(&server, 6);

    // No checkpoint is requested between these points, so a restore replays the finalization.
    points.drain(1..);
    points.push((mark(&server), contents(&server), 6));
    finalize(&server);
    write(&server, 4);
    points.push((mark(&server), contents(&server), 7));
    mark(&server);
    server.kill9();
    copy(server.data(), &crashed);
    server.restart();
    back_up(Current, &server, &backups);
    assert_verifies(Current, &backups);
    assert_newest_backup_restores(&server, 7);
    assert_restores(&crashed, &["--force-new-cluster"], &contents(&server), 7);
    for (point, expected, version) in &points {
        assert_restores(&backups, &["--until", point], expected, *version);
        assert_restores(&crashed, &["--until", point], expected, *version);
    }
    for flags in [&[][..], &["--until", &points[2].0]] {
        let ended = try_restore(Previous, &backups, &refused, flags);
        assert!(ended.code == Some(1) && !refused.exists(), "{flags:?}: {ended:?}");
    }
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
    let [settings, unit, image] = ["skink.toml", "skink.service", "Containerfile"]
        .map(|name| std::fs::read_to_string(folder.join(name)).unwrap());
    // Include the settings that are commented out.
    let lines = settings.lines().map(|line| line.trim_start_matches("# "));
    let settings: Vec<&str> = lines.filter(|line| line.starts_with('[') || line.contains(" = ")).collect();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, settings.join("\n")).unwrap();
    let unit = unit.replace("/etc/skink/skink.toml", file.path().to_str().unwrap());
    let of_unit = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/skink ")).unwrap();
    let of_image = image.lines().find_map(|line| line.strip_prefix("CMD ")).unwrap();
    for arguments in [Vec::from_iter(of_unit.split(' ')), serde_json::from_str(of_image).unwrap()] {
        // This flag is rejected only after the others and the file have been accepted.
        let ended = run_release(Previous, arguments.iter().chain(&["--recovery-rate-mb", "1"]));
        assert!(ended.text.contains("--recovery-rate-mb 1 is too low"), "{arguments:?}: {}", ended.text);
    }
}

#[test]
#[ignore = "builds the previous release"]
fn redelivery_begins_with_finalization() {
    let _watchdog = watchdog("redelivery_begins_with_finalization");
    let folder = tempfile::tempdir().unwrap();
    let mut server = start_previous(folder.path());
    let pop = "RPUSH queue:a job; BRPOP queue:a 0; EXPORT BEGIN; EXPORT DELIVERIES";
    server.stop();
    restart_as(&mut server, Current);
    server.wire().exchange(pop, ":1; *2 queue:a job; *16; :0");
    for release in [Previous, Current] {
        server.kill9();
        restart_as(&mut server, release);
        server.wire().exchange("LLEN queue:a", ":0");
    }
    let text = super::try_finalize(&server).text;
    assert!(text.contains("match queue:*,rq:queue:*,celery* (--redeliver)"), "{text}");
    let _stuck = crate::redelivery::pop_without_reading(&server, "queue:a");
}

#[test]
#[ignore = "builds the previous release"]
fn redis_version_and_replies_change_at_finalization() {
    let _watchdog = watchdog("redis_version_and_replies_change_at_finalization");
    let folder = tempfile::tempdir().unwrap();
    let mut server = start_previous(folder.path());
    execute(&server, ["ZADD z 0.1 a", "XGROUP CREATE s g 0 MKSTREAM", "XGROUP CREATECONSUMER s g c"]);
    server.stop();
    restart_as(&mut server, Current);
    let (long, short) = ("0.10000000000000001", r"0.1\r");
    let cases = [
        ("INFO server", "redis_version:7.0.0", "redis_version:7.2.0"),
        ("HELLO", "7.0.0", "7.2.0"),
        ("EVAL return(redis.REDIS_VERSION) 0", "7.0.0", "7.2.0"),
        ("COMMAND INFO waitaof", "$-1", "waitaof"),
        ("COMMAND INFO zrank", ":3", ":-3"),
        ("WAITAOF 1 0 0", "needs cluster version 7", ":1"),
        ("ZRANK z a WITHSCORE", "needs cluster version 7", short),
        ("STATEMENT CREATE'row'SET'f'=1", "needs cluster version 7", "+OK"),
        ("ZSCORE z a", long, short),
        ("ZSCAN z 0", long, short),
        ("EVAL return(redis.call('ECHO',0.1)) 0", long, short),
        ("EVAL return(redis.call('ZSCORE','z','a')) 0", long, short),
        ("XREADGROUP GROUP g d BLOCK 1 STREAMS s >", "*-1", "*-1"),
        ("XINFO CONSUMERS s g", r"*1\r\n*6", r"*2\r\n*8"),
    ];
    let mut wire = server.wire();
    let mut check = |request: &str, part: &str| {
        let reply = wire.say(request);
        assert!(reply.contains(part), "{request}: {reply}");
    };
    cases.iter().for_each(|(request, before, _)| check(request, before));
    finalize(&server);
    cases.iter().for_each(|(request, _, after)| check(request, after));
}
