// A library for LD_PRELOAD that injects wall clock and disk faults into a node, as configured in a shared memory page.
// shim.py builds and controls it, and must use the same layout of that page.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netdb.h>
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
  double wall_rate;                  // the wall clock's speed since `wall_anchor_ns`; 1 = normal
  int64_t wall_anchor_ns;
  volatile uint64_t syncs, sync_errors, write_errors;
};

static struct page *page;
static char directory[PATH_MAX];
static size_t directory_bytes;

#define REAL(result, name, ...)                 \
  static result (*real)(__VA_ARGS__);           \
  if (!real) real = (result(*)(__VA_ARGS__))dlsym(RTLD_NEXT, name)

__attribute__((constructor)) static void attach(void) {
  const char *name = getenv("LASTGOOD_SHIM_PAGE"), *prefix = getenv("LASTGOOD_SHIM_FOLDER");
  if (!name || !prefix) return;
  int fd = open(name, O_RDWR | O_CLOEXEC);
  if (fd < 0) return;
  void *mapping = mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
  close(fd);
  if (mapping == MAP_FAILED) return;
  directory_bytes = strlen(prefix);
  if (directory_bytes >= sizeof directory) return;
  memcpy(directory, prefix, directory_bytes + 1);
  page = mapping;
}

static int in_data_directory(int fd) {
  char link[64], path[PATH_MAX];
  int saved_errno = errno;
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  ssize_t length = readlink(link, path, sizeof path - 1);
  errno = saved_errno;
  return length >= (ssize_t)directory_bytes && !strncmp(path, directory, directory_bytes);
}

// Returns 1 and sets errno if the sync must fail, and 0 otherwise.
static int sync_fails(int fd) {
  if (!page || !in_data_directory(fd)) return 0;
  __sync_fetch_and_add(&page->syncs, 1);
  if (page->sync_delay_us) usleep((useconds_t)page->sync_delay_us);
  int injected_errno = page->sync_errno;
  if (!injected_errno) return 0;
  __sync_fetch_and_add(&page->sync_errors, 1);
  errno = injected_errno;
  return 1;
}

static int write_fails(int fd) {
  if (!page || !page->write_errno || !in_data_directory(fd)) return 0;
  __sync_fetch_and_add(&page->write_errors, 1);
  errno = page->write_errno;
  return 1;
}

int fsync(int fd) { REAL(int, "fsync", int); return sync_fails(fd) ? -1 : real(fd); }
int fdatasync(int fd) { REAL(int, "fdatasync", int); return sync_fails(fd) ? -1 : real(fd); }

// Linux AIO has no wrappers in libc, so its syncs would bypass the shim. Reporting it as unsupported makes the node
// fall back to the functions above.
long syscall(long number, ...) {
  REAL(long, "syscall", long, ...);
  if (number == SYS_io_setup) {
    errno = ENOSYS;
    return -1;
  }
  long arguments[6];
  va_list varargs;
  va_start(varargs, number);
  for (int i = 0; i < 6; i++) arguments[i] = va_arg(varargs, long);
  va_end(varargs);
  return real(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}

ssize_t write(int fd, const void *bytes, size_t count) {
  REAL(ssize_t, "write", int, const void *, size_t);
  return fd > 2 && write_fails(fd) ? -1 : real(fd, bytes, count);
}
ssize_t pwrite(int fd, const void *bytes, size_t count, off_t offset) {
  REAL(ssize_t, "pwrite", int, const void *, size_t, off_t);
  return write_fails(fd) ? -1 : real(fd, bytes, count, offset);
}
ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t offset) {
  REAL(ssize_t, "pwrite64", int, const void *, size_t, off64_t);
  return write_fails(fd) ? -1 : real(fd, bytes, count, offset);
}
ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t offset) {
  REAL(ssize_t, "pwritev", int, const struct iovec *, int, off_t);
  return write_fails(fd) ? -1 : real(fd, parts, count, offset);
}
ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t offset) {
  REAL(ssize_t, "pwritev64", int, const struct iovec *, int, off64_t);
  return write_fails(fd) ? -1 : real(fd, parts, count, offset);
}

// Resolves ADDRESS.slow.test to ADDRESS, as slowly as libc does if the first of two name servers is down.
int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **out) {
  REAL(int, "getaddrinfo", const char *, const char *, const struct addrinfo *, struct addrinfo **);
  const char *domain = name ? strstr(name, ".slow.test") : NULL;
  if (!domain || (hints && hints->ai_flags & AI_NUMERICHOST)) return real(name, service, hints, out);
  char address[64];
  snprintf(address, sizeof address, "%.*s", (int)(domain - name), name);
  sleep(5);
  return real(address, service, hints, out);
}

static int64_t skewed(int64_t true_ns) {
  double rate = page->wall_rate;
  int64_t elapsed_ns = true_ns - page->wall_anchor_ns;
  return page->wall_anchor_ns + (rate == 1.0 ? elapsed_ns : (int64_t)((double)elapsed_ns * rate)) + page->wall_shift_ns;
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
