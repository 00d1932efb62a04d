//! `COMPACT`.

use super::{SMALL, State, assert_holds, load};
use skink_tests::small_disk::SmallDisk;
use skink_tests::{Server, Watchdog};
use std::collections::BTreeSet;
use std::fs;

fn compact(server: &Server, request: &[&str]) -> (u64, u64) {
    let reply: (String, u64, String, u64) = redis::Cmd::new().arg(request).query(&mut server.connect()).unwrap();
    assert_eq!([reply.0, reply.2], ["bytes_before", "bytes_after"]);
    (reply.1, reply.3)
}

/// Returns the names of the segment files, including those that only checkpoints keep.
fn segment_files(server: &Server) -> BTreeSet<String> {
    let folders = super::checkpoints(server.data()).into_iter().chain([server.data().join("segments")]);
    let names = folders.flat_map(|folder| fs::read_dir(folder).unwrap());
    let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.ends_with(".seg")).collect()
}

#[test]
fn compact_frees_dead_space_for_concurrent_callers() {
    let _watchdog = Watchdog::minutes(5, "compact_frees_dead_space_for_concurrent_callers");
    let (mut server, mut state) = (Server::start(SMALL), State::new());
    assert_eq!(compact(&server, &["COMPACT"]), (0, 0));
    for round in ["first", "second", "third"] {
        load(&mut server.wire(), &mut state, 0..400, round);
        assert_eq!(server.wire().say("CHECKPOINT"), "+OK\\r\\n");
    }
    let old_files = segment_files(&server);
    let (before, after) = compact(&server, &["STATEMENT", "COMPACT"]);
    assert!(before > 2 * after, "{before} and {after}");
    assert!(segment_files(&server).is_disjoint(&old_files), "{:?}", segment_files(&server));
    assert_eq!(compact(&server, &["COMPACT"]), (after, after));

    std::thread::scope(|scope| {
        (0..4).for_each(|_| _ = scope.spawn(|| (0..3).for_each(|_| _ = compact(&server, &["COMPACT"]))));
        load(&mut server.wire(), &mut state, 200..600, "fourth");
    });
    server.kill9();
    server.restart();
    compact(&server, &["COMPACT"]);
    assert_holds(&server, &state);
    server.stop();
    server.assert_verifies();
}

#[test]
#[ignore = "needs root to mount a file system"]
fn compact_works_in_rounds_and_never_fills_the_disk() {
    let _watchdog = Watchdog::minutes(5, "compact_works_in_rounds_and_never_fills_the_disk");
    let disk = SmallDisk::mount(128);
    let server = Server::on(&disk.path("data"), SMALL);
    let write = |keys: std::ops::Range<u32>, len: usize| {
        let mut connection = server.connect();
        keys.for_each(|key| redis::cmd("SET").arg(key).arg("x".repeat(len)).exec(&mut connection).unwrap());
        assert_eq!(server.wire().say("CHECKPOINT"), "+OK\\r\\n");
    };
    write(0..1000, 20_000);
    write(0..200, 20_008);
    // Leave 12 MiB free: less than a copy of the 20 MB of live data needs.
    disk.put("gap", 12 << 20);
    disk.put("ballast", 128 << 20);
    disk.remove("gap");

    let mut pin = server.wire();
    assert!(pin.say("BACKUP BEGIN").contains("SKINKMAN"));
    let reply = server.wire().say("COMPACT");
    assert!(reply.contains("keep the old files"), "{reply}");
    assert_eq!(server.wire().say("SET key value"), "+OK\\r\\n");
    assert_eq!(pin.say("BACKUP END"), "+OK\\r\\n");
    assert_eq!(server.wire().say("CHECKPOINT"), "+OK\\r\\n");
    let (_, after) = compact(&server, &["COMPACT"]);
    assert!(after < 20_200_000, "{after}");
    assert_eq!([server.wire().say("SET key value"), server.wire().say("DBSIZE")], ["+OK\\r\\n", ":1001\\r\\n"]);
}
