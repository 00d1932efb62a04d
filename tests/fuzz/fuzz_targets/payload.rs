//! `cargo fuzz run payload`: see `skink_fuzz::TARGETS`.
#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(|data: &[u8]| skink_fuzz::run("payload", data));

#[cfg(not(fuzzing))]
fn main() {}
