#!/usr/bin/env bash
# Compiles RocksDB once per machine and version, and prints the directory that contains librocksdb.a.
#
# The sources come from crate `librocksdb-sys`. That crate compiles 343 files separately, which takes 35 to 55 minutes on
# two cores. This script compiles them as a few large units, like RocksDB's `make unity.a`, in 3 to 7 minutes, and the
# result does not depend on Cargo's profiles, features or target directories.
#
# scripts/cargo.sh passes the result to Cargo. For plain `cargo`, this script also writes .cargo/config.toml, but only if
# that file is missing or holds nothing except what this script wrote.
# Usage: scripts/build-rocksdb.sh
set -euo pipefail

cd "$(dirname "$0")/.."
export PATH="$HOME/.cargo/bin:$PATH"
units=12

# Finds the source directories of the crate versions in Cargo.lock.
metadata=$(cargo metadata --format-version 1 --locked)
sources_of() { grep -o "\"manifest_path\":\"[^\"]*/$1-[0-9][^\"]*/Cargo.toml\"" <<<"$metadata" | head -n 1 | sed 's/.*:"\(.*\)\/Cargo.toml"/\1/'; }
sys=$(sources_of librocksdb-sys)
lz4=$(sources_of lz4-sys)
[ -n "$sys" ] && [ -n "$lz4" ] || { echo "build-rocksdb: Cargo.lock names no librocksdb-sys or no lz4-sys" >&2; exit 1; }

flags=(
    -O3 -std=c++20 -fPIC -ffunction-sections -fdata-sections -w -include cstdint
    -I "$sys/rocksdb/include" -I "$sys/rocksdb" -I "$sys" -I "$lz4/liblz4/lib"
    -DNDEBUG=1 -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION
    -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
    -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
    # Holdfast never reads the per-thread counters, which every key comparison would check.
    -DNPERF_CONTEXT -DNIOSTATS_CONTEXT
)
# Enables hardware checksums, which every CPU of the last fifteen years supports.
case $(uname -m) in
    x86_64) flags+=(-march=x86-64-v2 -mpclmul) ;;
    aarch64) flags+=(-march=armv8-a+crc+aes+crypto) ;;
esac

compiler=$(clang++ --version | head -n 1)
key=$(echo "$compiler $units ${flags[*]}" | sha256sum | cut -c1-12)
out=$(dirname "${CARGO_TARGET_DIR:-$HOME/.cache/holdfast/target}")/rocksdb/${sys##*-sys-}-$key

compile() {
    work=$out.$$
    trap 'rm -rf "$work"' EXIT
    mkdir -p "$work"
    echo "build-rocksdb: compiling ${sys##*/} into $out, on $(nproc) CPUs; this takes several minutes" >&2
    sed 's/^ *//; /^$/d; /util\/build_version.cc/d' "$sys/rocksdb_lib_sources.txt" >"$work/sources"
    split --number="l/$units" --numeric-suffixes --additional-suffix=.cc "$work/sources" "$work/unit-"
    sed -i 's/.*/#include "&"/' "$work"/unit-*.cc
    cp "$sys/build_version.cc" "$work/"
    printf '%s\0' "$work"/*.cc | xargs -0 -P "$(nproc)" -I '{}' clang++ "${flags[@]}" -c '{}' -o '{}.o'
    ar crs "$work/librocksdb.a" "$work"/*.o
    rm "$work"/*.cc "$work"/*.o "$work/sources"
    # A concurrent build may have finished first, with the same result.
    mv -T "$work" "$out" 2>/dev/null || [ -e "$out/librocksdb.a" ]
}
[ -e "$out/librocksdb.a" ] || compile

config=.cargo/config.toml
header="# Written by scripts/build-rocksdb.sh: RocksDB is compiled once per machine."
settings="[env]
ROCKSDB_LIB_DIR = \"$out\"
ROCKSDB_STATIC = \"1\""
generated() { [ "$(sed 's/^ROCKSDB_LIB_DIR = .*//' $config)" = "$header"$'\n[env]\n\nROCKSDB_STATIC = "1"' ]; }
if ! grep -qsF "\"$out\"" $config; then
    if [ ! -e $config ] || generated; then
        printf '%s\n%s\n' "$header" "$settings" >$config
    elif [ -t 1 ]; then
        printf 'build-rocksdb: %s is yours and was left alone. For plain cargo, add:\n%s\n' $config "$settings" >&2
    fi
fi
echo "$out"
