//! An `LD_PRELOAD` library that skews a controller's wall clock. It adds an offset in seconds, read from a
//! memory-mapped file that the harness can change at any time. The monotonic clock is unaffected.
//!
//! libfaketime would deadlock here: it allocates on the first clock read, and the controller's allocator
//! reads the clock on the first allocation.
//!
//! For the same reason, this library must never allocate or take a lock.
#![allow(unsafe_code, reason = "interposes libc functions")]

use std::ffi::{CStr, c_int, c_void};
use std::ptr;
use std::sync::atomic::{AtomicI64, AtomicPtr, Ordering};

use libc::{clockid_t, pthread_cond_t, pthread_mutex_t, time_t, timespec, timeval};

/// Environment variable with the path of the offset file, which holds a native-endian `i64` of seconds.
const OFFSET_FILE_ENV: &CStr = c"JEPSEN_CLOCK";

/// Address of the mapped offset, or null before the first use.
static SHIFT: AtomicPtr<AtomicI64> = AtomicPtr::new(ptr::null_mut());
/// The zero offset that is used if the file cannot be mapped.
static ZERO_OFFSET: AtomicI64 = AtomicI64::new(0);
/// The real `pthread_cond_timedwait` of libc.
static REAL_TIMEDWAIT: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());

/// The current offset in seconds.
fn shift_s() -> i64 {
    let mut shift = SHIFT.load(Ordering::Acquire);
    if shift.is_null() {
        shift = map();
        SHIFT.store(shift, Ordering::Release);
    }
    // SAFETY: `map` returns a pointer that is valid for the lifetime of the process.
    unsafe { (*shift).load(Ordering::Relaxed) }
}

/// Maps the offset file. If two threads race here, one mapping is leaked.
fn map() -> *mut AtomicI64 {
    let none = ptr::addr_of!(ZERO_OFFSET).cast_mut();
    // SAFETY: the name is a C string, and the mapped file has at least eight bytes and is never truncated.
    unsafe {
        let path = libc::getenv(OFFSET_FILE_ENV.as_ptr());
        if path.is_null() {
            return none;
        }
        let file = libc::open(path, libc::O_RDONLY | libc::O_CLOEXEC);
        if file < 0 {
            return none;
        }
        let at = libc::mmap(ptr::null_mut(), 8, libc::PROT_READ, libc::MAP_SHARED, file, 0);
        libc::close(file);
        if at == libc::MAP_FAILED { none } else { at.cast() }
    }
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, at: *mut timespec) -> c_int {
    // SAFETY: the caller's pointer is dereferenced only after the kernel has accepted it.
    unsafe {
        let result = libc::syscall(libc::SYS_clock_gettime, clock, at) as c_int;
        if result == 0 && (clock == libc::CLOCK_REALTIME || clock == libc::CLOCK_REALTIME_COARSE) {
            (*at).tv_sec += shift_s();
        }
        result
    }
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn gettimeofday(at: *mut timeval, zone: *mut c_void) -> c_int {
    // SAFETY: the caller's pointer is dereferenced only if it is not null and the kernel has accepted it.
    unsafe {
        let result = libc::syscall(libc::SYS_gettimeofday, at, zone) as c_int;
        if result == 0 && !at.is_null() {
            (*at).tv_sec += shift_s();
        }
        result
    }
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn time(at: *mut time_t) -> time_t {
    let mut now = timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `now` is a local, and the caller guarantees that `at` is valid or null.
    unsafe {
        clock_gettime(libc::CLOCK_REALTIME, &raw mut now);
        if !at.is_null() {
            *at = now.tv_sec;
        }
    }
    now.tv_sec
}

/// Converts the skewed deadline back to real time, which the kernel uses. This would be wrong for a condition
/// variable on the monotonic clock, but the only caller, RocksDB, uses the wall clock.
///
/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pthread_cond_timedwait(
    condition: *mut pthread_cond_t,
    mutex: *mut pthread_mutex_t,
    until: *const timespec,
) -> c_int {
    type Wait = unsafe extern "C" fn(*mut pthread_cond_t, *mut pthread_mutex_t, *const timespec) -> c_int;
    let mut wait = REAL_TIMEDWAIT.load(Ordering::Acquire);
    // SAFETY: the symbol has this function type, and libc is never unloaded.
    unsafe {
        if wait.is_null() {
            wait = libc::dlsym(libc::RTLD_NEXT, c"pthread_cond_timedwait".as_ptr());
            REAL_TIMEDWAIT.store(wait, Ordering::Release);
        }
        let wait: Wait = std::mem::transmute(wait);
        let mut real_deadline = *until;
        real_deadline.tv_sec -= shift_s();
        wait(condition, mutex, &raw const real_deadline)
    }
}
