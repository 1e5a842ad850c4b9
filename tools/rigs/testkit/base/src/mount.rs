//! Small file systems that a test can fill: ext4 on a loop device for root, and otherwise a tmpfs in a user namespace.
//!
//! `LOGDRIVE_LOOPBACK=required` insists on the first, and `LOGDRIVE_LOOPBACK=off` on the second.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use crate::child::{assert_passes, test_command};
use crate::ports;

/// Set in a test's process inside its namespace.
const INSIDE: &str = "LOGDRIVE_TEST_IN_NAMESPACE";

static USES_LOOP_DEVICES: LazyLock<bool> = LazyLock::new(|| match std::env::var("LOGDRIVE_LOOPBACK") {
    Ok(choice) => choice != "off",
    Err(_) => has_loop_devices(),
});

/// Makes tests of the long tier of these functions, which may call [`mount`].
#[macro_export]
macro_rules! mounting_tests {
    ($($name:ident),+) => {
        mod mounted {
            $(#[test]
            #[ignore = "needs root or user namespaces"]
            fn $name() {
                $crate::mount::with_mounts(super::$name);
            })+
        }
    };
}

/// Runs the body of a test where it may call [`mount`]. Call this first, on the test's own thread: without loop devices, it starts the
/// test anew in a user namespace.
///
/// # Panics
/// If the test fails, or the machine allows neither kind of mount.
pub fn with_mounts(body: impl FnOnce()) {
    if is_inside() || *USES_LOOP_DEVICES {
        return body();
    }
    assert!(
        in_namespace().arg("true").status().is_ok_and(|status| status.success()),
        "this test mounts a file system, which needs root or user namespaces: see docs/internals/development.md"
    );
    let thread = std::thread::current();
    let name = thread.name().expect("a test's thread has the test's name");
    let test = test_command(name);
    let mut command = in_namespace();
    ports::set_aside_for(&mut command);
    assert_passes(name, command.arg(test.get_program()).args(test.get_args()));
}

/// Creates `root`, and mounts a new file system of about `bytes` there. A loop device keeps its data in `image`.
pub fn mount(image: &Path, root: &Path, bytes: u64) -> Result<(), String> {
    std::fs::create_dir(root).map_err(|error| format!("{}: {error}", root.display()))?;
    if is_inside() {
        // A small ext4 keeps about a tenth for itself.
        let options = format!("size={},mode=755", bytes / 10 * 9);
        return run(
            "mount",
            &["-t".as_ref(), "tmpfs".as_ref(), "-o".as_ref(), options.as_ref(), "tmpfs".as_ref(), root],
        );
    }
    File::create(image)
        .and_then(|file| file.set_len(bytes))
        .map_err(|error| format!("{}: {error}", image.display()))?;
    run("mkfs.ext4", &["-q".as_ref(), "-F".as_ref(), image])?;
    run("mount", &["-o".as_ref(), "loop".as_ref(), image, root])
}

/// Runs a program such as `umount`. The error has its message.
pub fn run(program: &str, arguments: &[&Path]) -> Result<(), String> {
    let output =
        Command::new(program).args(arguments).output().map_err(|error| format!("{program}: {error}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    if output.status.success() { Ok(()) } else { Err(format!("{program}: {stderr}")) }
}

fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

fn has_loop_devices() -> bool {
    // Only a process that may mount can make a mount namespace.
    run("unshare", &["--mount".as_ref(), "true".as_ref()]).is_ok()
        && File::open("/dev/loop-control").is_ok()
        && run("mkfs.ext4", &["-V".as_ref()]).is_ok()
}

fn in_namespace() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--mount"]).env(INSIDE, "1");
    command
}
