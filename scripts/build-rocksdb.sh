#!/usr/bin/env bash
# Provides RocksDB once per machine and version, and prints the directory that contains librocksdb.a.
#
# Without an option, it compiles the sources in crate `librocksdb-sys`. That crate compiles 343 files separately, which
# takes 35 to 55 minutes on two cores. This script compiles them as a few large units, like RocksDB's `make unity.a`, in
# 3 to 7 minutes, and the result does not depend on Cargo's profiles, features or target directories.
#
# With --dev, it prefers conda-forge's build of the same version, if micromamba is installed. That build lacks our compiler
# flags, such as hardware checksums, so it is never shipped or benchmarked. --dev also writes .cargo/config.toml for
# plain `cargo`, but only if that file is missing or holds nothing except what this script wrote.
# Usage: scripts/build-rocksdb.sh [--dev]
set -euo pipefail

cd "$(dirname "$0")/.."
export PATH="$HOME/.cargo/bin:$PATH"
[[ $# = 0 || $* = --dev ]] || { echo "usage: scripts/build-rocksdb.sh [--dev]" >&2; exit 2; }

say() { echo "build-rocksdb: $*" >&2; }

# Finds the source directories of the crate versions in Cargo.lock.
metadata=$(cargo metadata --format-version 1 --locked --filter-platform host-tuple)
sources_of() { grep -o "\"manifest_path\":\"[^\"]*/$1-[0-9][^\"]*/Cargo.toml\"" <<<"$metadata" | head -n 1 | sed 's/.*:"\(.*\)\/Cargo.toml"/\1/'; }
sys=$(sources_of librocksdb-sys)
lz4=$(sources_of lz4-sys)
[ -n "$sys" ] && [ -n "$lz4" ] || { say "Cargo.lock names no librocksdb-sys or no lz4-sys"; exit 1; }
version=${sys##*+}

units=12
flags=(
    -O3 -std=c++20 -fPIC -ffunction-sections -fdata-sections -w -include cstdint
    -I "$sys/rocksdb/include" -I "$sys/rocksdb" -I "$sys" -I "$lz4/liblz4/lib"
    -DNDEBUG=1 -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION
    -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
    -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
    # Holdfast never reads the per-thread counters, which every key comparison would check.
    -DNPERF_CONTEXT -DNIOSTATS_CONTEXT
)
case $(uname -m) in
    # The flags enable hardware checksums, which every CPU of the last fifteen years supports.
    x86_64) flags+=(-march=x86-64-v2 -mpclmul); conda_platform=linux-64 ;;
    aarch64) flags+=(-march=armv8-a+crc+aes+crypto); conda_platform=linux-aarch64 ;;
esac

compiler=$(clang++ --version | head -n 1)
key=$(echo "$compiler $units ${flags[*]}" | sha256sum | cut -c1-12)
cache=$(dirname "${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}")/rocksdb
compiled=$cache/${sys##*-sys-}-$key
prebuilt=$cache/${sys##*-sys-}-prebuilt

work=$compiled.$$
trap 'rm -rf "$work"' EXIT

publish() { # DIRECTORY
    find "$work" -mindepth 1 ! -path "$work/librocksdb.a" -delete
    # A concurrent build may have finished first, with the same result.
    mv -T "$work" "$1" 2>/dev/null || [ -e "$1/librocksdb.a" ]
}

compile() {
    rm -rf "$work"
    mkdir -p "$work"
    say "compiling ${sys##*/} into $compiled, on $(nproc) CPUs; this takes several minutes"
    sed 's/^ *//; /^$/d; /util\/build_version.cc/d' "$sys/rocksdb_lib_sources.txt" >"$work/sources"
    split --number="l/$units" --numeric-suffixes --additional-suffix=.cc "$work/sources" "$work/unit-"
    sed -i 's/.*/#include "&"/' "$work"/unit-*.cc
    cp "$sys/build_version.cc" "$work/"
    printf '%s\0' "$work"/*.cc | xargs -0 -P "$(nproc)" -I '{}' clang++ "${flags[@]}" -c '{}' -o '{}.o'
    ar crs "$work/librocksdb.a" "$work"/*.o
    publish "$compiled"
}

download() {
    [ -n "${conda_platform:-}" ] && command -v micromamba >/dev/null || return 1
    say "downloading RocksDB $version into $prebuilt"
    mkdir -p "$work"
    if ! scripts/download-rocksdb.sh "$sys" "$lz4" "$conda_platform" "$work" >&2; then
        say "no prebuilt RocksDB $version works on this machine"
        return 1
    fi
    publish "$prebuilt"
}

# Adds a static libstdc++, which the linker finds here before the system's, so that the shipped binary does not need one.
# Its only use of a glibc later than 2.34 is arc4random, which is therefore included.
add_standard_library() {
    mkdir -p "$work"
    cp "$(clang++ -print-file-name=libstdc++.a)" "$work/libstdc++.a"
    clang -x c -O2 -fPIC -fvisibility=hidden -c -o "$work/arc4random.o" - <<'SOURCE'
int getentropy(void *, unsigned long);
unsigned arc4random(void) {
    unsigned value;
    if (getentropy(&value, sizeof value)) __builtin_abort();
    return value;
}
SOURCE
    ar rs "$work/libstdc++.a" "$work/arc4random.o"
    mv "$work/libstdc++.a" "$compiled/"
}

configure_cargo() { # DIRECTORY
    local config=.cargo/config.toml
    local header="# Written by scripts/build-rocksdb.sh: RocksDB is compiled once per machine."
    local settings="[env]
ROCKSDB_LIB_DIR = \"$1\"
ROCKSDB_STATIC = \"1\""
    ! grep -qsF "\"$1\"" $config || return 0
    if [ ! -e $config ] || [ "$(sed 's/^ROCKSDB_LIB_DIR = .*//' $config)" = "$header"$'\n[env]\n\nROCKSDB_STATIC = "1"' ]; then
        printf '%s\n%s\n' "$header" "$settings" >$config
    elif [ -t 1 ]; then
        say "$config is yours and was left alone. For plain cargo, add:"$'\n'"$settings"
    fi
}

# A machine keeps the library that it has, because another one would make Cargo compile most crates again.
if [ $# = 1 ] && { [ -e "$prebuilt/librocksdb.a" ] || { [ ! -e "$compiled/librocksdb.a" ] && download; }; }; then
    library=$prebuilt
else
    [ -e "$compiled/librocksdb.a" ] || compile
    [ -e "$compiled/libstdc++.a" ] || add_standard_library
    library=$compiled
fi
[ $# = 0 ] || configure_cargo "$library"
echo "$library"
