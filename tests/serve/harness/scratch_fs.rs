//! A small file system that can be filled, or made to fail the devices on it.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The mount point of a file system, which is unmounted when this value is dropped.
pub struct ScratchFs(pub PathBuf);

impl ScratchFs {
    /// Mounts a tmpfs of `size`. Returns `None` if this process may not mount, which needs root. In the test
    /// gate that is a failure, because a skipped test would go unnoticed.
    pub fn mount(at: PathBuf, size: &str) -> Option<Self> {
        fs::create_dir_all(&at).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={size}"), "ashlar-test"]).arg(&at);
        let is_mounted = mount.output().is_ok_and(|output| output.status.success());
        if !is_mounted {
            assert!(
                std::env::var_os("ASHLAR_GATE").is_none(),
                "mounting a tmpfs needs root, and so does the gate"
            );
            eprintln!("not tested: mounting a tmpfs needs root");
        }
        is_mounted.then(|| Self(at))
    }

    /// Mounts an ext4 file system of `size_mib` from a sparse image next to `at`. Returns `None` as
    /// [`Self::mount`] does.
    pub fn ext4(at: PathBuf, size_mib: u64) -> Option<Self> {
        Self::ext4_with(at, size_mib, "data=ordered")
    }

    /// Mounts an ext4 file system like [`Self::ext4`], with the given mount `options`.
    pub fn ext4_with(at: PathBuf, size_mib: u64, options: &str) -> Option<Self> {
        drop(Self::mount(at.clone(), "1m")?);
        let image = at.with_extension("ext4");
        fs::File::create(&image).unwrap().set_len(size_mib << 20).unwrap();
        run(Command::new("mkfs.ext4").args(["-q", "-m0", "-b4096"]).arg(&image));
        run(Command::new("mount").args(["-o", &format!("loop,{options}")]).args([&image, &at]));
        Some(Self(at))
    }

    /// Consumes all free space with a file, and returns its path.
    pub fn fill(&self) -> PathBuf {
        let path = self.0.join("filler");
        let mut file = fs::OpenOptions::new().create(true).append(true).open(&path).unwrap();
        // Preallocate most of the space, which is fast, and fill the rest with writes.
        let most_bytes = ashlar_runtime::free_bytes(&self.0).unwrap().saturating_sub(1 << 20);
        let _ = Command::new("fallocate").arg("-l").arg(most_bytes.to_string()).arg(&path).output();
        while file.write_all(&[0; 4096]).is_ok() {}
        path
    }
}

/// Makes all writes to `file` on [`ScratchFs::ext4`] fail, also through open descriptors, or succeed again.
pub fn set_failing(file: &Path, fails: bool) {
    run(Command::new("chattr").arg(if fails { "+i" } else { "-i" }).arg(file));
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

impl Drop for ScratchFs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
