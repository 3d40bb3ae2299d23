//! The seccomp filter of the child: the system calls that Rust, the C library, OpenSSL and librdkafka need.
//!
//! Every other call fails with `ENOSYS`, after which libraries use an older call. A filter cannot read the
//! arguments of `clone3` and `openat2`, so the child depends on that fallback.

use std::collections::BTreeMap;
use std::error::Error;

use libc::{c_int, c_long};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

/// The calls that are harmless with any arguments, or that Landlock checks.
#[rustfmt::skip]
const ALLOWED: &[c_long] = {
    use libc::*;
    &[
        // Descriptors and files.
        SYS_read, SYS_readv, SYS_pread64, SYS_write, SYS_writev, SYS_lseek, SYS_close, SYS_getdents64,
        SYS_fstat, SYS_newfstatat, SYS_statx, SYS_faccessat, SYS_pipe2, SYS_eventfd2,
        // Sockets.
        SYS_connect, SYS_getsockname, SYS_getpeername, SYS_getsockopt, SYS_recvfrom, SYS_recvmsg, SYS_shutdown,
        // Waiting and time.
        SYS_epoll_create1, SYS_epoll_ctl, SYS_epoll_pwait, SYS_ppoll, SYS_futex, SYS_sched_yield,
        SYS_nanosleep, SYS_clock_nanosleep, SYS_clock_gettime, SYS_clock_getres, SYS_gettimeofday,
        // Memory and threads.
        SYS_brk, SYS_munmap, SYS_mprotect, SYS_set_robust_list, SYS_rseq, SYS_exit, SYS_exit_group,
        SYS_rt_sigaction, SYS_rt_sigprocmask, SYS_rt_sigreturn, SYS_sigaltstack, SYS_restart_syscall,
        // Facts about the process and the machine.
        SYS_getpid, SYS_gettid, SYS_getuid, SYS_geteuid, SYS_getgid, SYS_getegid, SYS_getcpu,
        SYS_sched_getaffinity, SYS_uname, SYS_sysinfo, SYS_getrandom,
    ]
};

/// The older forms of allowed calls, which newer architectures lack.
#[cfg(target_arch = "x86_64")]
const OLDER: &[c_long] =
    &[libc::SYS_poll, libc::SYS_epoll_wait, libc::SYS_pipe, libc::SYS_stat, libc::SYS_access, libc::SYS_time];
#[cfg(not(target_arch = "x86_64"))]
const OLDER: &[c_long] = &[];

/// The bits of a socket's type, without its flags.
const SOCKET_TYPE: c_int = 0xf;

/// A condition on a call: the argument's index, a mask, and the value of the masked bits.
type Bits = (u8, c_int, c_int);

const fn equal(argument: u8, value: c_int) -> Bits {
    (argument, !0, value)
}

const fn without(argument: u8, flags: c_int) -> Bits {
    (argument, flags, 0)
}

/// Returns the calls that are allowed if their arguments meet all conditions of one entry.
fn conditional(own_process: c_int) -> Vec<(c_long, Vec<Bits>)> {
    let mut calls = vec![
        // Landlock before Linux 6.2 lets a reader truncate a file.
        (libc::SYS_openat, vec![without(2, libc::O_ACCMODE | libc::O_TRUNC | libc::O_CREAT)]),
        // A shared map keeps its pages after a part is unmapped, so it escapes the limit on memory.
        (libc::SYS_mmap, vec![without(3, libc::MAP_SHARED | libc::MAP_HUGETLB)]),
        // The higher kinds of advice let root take pages out of service.
        (libc::SYS_madvise, vec![without(2, !0x1f)]),
        (libc::SYS_clone, vec![(0, libc::CLONE_THREAD, libc::CLONE_THREAD)]),
        (libc::SYS_tgkill, vec![equal(0, own_process)]),
        (libc::SYS_prctl, vec![equal(0, libc::PR_SET_NAME)]),
        // A pair of datagram sockets could send to any named socket.
        (libc::SYS_socketpair, vec![equal(0, libc::AF_UNIX), (1, SOCKET_TYPE, libc::SOCK_STREAM)]),
        // Fast Open connects without Landlock's check.
        (libc::SYS_sendto, vec![without(3, libc::MSG_FASTOPEN)]),
        (libc::SYS_sendmsg, vec![without(2, libc::MSG_FASTOPEN)]),
        (libc::SYS_sendmmsg, vec![without(3, libc::MSG_FASTOPEN)]),
        // Other options let root change the firewall. The resolver needs the last two.
        (libc::SYS_setsockopt, vec![equal(1, libc::SOL_SOCKET)]),
        (libc::SYS_setsockopt, vec![equal(1, libc::SOL_TCP), equal(2, libc::TCP_NODELAY)]),
        (libc::SYS_setsockopt, vec![equal(1, libc::SOL_IP), equal(2, libc::IP_RECVERR)]),
        (libc::SYS_setsockopt, vec![equal(1, libc::SOL_IPV6), equal(2, libc::IPV6_RECVERR)]),
    ];
    // Landlock does not check the ports of other stream protocols, such as MPTCP.
    let tcp = [(libc::SOCK_STREAM, 0), (libc::SOCK_STREAM, libc::IPPROTO_TCP)];
    for (kind, protocol) in
        tcp.into_iter().chain([(libc::SOCK_DGRAM, 0), (libc::SOCK_DGRAM, libc::IPPROTO_UDP)])
    {
        for family in [libc::AF_INET, libc::AF_INET6] {
            calls
                .push((libc::SYS_socket, vec![equal(0, family), (1, SOCKET_TYPE, kind), equal(2, protocol)]));
        }
    }
    // Other commands send signals to another process, or lock files.
    for command in [libc::F_GETFD, libc::F_SETFD, libc::F_GETFL, libc::F_SETFL, libc::F_DUPFD_CLOEXEC] {
        calls.push((libc::SYS_fcntl, vec![equal(1, command)]));
    }
    for request in [libc::FIONBIO, libc::FIONREAD] {
        calls.push((libc::SYS_ioctl, vec![equal(1, request as c_int)]));
    }
    calls
}

fn condition((argument, mask, value): Bits) -> Result<SeccompCondition, BackendError> {
    let masked = SeccompCmpOp::MaskedEq(mask.cast_unsigned().into());
    SeccompCondition::new(argument, SeccompCmpArgLen::Dword, masked, value.cast_unsigned().into())
}

/// Installs the filter for the calling thread and its future threads.
pub(super) fn filter() -> Result<(), Box<dyn Error>> {
    let mut rules: BTreeMap<_, _> = ALLOWED.iter().chain(OLDER).map(|call| (*call, Vec::new())).collect();
    for (call, conditions) in conditional(std::process::id().cast_signed()) {
        let conditions = conditions.into_iter().map(condition).collect::<Result<_, _>>()?;
        rules.entry(call).or_default().push(SeccompRule::new(conditions)?);
    }
    // The C library reads the stack's limit with this call. Without a new value, the call changes nothing.
    let only_reads = SeccompCondition::new(2, SeccompCmpArgLen::Qword, SeccompCmpOp::Eq, 0)?;
    rules.insert(libc::SYS_prlimit64, vec![SeccompRule::new(vec![only_reads])?]);
    let refusal = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    let filter =
        SeccompFilter::new(rules, refusal, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?;
    Ok(seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?)
}
