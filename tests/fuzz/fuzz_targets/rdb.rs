//! `cargo fuzz run rdb`: see `skink_fuzz::TARGETS`.
#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(|data: &[u8]| skink_fuzz::run("rdb", data));

#[cfg(not(fuzzing))]
fn main() {}
