// LD_PRELOAD of one node under test: its wall clock, and what its disk answers, as a page of shared memory says.
// Built and driven by chaos/shim.py, which has the same layout; read there what the fields mean.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

struct page {
  int32_t sync_errno, write_errno;   // 0 = none
  int64_t sync_delay_us;             // before every sync
  int64_t wall_shift_ns;             // added to the wall clock
  double wall_rate;                  // the wall clock's speed since `wall_anchor_ns`; 1 = true
  int64_t wall_anchor_ns;
  volatile uint64_t syncs, sync_errors, write_errors;
};

static struct page *page;
static char folder[PATH_MAX];
static size_t folder_bytes;

#define REAL(result, name, ...)                 \
  static result (*real)(__VA_ARGS__);           \
  if (!real) real = (result(*)(__VA_ARGS__))dlsym(RTLD_NEXT, name)

__attribute__((constructor)) static void attach(void) {
  const char *name = getenv("LASTGOOD_SHIM_PAGE"), *prefix = getenv("LASTGOOD_SHIM_FOLDER");
  if (!name || !prefix) return;
  int fd = open(name, O_RDWR | O_CLOEXEC);
  if (fd < 0) return;
  void *at = mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
  close(fd);
  if (at == MAP_FAILED) return;
  folder_bytes = strlen(prefix);
  if (folder_bytes >= sizeof folder) return;
  memcpy(folder, prefix, folder_bytes + 1);
  page = at;
}

static int ours(int fd) {
  char link[64], path[PATH_MAX];
  int keep = errno;
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  ssize_t length = readlink(link, path, sizeof path - 1);
  errno = keep;
  return length >= (ssize_t)folder_bytes && !strncmp(path, folder, folder_bytes);
}

// 0 = go on; else errno is set and the call fails.
static int sync_fails(int fd) {
  if (!page || !ours(fd)) return 0;
  __sync_fetch_and_add(&page->syncs, 1);
  if (page->sync_delay_us) usleep((useconds_t)page->sync_delay_us);
  int wanted = page->sync_errno;
  if (!wanted) return 0;
  __sync_fetch_and_add(&page->sync_errors, 1);
  errno = wanted;
  return 1;
}

static int write_fails(int fd) {
  if (!page || !page->write_errno || !ours(fd)) return 0;
  __sync_fetch_and_add(&page->write_errors, 1);
  errno = page->write_errno;
  return 1;
}

int fsync(int fd) { REAL(int, "fsync", int); return sync_fails(fd) ? -1 : real(fd); }
int fdatasync(int fd) { REAL(int, "fdatasync", int); return sync_fails(fd) ? -1 : real(fd); }

// Linux AIO has no functions in the C library, and would sync past this file: there is none here, so programs use those above.
long syscall(long number, ...) {
  REAL(long, "syscall", long, ...);
  if (number == SYS_io_setup) {
    errno = ENOSYS;
    return -1;
  }
  long given[6];
  va_list more;
  va_start(more, number);
  for (int at = 0; at < 6; at++) given[at] = va_arg(more, long);
  va_end(more);
  return real(number, given[0], given[1], given[2], given[3], given[4], given[5]);
}

ssize_t write(int fd, const void *bytes, size_t count) {
  REAL(ssize_t, "write", int, const void *, size_t);
  return fd > 2 && write_fails(fd) ? -1 : real(fd, bytes, count);
}
ssize_t pwrite(int fd, const void *bytes, size_t count, off_t at) {
  REAL(ssize_t, "pwrite", int, const void *, size_t, off_t);
  return write_fails(fd) ? -1 : real(fd, bytes, count, at);
}
ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t at) {
  REAL(ssize_t, "pwrite64", int, const void *, size_t, off64_t);
  return write_fails(fd) ? -1 : real(fd, bytes, count, at);
}
ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t at) {
  REAL(ssize_t, "pwritev", int, const struct iovec *, int, off_t);
  return write_fails(fd) ? -1 : real(fd, parts, count, at);
}
ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t at) {
  REAL(ssize_t, "pwritev64", int, const struct iovec *, int, off64_t);
  return write_fails(fd) ? -1 : real(fd, parts, count, at);
}

static int64_t skewed(int64_t true_ns) {
  double rate = page->wall_rate;
  int64_t passed = true_ns - page->wall_anchor_ns;
  return page->wall_anchor_ns + (rate == 1.0 ? passed : (int64_t)((double)passed * rate)) + page->wall_shift_ns;
}
static int is_wall(clockid_t id) {
  return id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE || id == CLOCK_TAI;
}
int clock_gettime(clockid_t id, struct timespec *out) {
  REAL(int, "clock_gettime", clockid_t, struct timespec *);
  int failed = real(id, out);
  if (failed || !page || !is_wall(id)) return failed;
  int64_t now = skewed((int64_t)out->tv_sec * 1000000000 + out->tv_nsec);
  out->tv_sec = now / 1000000000;
  out->tv_nsec = now % 1000000000;
  return 0;
}
int gettimeofday(struct timeval *out, void *zone) {
  struct timespec now;
  (void)zone;
  if (!out || clock_gettime(CLOCK_REALTIME, &now)) return -1;
  out->tv_sec = now.tv_sec;
  out->tv_usec = now.tv_nsec / 1000;
  return 0;
}
time_t time(time_t *out) {
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  if (out) *out = now.tv_sec;
  return now.tv_sec;
}
