//! Each alarm appears in the log, the metrics and `skink status` without a client request, and clears with its cause.

use super::files;
use super::process::Process;
use rustix::process::Signal;
use skink_tests::cluster::{Addresses, REPLICAS, wait_until};
use skink_tests::small_disk::SmallDisk;
use skink_tests::{Watchdog, Wire};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

fn single(data: &Path) -> Process {
    Process::spawn(data, &Addresses::free().client(1), |command| command)
}

/// Writes a certificate for `address` that expires at `not_after`, together with its key.
fn write_certificate(path: &Path, address: &str, not_after: SystemTime) {
    let mut parameters = rcgen::CertificateParams::new([address.rsplit_once(':').unwrap().0.to_string()]).unwrap();
    parameters.not_after = not_after.into();
    let key = rcgen::KeyPair::generate().unwrap();
    let new = path.with_extension("new");
    std::fs::write(&new, parameters.self_signed(&key).unwrap().pem() + &key.serialize_pem()).unwrap();
    std::fs::rename(new, path).unwrap();
}

fn days(count: u64) -> Duration {
    Duration::from_secs(count * 24 * 3600)
}

#[test]
fn truncated_segment_raises_corruption_alarm() {
    let _watchdog = Watchdog::minutes(3, "truncated_segment_raises_corruption_alarm");
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let mut server = single(&data);
    assert_eq!(server.wire().say("SET a 1"), "+OK\\r\\n");
    server.signal(Signal::TERM);
    assert!(server.wait_for_exit().success());
    files(&data.join("segments"), ".seg").iter().for_each(|file| drop(std::fs::File::create(file).unwrap()));
    let server = single(&data);
    server.wait_for_status(&[], 1, &["alarm corruption on replica 1", ".seg is damaged", "disaster-recovery.md"]);
    server.wait_for_alarm("corruption", true);
    assert!(server.http("/ready").starts_with("HTTP/1.1 503"));
    assert!(server.wire().say("INFO").contains("alarms:corruption\\r"));
}

#[test]
fn corruption_alarm_clears_after_repair() {
    let _watchdog = Watchdog::minutes(3, "corruption_alarm_clears_after_repair");
    let folder = tempfile::tempdir().unwrap();
    let server = single(&folder.path().join("data"));
    assert_eq!(server.wire().say("SET a its-value"), "+OK\\r\\n");
    let path = files(&folder.path().join("data/segments"), ".seg").pop().unwrap();
    let at = std::fs::read(&path).unwrap().windows(9).position(|bytes| bytes == b"its-value").unwrap() as u64;
    let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
    for (byte, is_corrupt) in [(b"x", true), (b"i", false)] {
        file.write_all_at(byte, at).unwrap();
        server.wait_for_alarm("corruption", is_corrupt);
    }
    server.wait_for_status(&[], 0, &[]);
}

#[test]
#[ignore = "needs root to mount a file system"]
fn low_disk_space_raises_alarm() {
    let _watchdog = Watchdog::minutes(3, "low_disk_space_raises_alarm");
    let disk = SmallDisk::mount(200);
    let server = single(&disk.path("data"));
    server.wait_for_status(&[], 0, &[]);
    let metrics = server.http("/metrics");
    let free: usize =
        metrics.lines().find_map(|line| line.strip_prefix("skink_disk_free_bytes ")?.parse().ok()).unwrap();
    disk.put("filler", free - (35 << 20));
    server.wait_for_status(&[], 1, &["alarm low_disk on replica 1", "free disk space"]);
    assert!(server.http("/metrics").contains("skink_writes_refused_for_disk_space 0"));
    disk.put("more", 32 << 20);
    server.wait_for_alarm("disk_full", true);
    disk.remove("more");
    server.wait_for_alarm("disk_full", false);
    disk.remove("filler");
    server.wait_for_alarm("low_disk", false);
    server.wait_for_status(&[], 0, &[]);
}

#[test]
#[ignore = "slow: takes several seconds"]
fn status_shows_peer_certificate_and_quorum_alarms() {
    let _watchdog = Watchdog::minutes(3, "status_shows_peer_certificate_and_quorum_alarms");
    let (folder, addresses) = (tempfile::tempdir().unwrap(), Addresses::free());
    let certificate = folder.path().join("certificate");
    let renew = |not_after| write_certificate(&certificate, &addresses.client(3), not_after);
    renew(SystemTime::now() + days(3));
    let [first, second, third] = REPLICAS.map(|replica| {
        Process::spawn(&folder.path().join(replica.to_string()), &addresses.client(replica), |command| {
            command.args(["--replica", &replica.to_string(), "--cluster", &addresses.members(replica, false)]);
            if replica == 3 { command.arg("--tls-cert").arg(&certificate) } else { command }
        })
    });
    first.wait_for_status(&[], 1, &["3 of 3", "alarm certificate_expiring on replica 3", "renew the certificate"]);
    third.wait_for_alarm("certificate_expiring", true);
    renew(SystemTime::now() - days(1));
    first.wait_for_status(&[], 1, &["alarm certificate_expired on replica 3"]);
    third.wait_for_alarm("certificate_expiring", false);
    renew(SystemTime::now() + days(30));
    third.wait_for_alarm("certificate_expired", false);
    first.wait_for_status(&[], 0, &[]);

    [&second, &third].iter().for_each(|server| server.signal(Signal::STOP));
    first.wait_for_alarm("no_quorum", true);
    first.wait_for_status(&[], 1, &["alarm no_quorum on replica 1", "start the missing replicas"]);
    second.signal(Signal::CONT);
    first.wait_for_alarm("no_quorum", false);
}

#[test]
fn status_reports_connection_limit() {
    let _watchdog = Watchdog::minutes(3, "status_reports_connection_limit");
    let (folder, address) = (tempfile::tempdir().unwrap(), Addresses::free().client(1));
    let certificate = folder.path().join("certificate");
    write_certificate(&certificate, &address, SystemTime::now() + days(30));
    let limited = skink_tests::limited::command("-n 400");
    let server = Process::spawn_with(limited, &folder.path().join("data"), &address, |command| {
        command.arg("--tls-cert").arg(&certificate)
    });
    let tls = ["--tls-ca", certificate.to_str().unwrap()];
    server.wait_for_status(&tls, 0, &[]);
    let leaked: Vec<Wire> = (0..400).map(|_| server.wire()).collect();
    for options in [&[][..], &tls] {
        server.wait_for_status(options, 1, &["alarm connection_limit", "close leaked"]);
    }
    server.wait_for_alarm("connection_limit", true);
    drop(leaked);
    server.wait_for_alarm("connection_limit", false);
    wait_until("a free slot", || server.wire().say("PING") == "+PONG\\r\\n", || server.log());
}

#[test]
#[ignore = "waits for the alarm's timeout"]
fn two_new_disks_raise_an_alarm_that_names_the_guide() {
    let _watchdog = Watchdog::minutes(3, "two_new_disks_raise_an_alarm_that_names_the_guide");
    let (folder, addresses) = (tempfile::tempdir().unwrap(), Addresses::free());
    let start = |replica: usize, disk: &str| {
        Process::spawn(&folder.path().join(format!("{disk}-{replica}")), &addresses.client(replica), |command| {
            command.args(["--replica", &replica.to_string(), "--cluster", &addresses.members(replica, false)])
        })
    };
    let [first, second, third] = REPLICAS.map(|replica| start(replica, "old"));
    first.wait_for_status(&[], 0, &[]);
    assert_eq!(first.wire().insist_on("SET a 1"), "+OK\\r\\n");
    drop((second, third));
    let new = [2, 3].map(|replica| start(replica, "new"));
    for server in [&first, &new[0]] {
        server.wait_for_status(&[], 1, &["alarm majority_lost on replica 1", "Lost majority"]);
    }
    assert!(first.http("/metrics").contains("skink_alarm{name=\"no_quorum\"} 0"));
    assert!(new[1].http("/ready").starts_with("HTTP/1.1 503"));
}

#[test]
fn time_of_the_last_backup_survives_a_restart() {
    let _watchdog = Watchdog::minutes(3, "time_of_the_last_backup_survives_a_restart");
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let last_backup = |server: &Process| -> Option<u64> {
        let metrics = server.http("/metrics");
        metrics.lines().find_map(|line| line.strip_prefix("skink_last_backup_timestamp_seconds ")?.parse().ok())
    };
    let mut server = single(&data);
    let mut wire = server.wire();
    assert!(wire.say("BACKUP BEGIN").starts_with('$') && wire.say("RESET").starts_with('+'));
    assert_eq!(last_backup(&server), Some(0), "an abandoned backup does not count");
    assert!(wire.say("BACKUP BEGIN").starts_with('$') && wire.say("BACKUP END").starts_with('+'));
    let finished = last_backup(&server).unwrap();
    assert!(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() - finished < 180);
    server.signal(Signal::TERM);
    assert!(server.wait_for_exit().success());
    let server = single(&data);
    server.wait_for_status(&[], 0, &[]);
    wait_until("the stored time", || last_backup(&server) == Some(finished), || server.log());
}
