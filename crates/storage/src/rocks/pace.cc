// The rate limiter of pace.rs. RocksDB's C interface cannot make one of one's own, nor change the rate of RocksDB's.

#include <atomic>
#include <chrono>
#include <cstdint>
#include <memory>
#include <string>
#include <thread>

#include "rocksdb/db.h"
#include "rocksdb/listener.h"
#include "rocksdb/rate_limiter.h"

// As in pace.rs.
struct Pace {
    uint64_t piece_bytes;
    uint64_t rest_micros;
    uint64_t most_tables;
    uint64_t most_due_bytes;
};

namespace {

using namespace rocksdb;

// Of the compaction that this thread does.
thread_local bool asked_for = false;
thread_local uint64_t unrested_bytes = 0;

// Of one database.
class Limiter final : public RateLimiter, public EventListener {
public:
    explicit Limiter(Pace pace) : RateLimiter(Mode::kReadsOnly), pace_(pace) {}

    void OnCompactionBegin(DB* db, const CompactionJobInfo& job) override {
        asked_for = job.compaction_reason == CompactionReason::kManualCompaction;
        Look(db);
    }

    void OnFlushCompleted(DB* db, const FlushJobInfo&) override { Look(db); }

    using RateLimiter::Request;

    // Before each block is read. Only compactions have this priority.
    void Request(int64_t bytes, Env::IOPriority priority, Statistics*) override {
        if (priority != Env::IO_LOW) return;
        unrested_bytes += bytes;
        if (unrested_bytes < pace_.piece_bytes) return;
        unrested_bytes -= pace_.piece_bytes;
        bool others_wait = Env::Default()->GetThreadPoolQueueLen(Env::LOW) > 0;
        if (asked_for || behind_ || others_wait) return;
        std::this_thread::sleep_for(std::chrono::microseconds(pace_.rest_micros));
    }

    // A larger block is asked for in parts.
    int64_t GetSingleBurstBytes() const override { return pace_.piece_bytes; }

    // RocksDB would take any other rate for that of stalled writes.
    int64_t GetBytesPerSecond() const override { return 0; }

    // RocksDB calls none of these.
    void SetBytesPerSecond(int64_t) override {}
    int64_t GetTotalBytesThrough(Env::IOPriority) const override { return 0; }
    int64_t GetTotalRequests(Env::IOPriority) const override { return 0; }

private:
    void Look(DB* db) {
        std::string tables;
        uint64_t due_bytes = 0;
        bool told = db->GetProperty(DB::Properties::kNumFilesAtLevelPrefix + "0", &tables) &&
                    db->GetIntProperty(DB::Properties::kEstimatePendingCompactionBytes, &due_bytes);
        behind_ = !told || std::stoull(tables) > pace_.most_tables || due_bytes > pace_.most_due_bytes;
    }

    const Pace pace_;
    std::atomic<bool> behind_ = false;
};

}  // namespace

// The C interface's `rocksdb_options_t` has these options as its only member.
extern "C" void holdfast_set_pace(rocksdb::Options* options, Pace pace) noexcept {
    auto limiter = std::make_shared<Limiter>(pace);
    options->rate_limiter = limiter;
    options->listeners.push_back(limiter);
}
