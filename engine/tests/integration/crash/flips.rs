//! Bit flips: after any one bit of a stopped replica's data directory changes, the next process either names the
//! corrupt file or returns correct results.

use super::oracle::{Commands, Oracle};
use super::replica::{Machine, root};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use skink_engine::error::Fault;
use skink_engine::position::LogPosition;
use std::path::{Path, PathBuf};

/// Runs one seed: writes a history, stops the replica, flips one bit and checks the outcome.
pub fn flips(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let machine = Machine::new(seed, &mut random);
    let (mut oracle, mut commands) = (Oracle::default(), Commands::new(&mut random));
    let mut last_write = None;
    for _ in 0..random.random_range(1..4) {
        let mut replica = machine.open().unwrap();
        oracle.settle(replica.instance());
        for _ in 0..random.random_range(0..30) {
            match random.random_range(0..20) {
                0 | 1 => replica.maintain(random.random_bool(0.5)).unwrap(),
                2 | 3 => {
                    replica.cut();
                    replica.checkpoint().unwrap();
                }
                4 | 5 => replica.seal().unwrap(),
                6 => replica.prepare_next_file().unwrap(),
                _ => {
                    let batches = commands.batches(&mut random, &oracle);
                    replica.submit(&machine, &mut oracle, batches).unwrap();
                }
            }
        }
        last_write = replica.last_write.or(last_write);
        if random.random_bool(0.4) {
            assert!(replica.stop().unwrap());
            last_write = None;
        }
        machine.disk.kill();
    }
    let image = machine.files();
    let (path, bytes) = &image[random.random_range(0..image.len())];
    let Some(offset) = position(bytes, &mut random) else { return };
    if is_in_last_write(path, offset, last_write) {
        return;
    }
    machine.disk.flip_bit(path, offset, random.random_range(0..8)).unwrap();
    let label = format!("{} at {offset}", path.display());
    match read_everything(&machine, &oracle, &label) {
        Ok(()) => {}
        Err(fault @ (Fault::Corrupt { .. } | Fault::Refused(_))) => {
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            assert!(fault.to_string().contains(name), "{label}: {fault}");
        }
        Err(other) => panic!("{label}: {other}"),
    }
    // `verify` must terminate without panicking, whatever it finds.
    let _ = skink_engine::backup::verify::verify(&machine.environment, root());
}

fn read_everything(machine: &Machine, oracle: &Oracle, label: &str) -> Result<(), Fault> {
    let replica = machine.open()?;
    assert_eq!(replica.instance(), oracle.instance, "{label}: acknowledged batches are lost");
    replica.compare(oracle)
}

/// Picks a byte to flip: anywhere, near the start, or a non-zero one.
fn position(bytes: &[u8], random: &mut StdRng) -> Option<u64> {
    if bytes.is_empty() {
        return None;
    }
    let at = match random.random_range(0..4) {
        0 => random.random_range(0..bytes.len()),
        1 => random.random_range(0..bytes.len().min(5000)),
        _ => {
            let set: Vec<usize> = (0..bytes.len()).filter(|&at| bytes[at] != 0).collect();
            if set.is_empty() { 0 } else { set[random.random_range(0..set.len())] }
        }
    };
    Some(at as u64)
}

/// Returns whether the byte is in the WAL's last write, with no seal or graceful shutdown after it. Such a flip is
/// indistinguishable from an unacknowledged torn write, and is the only kind that may go undetected.
fn is_in_last_write(path: &Path, offset: u64, last_write: Option<(LogPosition, LogPosition)>) -> bool {
    let Some((start, end)) = last_write else { return false };
    let file_len = 128 << 10;
    let first = start.get() / file_len * file_len;
    let file: PathBuf = root().join("log").join(format!("{first:016x}.log"));
    file == path && (start.get() - first..end.get() - first).contains(&offset)
}

#[test]
fn last_write_bounds_are_exact() {
    let write = Some((LogPosition::new((128 << 10) + 4096), LogPosition::new((128 << 10) + 8192)));
    let path = Path::new("/data/log/0000000000020000.log");
    assert!(is_in_last_write(path, 4096, write) && is_in_last_write(path, 8191, write));
    assert!(!is_in_last_write(path, 8192, write) && !is_in_last_write(path, 4096, None));
    assert!(!is_in_last_write(Path::new("/data/log/0000000000000000.log"), 4096, write));
}
