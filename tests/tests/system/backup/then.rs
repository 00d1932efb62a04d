//! `skink backup --then`, and a restored cluster that continues in its folder.

use super::remote::{Running, backup, backups, ending, refused};
use super::{SMALL, restore_well, text};
use skink_tests::cluster::wait_until;
use skink_tests::server::verify;
use skink_tests::{Server, Watchdog};
use std::fs;

fn has_backup(server: &Server) -> bool {
    !server.wire().say("INFO").contains("last_backup_age_seconds:-1")
}

#[test]
fn backup_counts_only_once_its_command_has_succeeded() {
    let _watchdog = Watchdog::minutes(5, "backup_counts_only_once_its_command_has_succeeded");
    let (folder, server) = (tempfile::tempdir().unwrap(), Server::start(SMALL));
    let (to, seen) = (folder.path().join("it's $(false) a; name"), folder.path().join("seen"));
    refused(server.address(), &to, &["--then", "exit 7"], "--then has failed (exit status: 7)");
    assert!(verify(&to).is_clean && !has_backup(&server) && !server.log().contains("backup failed"));

    // The command fails twice, and is repeated for the same backup.
    let seen_lines = || fs::read_to_string(&seen).unwrap_or_default();
    let command = format!(r#"echo "$SKINK_BACKUP_PATH" >> {0}; test "$(wc -l < {0})" -eq 3"#, text(&seen));
    let running = Running::start(server.address(), &to, &["--every", "1h", "--keep", "1", "--then", &command]);
    wait_until("a backup that counts", || has_backup(&server), seen_lines);
    drop(running);
    let [newest] = &backups(&to)[..] else { panic!("{:?}", backups(&to)) };
    assert_eq!(seen_lines(), format!("{}\n", text(newest)).repeat(3));
}

#[test]
fn restored_cluster_continues_in_its_folder() {
    let _watchdog = Watchdog::minutes(5, "restored_cluster_continues_in_its_folder");
    let (folder, original) = (tempfile::tempdir().unwrap(), Server::start(SMALL));
    let (to, keep) = (folder.path().join("backups"), ["--keep", "1"]);
    for line in ["SET a 1", "SET b 2"] {
        original.wire().exchange(line, "+OK");
        backup(original.address(), &to, &[]);
    }
    refused(Server::start(SMALL).address(), &to, &keep, "which was not restored from them");

    // The newer backup is restored first, so the second successor is behind the first.
    let mut source = backups(&to).remove(1);
    for generation in 1..=2 {
        let data = folder.path().join(format!("data-{generation}"));
        restore_well(&source, &data, 3 - generation);
        let restored = Server::on(&data, &[]);
        assert!(backup(restored.address(), &to, &keep).contains("are never pruned"));
        assert!(!backup(restored.address(), &to, &keep).contains("earlier"));
        assert!(backups(&to).len() == 1 && verify(&to).is_clean);
        let earlier = Vec::from_iter(ending(&to, "").into_iter().filter(|it| text(it).contains("/earlier.")));
        let all = Vec::from_iter(earlier.iter().flat_map(|it| backups(it)));
        assert!(all.len() == 1 + generation && all.iter().all(|it| verify(it).is_clean), "{all:?}");
        source = all.into_iter().find(|it| text(it).contains("/000001-")).unwrap();
    }
    refused(original.address(), &to, &keep, "whose backups were set aside");
}

#[test]
fn two_restores_of_one_backup_never_prune_each_other() {
    let _watchdog = Watchdog::minutes(5, "two_restores_of_one_backup_never_prune_each_other");
    let (folder, original) = (tempfile::tempdir().unwrap(), Server::start(SMALL));
    let [source, to, seen] = ["source", "backups", "seen"].map(|name| folder.path().join(name));
    original.wire().exchange("SET a 1", "+OK");
    backup(original.address(), &source, &[]);
    let command = format!(r#"echo "$SKINK_BACKUP_CLUSTER" >> {}"#, text(&seen));
    let options = ["--keep", "2", "--then", &command];
    let restored = ["first", "second"].map(|name| {
        restore_well(&source, &folder.path().join(name), 1);
        let server = Server::on(&folder.path().join(name), &[]);
        for _ in 0..3 {
            server.wire().exchange(&format!("SET a {name}"), "+OK");
            backup(server.address(), &to, &options);
        }
        server
    });
    let earlier = Vec::from_iter(ending(&to, "").into_iter().filter(|it| text(it).contains("/earlier.")));
    assert!(earlier.len() == 1 && backups(&earlier[0]).len() == 2 && backups(&to).len() == 2, "{earlier:?}");
    let seen = fs::read_to_string(seen).unwrap();
    let mut ids = Vec::from_iter(seen.lines());
    ids.dedup();
    assert!(ids.len() == 2 && text(&earlier[0]).ends_with(ids[0]), "{ids:?}");
    refused(restored[0].address(), &to, &options, "whose backups were set aside");

    // Without the list, nothing says whose backups they are.
    fs::remove_file(to.join("SKINK-ORIGINS")).unwrap();
    let said = backup(restored[1].address(), &to, &["--keep", "1"]);
    assert!(said.contains("are never pruned") && !said.contains("removed"), "{said}");
    assert!(backup(restored[1].address(), &to, &["--keep", "1"]).contains("removed"));
    fs::write(to.join("SKINK-ORIGINS"), "1 2").unwrap();
    refused(restored[1].address(), &to, &[], "SKINK-ORIGINS is corrupt");
}
