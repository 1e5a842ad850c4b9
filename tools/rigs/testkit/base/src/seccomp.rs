//! A seccomp filter that refuses system calls, as the default profiles of Docker and Podman refuse io_uring.
//!
//! With `LOGDRIVE_TEST_REFUSE_IO_URING` set, every test program installs it before `main`. All its threads and child processes inherit it.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The calls of io_uring.
pub const IO_URING: [libc::c_long; 3] =
    [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register];
const CALLS_MAX: usize = 6;

#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = {
    extern "C" fn install() {
        if is_io_uring_refused() {
            refuse(&IO_URING, libc::EPERM).expect("the kernel has seccomp");
        }
    }
    install
};

/// Whether the environment has all tests run without io_uring.
pub fn is_io_uring_refused() -> bool {
    std::env::var_os("LOGDRIVE_TEST_REFUSE_IO_URING").is_some()
}

/// Makes these calls fail with `errno` on this thread, and in the threads and processes that it starts later. It allocates nothing.
pub fn refuse(calls: &[libc::c_long], errno: i32) -> io::Result<()> {
    let step = |code: u32, jt: usize, k| libc::sock_filter { code: code as u16, jt: jt as u8, jf: 0, k };
    let mut filter = [step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW); CALLS_MAX + 3];
    filter[0] = step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0);
    for (at, call) in calls.iter().enumerate() {
        filter[at + 1] = step(libc::BPF_JMP | libc::BPF_JEQ, calls.len() - at, *call as u32);
    }
    filter[calls.len() + 2] = step(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | errno as u32);
    let program = libc::sock_fprog { len: calls.len() as u16 + 3, filter: filter.as_mut_ptr() };
    // SAFETY: `program` and the filter that it points to outlive the calls, which copy them.
    let is_set = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64) == 0
            && libc::prctl(libc::PR_SET_SECCOMP, u64::from(libc::SECCOMP_MODE_FILTER), &raw const program)
                == 0
    };
    if is_set { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Has io_uring fail with `errno` in the command's process.
pub fn refuse_io_uring_in(command: &mut Command, errno: i32) -> &mut Command {
    // SAFETY: between fork and exec the closure makes two system calls, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(move || refuse(&IO_URING, errno)) }
}

/// Runs `body` on a thread of its own, where these calls fail with `errno`. So they do in whatever it starts.
pub fn without<T: Send>(calls: &[libc::c_long], errno: i32, body: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| refuse(calls, errno).map(|()| body()).expect("the kernel has seccomp"));
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// As [`without`], with the answer of Docker's default profile.
pub fn without_io_uring<T: Send>(body: impl FnOnce() -> T + Send) -> T {
    without(&IO_URING, libc::EPERM, body)
}
