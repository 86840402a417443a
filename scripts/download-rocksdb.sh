#!/usr/bin/env bash
# Writes DIRECTORY/librocksdb.a from conda-forge's build of the RocksDB in crate `librocksdb-sys`, or fails if there is none
# that works here. scripts/build-rocksdb.sh runs it.
#
# Tests copy the binary into containers and virtual machines, so it must not need conda's shared libraries. The archive
# therefore also holds the codecs that this build refers to, and the C++ runtime of its compiler.
# Usage: scripts/download-rocksdb.sh LIBROCKSDB-SYS-SOURCES LZ4-SYS-SOURCES CONDA-PLATFORM DIRECTORY
set -euo pipefail

sys=$1 lz4=$2 platform=$3
cd "$4"

micromamba create --yes --quiet --prefix "$PWD/conda" --override-channels --channel conda-forge --no-deps \
    "rocksdb==${sys##*+}=*_default" zstd-static zlib "libstdcxx-devel_$platform"
# Crate `storage` compiles C++ against the headers in the crate.
diff --recursive --brief "$sys/rocksdb/include/rocksdb" conda/include/rocksdb

# conda-forge has no static Snappy, and the crate's copy lacks one overload.
c++ -x c++ -fPIC -w -DNDEBUG -I "$sys" -I "$sys/snappy" -c -o snappy.o - <<'SOURCE'
#include "snappy.cc"
#include "snappy-sinksource.cc"
namespace snappy {
size_t Compress(Source* reader, Sink* writer) { return Compress(reader, writer, CompressionOptions()); }
}
SOURCE
{
    echo "create librocksdb.a"
    printf 'addlib %s\n' conda/lib/lib{rocksdb,zstd,z}.a conda/lib/gcc/*/*/libstdc++.a
    echo "addmod snappy.o"
    echo save
} | ar -M
strip --strip-debug librocksdb.a

# A newer package may need another library, or a newer glibc than this machine's.
cat >check.c <<'SOURCE'
#include <rocksdb/c.h>
int main(void) {
    char *error = 0;
    rocksdb_options_t *options = rocksdb_options_create();
    rocksdb_options_set_create_if_missing(options, 1);
    rocksdb_open(options, "check.db", &error);
    return error != 0;
}
SOURCE
cc -I conda/include check.c "$lz4"/liblz4/lib/lz4{,hc}.c librocksdb.a -lm -o check
./check
