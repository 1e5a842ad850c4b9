//! Small file systems of a test's own. A test that only fills one runs in `with_mounts`, and needs no root. Freezing one and cutting its
//! power need ext4 on a loop device.

use std::io::Write;
use std::path::{Path, PathBuf};

use logdrive_testkit_base::mount::{mount, run};
use logdrive_testkit_base::temp_dir;
use logdrive_testkit_base::wait::retry;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};

/// A mounted file system, unmounted with this value. Its loop device goes with it.
pub struct Mounted {
    image: tempfile::TempDir,
    pub root: PathBuf,
}

impl Mounted {
    /// Creates `root` and mounts a new file system of `bytes` there.
    pub fn new(root: &Path, bytes: u64) -> Mounted {
        Mounted::with_image_in(temp_dir(), root, bytes)
    }

    /// Like [`Mounted::new`], with the data of the loop device in `directory`.
    pub fn with_image_in(directory: tempfile::TempDir, root: &Path, bytes: u64) -> Mounted {
        mount(&directory.path().join("image"), root, bytes).unwrap();
        Mounted { image: directory, root: root.to_owned() }
    }

    /// The file behind the loop device.
    pub fn image(&self) -> PathBuf {
        self.image.path().join("image")
    }

    /// Fills the file system completely with an unrelated file.
    pub fn fill(&self) {
        let mut filler = std::fs::File::options().append(true).create(true).open(self.filler()).unwrap();
        for piece in [1 << 20, 4096, 1] {
            while filler.write_all(&vec![7; piece]).and_then(|()| filler.sync_data()).is_ok() {}
        }
    }

    /// Takes all the free space but about `bytes`, without writing it.
    pub fn fill_except(&self, bytes: u64) {
        let filler = std::fs::File::create(self.filler()).unwrap();
        let free = statvfs(&self.root).unwrap();
        let mut size = (free.f_bfree * free.f_frsize).saturating_sub(bytes);
        // A node may write meanwhile, and ext4 keeps some blocks for itself.
        while size > 0 && fallocate(&filler, FallocateFlags::empty(), 0, size).is_err() {
            size = size.saturating_sub(256 << 10);
        }
    }

    pub fn make_room(&self) {
        std::fs::remove_file(self.filler()).unwrap();
        // Otherwise a power cut could bring the file back.
        std::fs::File::open(&self.root).unwrap().sync_all().unwrap();
    }

    /// Makes every write wait, until the result is dropped.
    pub fn freeze(&self) -> Frozen<'_> {
        run("fsfreeze", &["--freeze".as_ref(), &self.root]).unwrap();
        Frozen(self)
    }

    /// Stops the file system without flushing it: what was not durable is gone, and every further call fails.
    pub fn cut_power(&self) {
        const SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);
        const WITHOUT_FLUSH: u32 = 2;
        let root = std::fs::File::open(&self.root).unwrap();
        // SAFETY: EXT4_IOC_SHUTDOWN reads one `u32` of flags.
        unsafe { ioctl(root, Setter::<SHUTDOWN, u32>::new(WITHOUT_FLUSH)) }.unwrap();
    }

    /// Mounts it again, once nothing uses it.
    pub fn restore_power(&self) {
        retry("the unmount", || run("umount", &[&self.root]));
        // Another test's mount namespace may have a copy of the mount, which keeps the stopped file system. This detaches all copies.
        std::fs::remove_dir(&self.root).and_then(|()| std::fs::create_dir(&self.root)).unwrap();
        retry("the mount", || run("mount", &["-o".as_ref(), "loop".as_ref(), &self.image(), &self.root]));
    }

    fn filler(&self) -> PathBuf {
        self.root.join("filler")
    }
}

pub struct Frozen<'a>(&'a Mounted);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if let Err(why) = run("fsfreeze", &["--unfreeze".as_ref(), &self.0.root]) {
            eprintln!("{} stays frozen: {why}", self.0.root.display());
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Unmount lazily, because the kernel releases an io_uring's files asynchronously.
        if let Err(why) = run("umount", &["-l".as_ref(), &self.root]) {
            eprintln!("{} stays mounted: {why}", self.image.path().display());
        }
    }
}
