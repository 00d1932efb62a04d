//! Links the system's RocksDB if the `rocksdb` feature is enabled.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_FEATURE_ROCKSDB").is_some() {
        println!("cargo:rustc-link-lib=rocksdb");
    }
}
