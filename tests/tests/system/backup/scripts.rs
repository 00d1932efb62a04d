//! Backups and the retained history hold the loaded scripts and their writes.

use super::{SMALL, restore_well, text};
use crate::scripts::{LONG_TIMEOUT, check, eval, load};
use skink_tests::server::run;
use skink_tests::{Server, Watchdog};

#[test]
fn restores_keep_scripts_and_undo_their_flush() {
    let _watchdog = Watchdog::minutes(5, "restores_keep_scripts_and_undo_their_flush");
    let folder = tempfile::tempdir().unwrap();
    let [backup, latest, earlier] = ["backup", "latest", "earlier"].map(|name| folder.path().join(name));
    let options = ["--retention", "1h", "--backup-dir", text(folder.path())];
    let server = Server::start(&[SMALL, LONG_TIMEOUT, &options].concat());
    let mut wire = server.wire();
    let count = format!("EVALSHA {} 0", load(&mut wire, "return redis.call('INCR', 'n')"));
    assert!(eval(&mut wire, "redis.call('FLUSHALL') return ('x'):rep(3e8)").contains("had no effect"));
    let flush = r#"EVAL "redis.call('INCR', 'n') return redis.call('FLUSHALL')" 0"#;
    check(&mut wire, &format!("{count}; GET n; {count}; {flush}; {count}"), ":1; 1; :2; +OK; :1");
    check(&mut wire, r#"STATEMENT "BACKUP TO 'backup'""#, "*");

    let mut rows: Vec<Vec<String>> = redis::cmd("STATEMENT").arg("SHOW HISTORY").query(&mut server.connect()).unwrap();
    rows.retain(|row| row[1] == "flush");
    assert!(rows.len() == 1 && rows[0][2] == "default" && rows[0][5] == "FLUSHALL", "{rows:?}");
    restore_well(&backup, &latest, 1);
    let restored = run(["restore", text(&backup), "--data", text(&earlier), "--before", &rows[0][4]]);
    assert!(restored.code == Some(0) && restored.text.contains("FLUSHALL"), "{}", restored.text);
    for (data, next) in [(latest, ":2"), (earlier, ":3")] {
        let mut server = Server::on(&data, LONG_TIMEOUT);
        server.wire().exchange(&count, next);
        server.stop();
        server.assert_verifies();
    }
}
