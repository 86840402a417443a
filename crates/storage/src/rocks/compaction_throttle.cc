// The C++ half of the compaction throttle. RocksDB's C API can neither install a custom rate limiter nor change
// the rate of the built-in one.

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "rocksdb/c.h"
#include "rocksdb/db.h"
#include "rocksdb/listener.h"
#include "rocksdb/rate_limiter.h"

// Must match the struct in compaction_throttle.rs.
struct CompactionThrottle {
    uint64_t chunk_bytes;
    uint64_t pause_micros;
    uint64_t max_l0_tables;
    uint64_t max_pending_bytes;
};

namespace {

using namespace rocksdb;

// State of the compaction that runs on this thread.
thread_local bool is_manual = false;
thread_local uint64_t bytes_since_sleep = 0;

// Throttles the compactions of one database.
class Limiter final : public RateLimiter, public EventListener {
public:
    explicit Limiter(CompactionThrottle settings) : RateLimiter(Mode::kReadsOnly), settings_(settings) {}

    void OnCompactionBegin(DB* db, const CompactionJobInfo& job) override {
        is_manual = job.compaction_reason == CompactionReason::kManualCompaction;
        UpdateBacklog(db);
    }

    void OnFlushCompleted(DB* db, const FlushJobInfo&) override { UpdateBacklog(db); }

    using RateLimiter::Request;

    // Called before each block is read. Only compactions have this priority.
    void Request(int64_t bytes, Env::IOPriority priority, Statistics*) override {
        if (priority != Env::IO_LOW) return;
        bytes_since_sleep += bytes;
        if (bytes_since_sleep < settings_.chunk_bytes) return;
        bytes_since_sleep -= settings_.chunk_bytes;
        bool others_wait = Env::Default()->GetThreadPoolQueueLen(Env::LOW) > 0;
        if (is_manual || behind_ || others_wait) return;
        std::this_thread::sleep_for(std::chrono::microseconds(settings_.pause_micros));
    }

    // RocksDB splits a larger block into several requests.
    int64_t GetSingleBurstBytes() const override { return settings_.chunk_bytes; }

    // RocksDB would use any other value as the rate for stalled writes.
    int64_t GetBytesPerSecond() const override { return 0; }

    // RocksDB calls none of these.
    void SetBytesPerSecond(int64_t) override {}
    int64_t GetTotalBytesThrough(Env::IOPriority) const override { return 0; }
    int64_t GetTotalRequests(Env::IOPriority) const override { return 0; }

private:
    void UpdateBacklog(DB* db) {
        std::vector<LiveFileMetaData> files;
        db->GetLiveFilesMetaData(&files);
        std::map<std::string, uint64_t> tables;
        uint64_t most_tables = 0;
        for (const auto& file : files) {
            if (file.level == 0) most_tables = std::max(most_tables, ++tables[file.column_family_name]);
        }
        uint64_t pending_bytes = 0;
        bool known = db->GetAggregatedIntProperty(DB::Properties::kEstimatePendingCompactionBytes, &pending_bytes);
        behind_ = !known || most_tables > settings_.max_l0_tables || pending_bytes > settings_.max_pending_bytes;
    }

    const CompactionThrottle settings_;
    std::atomic<bool> behind_ = false;
};

}  // namespace

// The exported function assumes that the C API's opaque `rocksdb_options_t` starts with a `rocksdb::Options` whose
// layout is that of the headers here. This checks it by writing through the C API and reading through the C++ type.
static void CheckLayout() {
    rocksdb_options_t* opaque = rocksdb_options_create();
    rocksdb_options_set_max_open_files(opaque, 12345);         // In the first base class, DBOptions.
    rocksdb_options_set_write_buffer_size(opaque, 987654321);  // In the second, ColumnFamilyOptions.
    const auto* options = reinterpret_cast<const rocksdb::Options*>(opaque);
    if (options->max_open_files != 12345 || options->write_buffer_size != 987654321) {
        std::fputs("holdfast: fatal: the linked RocksDB does not match the headers that holdfast was compiled with; "
                   "check ROCKSDB_LIB_DIR and rebuild\n", stderr);
        std::abort();
    }
    rocksdb_options_destroy(opaque);
}

extern "C" void holdfast_set_compaction_throttle(rocksdb::Options* options, CompactionThrottle settings) noexcept {
    static std::once_flag checked;
    std::call_once(checked, CheckLayout);
    auto limiter = std::make_shared<Limiter>(settings);
    options->rate_limiter = limiter;
    options->listeners.push_back(limiter);
}
