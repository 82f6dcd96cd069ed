//! Simulated disk for power cuts: a file system in an image file, which keeps only synced data after a cut. Needs root.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

/// Size of the disk. The file is sparse and needs less. Unit: bytes.
const BYTES: u64 = 2 << 30;

/// A mounted disk. Dropping it unmounts it and removes its file.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    place: PathBuf,
}

impl Disk {
    /// Creates an empty disk and mounts it at `place`. Its file is next to that folder.
    ///
    /// # Errors
    /// Not root, no loop device, or no ext4.
    pub fn new(place: &Path) -> anyhow::Result<Self> {
        std::fs::create_dir_all(place)?;
        let disk = Self { image: place.with_extension("image"), place: place.to_owned() };
        File::create(&disk.image)?.set_len(BYTES)?;
        run(Command::new("mkfs.ext4").arg("-q").arg(&disk.image))?;
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the folder at which the disk is mounted.
    pub fn place(&self) -> &Path {
        &self.place
    }

    /// Syncs everything to the disk.
    ///
    /// # Errors
    /// The disk cannot be written.
    pub fn sync(&self) -> anyhow::Result<()> {
        run(Command::new("sync").arg("--file-system").arg(&self.place))
    }

    /// Cuts the power: data that was not synced is lost. No process may be using the disk.
    ///
    /// # Errors
    /// The disk is in use, or cannot be mounted again.
    pub fn cut(&self) -> anyhow::Result<()> {
        let left = self.image.with_extension("left");
        // Copy the image before the unmount, because unmounting flushes the unsynced data.
        run(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(&left))?;
        run(Command::new("umount").arg(&self.place))?;
        std::fs::rename(&left, &self.image)?;
        self.mount()
    }

    /// Saves a copy of the disk in its current state, like a snapshot of a virtual machine. Nothing may write to it during the copy.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn save(&self) -> anyhow::Result<()> {
        self.sync()?;
        run(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(self.saved()))
    }

    /// Replaces the disk with the saved copy. No process may be using the disk.
    ///
    /// # Errors
    /// There is no copy, the disk is in use, or the copy cannot be mounted.
    pub fn turn_back(&self) -> anyhow::Result<()> {
        run(Command::new("umount").arg(&self.place))?;
        std::fs::rename(self.saved(), &self.image)?;
        self.mount()
    }

    fn saved(&self) -> PathBuf {
        self.image.with_extension("saved")
    }

    fn mount(&self) -> anyhow::Result<()> {
        // With this long commit interval, ext4 writes its journal during a test only on a sync.
        run(Command::new("mount").args(["-o", "loop,commit=600"]).arg(&self.image).arg(&self.place))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        drop(run(Command::new("umount").arg(&self.place)));
        drop(std::fs::remove_file(&self.image));
        drop(std::fs::remove_file(self.saved()));
    }
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let done = command.output().with_context(|| format!("run {command:?}"))?;
    anyhow::ensure!(done.status.success(), "{command:?}: {}", String::from_utf8_lossy(&done.stderr).trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_synced_survives_a_power_cut_and_an_old_copy_brings_the_old_state() {
        if !nix::unistd::geteuid().is_root() {
            return crate::skip("disks need root");
        }
        let folder = tempfile::tempdir().unwrap();
        let disk = Disk::new(&folder.path().join("disk")).unwrap();
        let (synced, other) = (disk.place().join("synced"), disk.place().join("other"));
        std::fs::write(&synced, "here").unwrap();
        disk.sync().unwrap();
        std::fs::write(&other, "gone").unwrap();
        disk.cut().unwrap();
        assert_eq!(std::fs::read_to_string(&synced).unwrap(), "here");
        assert!(!other.exists());
        disk.save().unwrap();
        std::fs::write(&synced, "newer").unwrap();
        disk.sync().unwrap();
        disk.turn_back().unwrap();
        assert_eq!(std::fs::read_to_string(&synced).unwrap(), "here");
    }
}
