//! Simulated disk for power cuts: a file system in an image file, which keeps only synced data after a cut. Needs root.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

/// Size of the disk. The file is sparse and needs less. Unit: bytes.
const DISK_BYTES: u64 = 2 << 30;

/// A mounted disk. Dropping it unmounts it and removes its file.
#[derive(Debug)]
pub struct SimulatedDisk {
    image: PathBuf,
    mount_point: PathBuf,
}

impl SimulatedDisk {
    /// Creates an empty disk and mounts it at `mount_point`. Its file is next to that folder.
    ///
    /// # Errors
    /// Not root, no loop device, or no ext4.
    pub fn new(mount_point: &Path) -> anyhow::Result<Self> {
        std::fs::create_dir_all(mount_point)?;
        let disk = Self { image: mount_point.with_extension("image"), mount_point: mount_point.to_owned() };
        File::create(&disk.image)?.set_len(DISK_BYTES)?;
        run(Command::new("mkfs.ext4").arg("-q").arg(&disk.image))?;
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the folder at which the disk is mounted.
    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    /// Syncs everything to the disk.
    ///
    /// # Errors
    /// The disk cannot be written.
    pub fn sync(&self) -> anyhow::Result<()> {
        run(Command::new("sync").arg("--file-system").arg(&self.mount_point))
    }

    /// Cuts the power: data that was not synced is lost. No process may be using the disk.
    ///
    /// # Errors
    /// The disk is in use, or cannot be mounted again.
    pub fn cut_power(&self) -> anyhow::Result<()> {
        let crash_image = self.image.with_extension("left");
        // Copy the image before the unmount, because unmounting flushes the unsynced data.
        run(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(&crash_image))?;
        run(Command::new("umount").arg(&self.mount_point))?;
        std::fs::rename(&crash_image, &self.image)?;
        self.mount()
    }

    /// Saves a snapshot of the disk in its current state, like that of a virtual machine. Nothing may write to it
    /// during the copy.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn save_snapshot(&self) -> anyhow::Result<()> {
        self.sync()?;
        run(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(self.snapshot_path()))
    }

    /// Replaces the disk with the saved snapshot. No process may be using the disk.
    ///
    /// # Errors
    /// There is no snapshot, the disk is in use, or the snapshot cannot be mounted.
    pub fn restore_snapshot(&self) -> anyhow::Result<()> {
        run(Command::new("umount").arg(&self.mount_point))?;
        std::fs::rename(self.snapshot_path(), &self.image)?;
        self.mount()
    }

    fn snapshot_path(&self) -> PathBuf {
        self.image.with_extension("saved")
    }

    fn mount(&self) -> anyhow::Result<()> {
        // With this long commit interval, ext4 writes its journal during a test only on a sync.
        run(Command::new("mount").args(["-o", "loop,commit=600"]).arg(&self.image).arg(&self.mount_point))
    }
}

impl Drop for SimulatedDisk {
    fn drop(&mut self) {
        drop(run(Command::new("umount").arg(&self.mount_point)));
        drop(std::fs::remove_file(&self.image));
        drop(std::fs::remove_file(self.snapshot_path()));
    }
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    anyhow::ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn power_cut_drops_unsynced_data_and_snapshot_restores() {
        if !nix::unistd::geteuid().is_root() {
            return crate::skip("disks need root");
        }
        let folder = tempfile::tempdir().unwrap();
        let disk = SimulatedDisk::new(&folder.path().join("disk")).unwrap();
        let (synced, unsynced) = (disk.mount_point().join("synced"), disk.mount_point().join("other"));
        std::fs::write(&synced, "here").unwrap();
        disk.sync().unwrap();
        std::fs::write(&unsynced, "gone").unwrap();
        disk.cut_power().unwrap();
        assert_eq!(std::fs::read_to_string(&synced).unwrap(), "here");
        assert!(!unsynced.exists());
        disk.save_snapshot().unwrap();
        std::fs::write(&synced, "newer").unwrap();
        disk.sync().unwrap();
        disk.restore_snapshot().unwrap();
        assert_eq!(std::fs::read_to_string(&synced).unwrap(), "here");
    }
}
