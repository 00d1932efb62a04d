# Common development tasks. CI runs the same checks through .ci/run.

# Check formatting, lints and docs.
check:
    cargo fmt --all --check
    cargo clippy --workspace --all-targets -- -D warnings
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --document-private-items

# Run the first test tier, which needs only the compilers.
test:
    cargo quick-test

# Run both test tiers, and fresh seeds. It needs root, and installs the programs that the tests use.
test-all:
    .ci/run quick tests libraries fresh-seeds

# Regenerate the golden files and the golden trace of the unreleased cluster version, and docs/reference/commands.md.
golden:
    SKINK_REGENERATE_GOLDEN=1 cargo test --workspace --lib --test integration --test system -- golden command_reference

# Build the documentation as a book in target/book/html, and check its links. Requires mdBook 0.5 and lychee.
book:
    docs/book/build

# Run the demo: load, kill -9, restart, check.
demo:
    cargo run --release -- demo

# Run a coverage-guided fuzz target: resp_request, redis_command, statement, payload, page, segment, image, frame_head, log,
# wal_index, ordering, script, rdb, transport_frames, transport_handshake.
fuzz TARGET *ARGUMENTS:
    RUSTC_BOOTSTRAP=1 cargo fuzz run --fuzz-dir tests/fuzz {{TARGET}} {{ARGUMENTS}}

# Run one seed in both simulators: consensus only, and whole replicas.
sim SEED:
    SKINK_SIM_SEED={{SEED}} cargo test --workspace --test ordering every_rule_on -- --ignored --nocapture
    SKINK_SIM_SEED={{SEED}} cargo test --workspace --test simulator whole_replicas -- --ignored --nocapture

# Record the simulator's trace hashes in FILE, or compare with them if it exists. A refactoring must not change them.
sim-hashes FILE:
    SKINK_SIM_HASHES={{absolute_path(FILE)}} cargo test --workspace --test simulator whole_replicas -- --ignored --nocapture

# Run both simulators on new seeds, for half of MINUTES each.
sim-for MINUTES:
    SKINK_SIM_SECONDS=$(({{MINUTES}} * 30)) cargo test --workspace --test ordering every_rule_on -- --ignored --nocapture
    SKINK_SIM_SECONDS=$(({{MINUTES}} * 30)) cargo test --workspace --test simulator whole_replicas -- --ignored --nocapture

# Run the benchmark suite, and write docs/benchmarks.md, docs/paper.md and the figures in README.md.
report *ARGUMENTS:
    cargo build --profile dist -p skink-shell -p skink-benches --features skink-benches/etcd
    target/dist/skink-bench report {{ARGUMENTS}}

# Run another benchmark, for example: just bench compare OTHER/skink
bench NAME *ARGUMENTS:
    cargo build --profile dist -p skink-shell -p skink-benches
    target/dist/skink-bench {{NAME}} {{ARGUMENTS}}

# Count instructions per request and check their limits, for example: just instructions ZADD. Requires Valgrind.
instructions *ARGUMENTS:
    .ci/stages/instructions {{ARGUMENTS}}

# Compare the CPU time of every family of commands with Valkey's, for example: just sweep "small hashes".
[positional-arguments]
sweep *ARGUMENTS:
    cargo build --release
    python3 benches/sweep "$@"

# Time the subcommands and statements that read or write many keys, for example: just tools import.
[positional-arguments]
tools *ARGUMENTS:
    cargo build --release
    python3 benches/tools "$@"

# Check the licenses and sources of dependencies against deny.toml. Requires cargo-deny.
deny:
    cargo deny check licenses bans sources

# Build the archive, the Debian package and their checksums in target/artifacts. Needs cargo-deb, dpkg-dev, llvm-tools.
release:
    SKINK_BUILD_COMMIT=$(git describe --always --dirty || echo unknown) shell/packaging/build-binary
    rm -rf target/artifacts
    shell/packaging/build-release target/published/skink target/artifacts

# Run what CI runs, or only some of its stages: quick, tests, libraries, instructions, lint.
ci *STAGES:
    .ci/run {{STAGES}}

# Run the checks that only a release needs: the workflows, the benchmarks, the packages and the containers.
release-check:
    .ci/run release
