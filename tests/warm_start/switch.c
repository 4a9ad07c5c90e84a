/* The moments of a warm start that Python can't express. See README.md. */
#define _GNU_SOURCE
#include <asm/prctl.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

extern void *__curbrk;

struct context {
    void *jump[5];
    long thread_block;
    const char *message;
};
struct context context;

/* Uses neither libc nor thread-local storage, which resume() replaces. */
static long call(long number, long a, long b, long c, long d, long e) {
    register long r10 __asm__("r10") = d, r8 __asm__("r8") = e;
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8)
                     : "rcx", "r11", "memory");
    return number;
}

/* Returns the pid of a stopped copy of this process, and 0 in a process that resumes that copy. */
long freeze(void) {
    static int *thread_id;
    static long robust_list, robust_bytes;
    call(SYS_arch_prctl, ARCH_GET_FS, (long)&context.thread_block, 0, 0, 0);
    call(SYS_get_robust_list, 0, (long)&robust_list, (long)&robust_bytes, 0, 0);
    for (thread_id = (int *)context.thread_block; *thread_id != gettid();) thread_id++;
    if (__builtin_setjmp(context.jump)) {
        *thread_id = call(SYS_set_tid_address, (long)thread_id, 0, 0, 0, 0);
        call(SYS_set_robust_list, robust_list, robust_bytes, 0, 0, 0);
        __curbrk = 0; /* sbrk asks the kernel again */
        return 0;
    }
    long pid = call(SYS_fork, 0, 0, 0, 0, 0);
    if (pid == 0) call(SYS_prctl, PR_SET_PDEATHSIG, SIGKILL, 0, 0, 0);
    while (pid == 0) call(SYS_kill, call(SYS_getpid, 0, 0, 0, 0, 0), SIGSTOP, 0, 0, 0);
    return pid;
}

/* The copy's memory is in place. `moves` has from, size and to of each of the kernel's pages. */
void resume(struct context *frozen, const char *message, const long *moves, long count) {
    for (const long *move = moves; move < moves + 3 * count; move += 3)
        call(SYS_mremap, move[0], move[1], move[1], MREMAP_MAYMOVE | MREMAP_FIXED, move[2]);
    frozen->message = message;
    call(SYS_arch_prctl, ARCH_SET_FS, frozen->thread_block, 0, 0, 0);
    __builtin_longjmp(frozen->jump, 1);
}

const char *message(void) { return context.message; }

/* For Py_AtExit, after which only the libraries' own handlers run. */
void close_stderr(void) { close(STDERR_FILENO); }
