# shellcheck shell=bash disable=SC2034
# Sourced by the stages and by install-tools.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

# What install-tools does not take from Debian goes below the target directory.
tools=$target/tools
sidekiq=$tools/sidekiq-7.3
export PATH="$sidekiq/bin:$tools/node/bin:$PATH:$tools/bin" RUBYLIB="$sidekiq/lib"

# `from_conda PACKAGE PROGRAM NAME [ENVIRONMENT]` puts one program of a conda-forge package on the PATH, as NAME. The
# package's other programs stay off it, because they would shadow Debian's redis-server and redis-cli. ENVIRONMENT is
# the NAME of an earlier call for the same package.
from_conda() {
    if command -v "$3" > /dev/null; then return; fi
    local prefix=$tools/${4:-$3}
    if [ ! -x "$prefix/bin/$2" ]; then
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$1"
    fi
    mkdir -p "$tools/bin"
    ln -sf "$prefix/bin/$2" "$tools/bin/$3"
}

# The tests that run real client libraries and frameworks, as a nextest filter.
library_tests='package(=skink-tests) & (test(/^applications::|libraries::/) + test(redis_py) + test(bullmq))'

# Cargo's options for the first tier, as in the alias `quick-test` of .cargo/config.toml.
first_tier=(--workspace --exclude skink-benches --release --config .cargo/checked.toml)
first_tier+=(--no-default-features --features quick-test)

# Cargo's options for the second tier. Like the `dev` profile, they optimize a little and keep debug assertions, but they
# share the dependencies of the `release` build. One codegen unit per crate saves a fifth of the work.
second_tier=(--workspace --release --config .cargo/checked.toml)
for crate in commands engine replication protocol server tests; do
    second_tier+=(--config "profile.release.package.skink-$crate.opt-level=1")
    second_tier+=(--config "profile.release.package.skink-$crate.codegen-units=1")
done
# Only Luau is built a second time, with its assertions: see .cargo/config.toml.
second_tier+=(--config profile.release.package.luau0-src.debug-assertions=true)
second_tier+=(--config profile.release.package.mlua-sys.opt-level=1)

# Runs cargo-nextest. It records the time of each test in target/test-times, and of each build in target/cargo-timings.
nextest() {
    cargo nextest run --timings "$@"
    install -D target/nextest/default/junit.xml "$target/test-times/$(date +%FT%T)-$(basename "$0").xml"
}

# `run_tests FILTER [OPTION...]` runs the tests that match, also those marked `ignore`. Cargo's OPTIONs select the
# targets, by default the integration tests. Each core gets two tests, because one of them is a simulator with low
# priority: see the groups in .config/nextest.toml.
run_tests() {
    local targets=("${@:2}")
    if [ ${#targets[@]} -eq 0 ]; then targets=(--test '*'); fi
    nextest "${second_tier[@]}" "${targets[@]}" --run-ignored all --test-threads $((2 * $(nproc))) \
        --filterset "$1"
}
