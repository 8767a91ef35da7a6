//! A small file system in memory that can be filled up.

use std::{
    fs::OpenOptions,
    path::{Path, PathBuf},
    process::Command,
};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::error::{Error, Result};

const MIB: u64 = 1024 * 1024;
/// Size of the file system.
/// A server on it has an almost full disk below 32 MiB of free space, and a full one below 8 MiB.
const DISK_MIB: u64 = 128;

/// A mounted tmpfs of 128 MiB that a test can fill up. Dropping it unmounts it.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Creates the directory `path` and mounts a small file system there.
    ///
    /// # Errors
    /// [`Error::Broken`] if this user may not mount file systems.
    pub fn mount(path: PathBuf) -> Result<Self> {
        std::fs::create_dir_all(&path).map_err(Error::io("creating a mount point"))?;
        let size = format!("size={DISK_MIB}m");
        let mut mount = Command::new("mount");
        let done = mount.args(["-t", "tmpfs", "-o", &size, "keystead-test"]).arg(&path).output();
        let done = done.map_err(Error::io("running mount"))?;
        match done.status.success() {
            true => Ok(Self(path)),
            false => Err(Error::Broken(String::from_utf8_lossy(&done.stderr).trim().to_owned())),
        }
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the free space in MiB.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn free_mib(&self) -> Result<u64> {
        let stat = statvfs(&self.0).map_err(|e| Error::io("reading the free space")(e.into()))?;
        Ok(stat.f_bavail * stat.f_frsize / MIB)
    }

    /// Fills the file system until only `mib` MiB are free.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn leave_mib(&self, mib: u64) -> Result<()> {
        let filler = OpenOptions::new().create(true).append(true).open(self.filler());
        let filler = filler.map_err(Error::io("filling a disk"))?;
        let length = filler.metadata().map_err(Error::io("filling a disk"))?.len();
        let more = (self.free_mib()? * MIB).saturating_sub(mib * MIB);
        if more > 0 {
            let filled = fallocate(&filler, FallocateFlags::empty(), length, more);
            filled.map_err(|e| Error::io("filling a disk")(e.into()))?;
        }
        Ok(())
    }

    /// Frees the space that [`leave_mib`](Self::leave_mib) has filled.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn clear(&self) -> Result<()> {
        std::fs::remove_file(self.filler()).map_err(Error::io("clearing a disk"))
    }

    fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazy unmount: a process that is being killed may still use the file system.
        drop(Command::new("umount").arg("-l").arg(&self.0).status());
    }
}
