// `slow_exec PROGRAM ARGUMENT...` becomes the program, and delays each of its calls of fsync and fdatasync by
// SLOW_SYNC_US microseconds. It is for static programs, which LD_PRELOAD does not reach, and needs Linux 5.19.
//
// A seccomp filter holds these two calls until a helper process lets them continue. strace can inject delays too, but
// even with --seccomp-bpf it stops a new thread at every system call until its first sync.
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

// The number of syncs whose delays can overlap.
enum { THREADS = 16 };

static int listener;
static useconds_t micros;

static void *delay_syncs(void *unused) {
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call)) {
            if (errno == EINTR || errno == ENOENT) continue;
            err(1, "cannot receive a sync");
        }
        usleep(micros);
        struct seccomp_notif_resp reply = {.id = call.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        // This fails if the caller has been killed meanwhile.
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &reply);
    }
    return unused;
}

int main(int count, char **arguments) {
    const char *text = getenv("SLOW_SYNC_US");
    if (count < 2 || !text) errx(2, "usage: SLOW_SYNC_US=MICROSECONDS slow_exec PROGRAM ARGUMENT...");
    micros = atoi(text);
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    // Neither a signal that restarts a delay nor a mitigation of speculative execution may slow the program further.
    int flags =
        SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV | SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);
    if (listener < 0) err(1, "cannot install the seccomp filter");

    // The program keeps this process's ID, and the helper dies with it.
    pid_t program = getpid(), helper = fork();
    if (helper < 0) err(1, "cannot start the helper");
    if (helper > 0) {
        execvp(arguments[1], arguments + 1);
        err(1, "%s", arguments[1]);
    }
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (getppid() != program) return 0;
    prctl(PR_SET_TIMERSLACK, 1);
    for (int started = 1; started < THREADS; started++) {
        pthread_t thread;
        if (pthread_create(&thread, NULL, delay_syncs, NULL)) errx(1, "cannot start a thread");
    }
    delay_syncs(NULL);
}
