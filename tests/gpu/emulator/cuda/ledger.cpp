// The ledger is the folder EMULATED_GPU_STATE, with one file for each process that has a context.
// A process holds a lock on its file, which the kernel drops when the process dies. Nobody ever
// waits for a lock, so a stopped process blocks no other.
#include "ledger.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstring>
#include <filesystem>
#include <thread>

#include "runtime.h"

namespace emulator::ledger {
namespace {

namespace fs = std::filesystem;

constexpr auto kHeartbeat = std::chrono::milliseconds(20);
constexpr char kSuffix[] = ".account";

// The contents of a file.
struct Account {
  int pid;
  double release_s;                  // how long the memory stays in use after the process has died
  std::atomic<double> last_alive_s;  // on the monotonic clock, which all processes share
  std::atomic<bool> has_context[kMaxDevices];
  std::atomic<size_t> bytes[kMaxDevices];
};

struct OwnAccount {
  fs::path path;
  Account* account;
};
std::atomic<OwnAccount*> opened{nullptr};

double now_s() { return Seconds(Clock::now().time_since_epoch()).count(); }

fs::path state_folder() {
  const char* folder = getenv("EMULATED_GPU_STATE");
  return folder ? folder : "";
}

Account* map_account(int file) {
  void* start = mmap(nullptr, sizeof(Account), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  return start == MAP_FAILED ? nullptr : static_cast<Account*>(start);
}

struct flock whole_file_lock() {
  struct flock lock = {};
  lock.l_type = F_WRLCK;
  return lock;
}

bool is_locked(int file) {
  struct flock lock = whole_file_lock();
  return fcntl(file, F_GETLK, &lock) == 0 && lock.l_type != F_UNLCK;
}

void open_own_account() {
  const fs::path folder = state_folder();
  std::error_code ignored;  // mkostemp reports it
  fs::create_directories(folder, ignored);
  std::string draft = folder / (std::to_string(getpid()) + "-XXXXXX");
  const int file = folder.empty() ? -1 : mkostemp(draft.data(), O_CLOEXEC);
  struct flock lock = whole_file_lock();
  const bool ready =
      file >= 0 && ftruncate(file, sizeof(Account)) == 0 && fcntl(file, F_SETLK, &lock) == 0;
  Account* account = ready ? map_account(file) : nullptr;
  if (!account) {
    fprintf(stderr, "emulated GPU: can't create a file in EMULATED_GPU_STATE='%s': %s\n",
            folder.c_str(), strerror(errno));
    abort();
  }
  account->pid = getpid();
  account->release_s = setting("EMULATED_GPU_RELEASE_S", 0);
  account->last_alive_s = now_s();
  opened = new OwnAccount{draft + kSuffix, account};
  fs::rename(draft,
             opened.load()->path);  // others see the file only when it is complete and locked
  if (account->release_s > 0) {
    std::thread([account] {
      for (;; std::this_thread::sleep_for(kHeartbeat)) account->last_alive_s = now_s();
    }).detach();
  }
}

OwnAccount& own() {
  static std::once_flag once;
  std::call_once(once, open_own_account);
  return *opened;
}

void add_user(std::vector<User>& users, const Account& account, int device) {
  if (account.has_context[device]) users.push_back({account.pid, account.bytes[device]});
}

// Also removes the file if its process is dead and its memory has been released.
void add_other_user(std::vector<User>& users, const fs::path& path, int device) {
  const int file = open(path.c_str(), O_RDWR | O_CLOEXEC);
  if (file < 0) return;
  if (Account* account = map_account(file)) {
    const bool alive = is_locked(file);
    if (alive) account->last_alive_s = now_s();  // a stopped process has no heartbeat of its own
    if (alive || now_s() < account->last_alive_s + account->release_s) {
      add_user(users, *account, device);
    } else {
      unlink(path.c_str());
    }
    munmap(account, sizeof(Account));
  }
  close(file);
}

std::vector<User> users_in(const fs::path& folder, int device) {
  std::vector<User> users;
  std::error_code no_folder_yet;
  for (const auto& entry : fs::directory_iterator(folder, no_folder_yet)) {
    if (entry.path().extension() != kSuffix) continue;
    const OwnAccount* mine = opened;
    if (mine && mine->account->pid == getpid() &&
        mine->path.filename() == entry.path().filename()) {
      add_user(users, *mine->account, device);  // opening and closing the file would drop the lock
    } else {
      add_other_user(users, entry.path(), device);
    }
  }
  return users;
}

size_t used_bytes(int device) { return total_bytes(users_in(own().path.parent_path(), device)); }

}  // namespace

void add_context(int device) { own().account->has_context[device] = true; }

bool allocate(int device, size_t bytes) {
  if (bytes > free_bytes(device)) return false;
  own().account->bytes[device] += bytes;
  if (used_bytes(device) <= device_capacity()) return true;
  release(device, bytes);  // another process allocated at the same time
  return false;
}

void release(int device, size_t bytes) { own().account->bytes[device] -= bytes; }

size_t free_bytes(int device) {
  return device_capacity() - std::min(used_bytes(device), device_capacity());
}

std::vector<User> users(int device) { return users_in(state_folder(), device); }

size_t total_bytes(const std::vector<User>& users) {
  size_t total = 0;
  for (const User& user : users) total += user.bytes;
  return total;
}

}  // namespace emulator::ledger
