//! `COMPACT`.

use super::{SMALL, State, assert_holds, load};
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
    names.filter(|name| name.ends_with(".seg") && !name.starts_with("spare-")).collect()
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
