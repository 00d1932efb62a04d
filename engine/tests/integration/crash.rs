//! Crash consistency: a replica on a simulated disk, interrupted at any moment, in thousands of seeded runs.
//!
//! ```text
//! steps (write, maintain, checkpoint, seal, stop) -> crash -> open, replay -> equal to what was acknowledged?
//!                                                      ^------ crash again ------|
//! ```
//!
//! `SKINK_SEEDS=from..to` overrides the default seeds. A failure prints the command that reproduces it.

mod flips;
mod oracle;
mod replica;
mod runs;

use rand::SeedableRng;
use rand::rngs::StdRng;
use replica::Machine;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

/// Prints how to repeat a run when it fails.
struct Reproduce {
    test: &'static str,
    seed: u64,
}

impl Drop for Reproduce {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let (test, seed) = (self.test, self.seed);
            eprintln!(
                "SKINK_SEEDS={seed}..{} cargo test --workspace --test integration -- --include-ignored {test}",
                seed + 1
            );
        }
    }
}

fn seeds(usual: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var("SKINK_SEEDS") else { return usual };
    let ends: Option<(u64, u64)> =
        text.split_once("..").and_then(|(from, to)| Some((from.parse().ok()?, to.parse().ok()?)));
    match ends {
        Some((from, to)) => from..to,
        None => panic!("SKINK_SEEDS is {text:?}, expected from..to"),
    }
}

/// Runs every seed, using all CPUs.
fn for_seeds(test: &'static str, usual: Range<u64>, run: impl Fn(u64) + Sync) {
    let seeds = seeds(usual);
    let next = AtomicU64::new(seeds.start);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        break;
                    }
                    let _reproduce = Reproduce { test, seed };
                    run(seed);
                }
            });
        }
    });
}

/// Number of seeds in the first test tier. The second tier continues from there.
const FEW_SEEDS: u64 = 100;

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn few_crashes_lose_no_acknowledged_write() {
    for_seeds("few_crashes_lose_no_acknowledged_write", 0..FEW_SEEDS, runs::crashes);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn few_bit_flips_are_detected_or_harmless() {
    for_seeds("few_bit_flips_are_detected_or_harmless", 0..FEW_SEEDS, flips::flips);
}

#[test]
#[ignore = "slow: simulates thousands of seeds"]
fn acknowledged_writes_survive_every_crash() {
    for_seeds("acknowledged_writes_survive_every_crash", FEW_SEEDS..3000, runs::crashes);
}

#[test]
#[ignore = "slow: simulates thousands of seeds"]
fn bit_flip_is_detected_or_harmless() {
    for_seeds("bit_flip_is_detected_or_harmless", FEW_SEEDS..1500, flips::flips);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn same_seed_is_deterministic() {
    let trace = |seed| {
        let mut random = StdRng::seed_from_u64(seed);
        let machine = Machine::new(seed, &mut random);
        runs::run(machine, &mut random, 40).files()
    };
    for seed in seeds(0..5) {
        let _reproduce = Reproduce { test: "same_seed_is_deterministic", seed };
        assert!(trace(seed) == trace(seed), "seed {seed}");
    }
}
