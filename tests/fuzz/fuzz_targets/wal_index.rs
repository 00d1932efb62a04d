//! `cargo fuzz run wal_index`: see `skink_fuzz::TARGETS`.
#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(|data: &[u8]| skink_fuzz::run("wal_index", data));

#[cfg(not(fuzzing))]
fn main() {}
