//! Simulated disk for power cuts and bad sectors: a file system in an image file. Needs root.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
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
    /// Appended to the mount options.
    extra_options: &'static str,
}

impl SimulatedDisk {
    /// Creates an empty disk and mounts it at `mount_point`. Its file is next to that folder.
    ///
    /// # Errors
    /// Not root, no loop device, or no ext4.
    pub fn new(mount_point: &Path) -> anyhow::Result<Self> {
        Self::create(mount_point, "mkfs.ext4", "")
    }

    /// Like [`Self::new`], with a file system that has checksums, for [`Self::break_sector`].
    ///
    /// # Errors
    /// Not root, no loop device, or no btrfs.
    pub fn with_checksums(mount_point: &Path) -> anyhow::Result<Self> {
        // Small files get sectors of their own too.
        Self::create(mount_point, "mkfs.btrfs", ",max_inline=0")
    }

    fn create(mount_point: &Path, mkfs: &str, extra_options: &'static str) -> anyhow::Result<Self> {
        std::fs::create_dir_all(mount_point)?;
        let disk =
            Self { image: mount_point.with_extension("image"), mount_point: mount_point.to_owned(), extra_options };
        File::create(&disk.image)?.set_len(DISK_BYTES)?;
        run(Command::new(mkfs).arg("-q").arg(&disk.image))?;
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

    /// Makes reads of the sector in the middle of a file fail with EIO.
    ///
    /// # Errors
    /// The file has less than 16 bytes, or the disk has no checksums.
    pub fn break_sector(&self, file: &Path) -> anyhow::Result<()> {
        const SECTOR_BYTES: usize = 4096;
        /// Shows where the sector is in the image.
        const MARKER: &[u8] = b"this sector ends";
        let sector = file.metadata()?.len() / 2 / SECTOR_BYTES as u64;
        File::options().write(true).open(file)?.write_all_at(MARKER, sector * SECTOR_BYTES as u64)?;
        self.sync()?;
        let image = File::options().read(true).write(true).open(&self.image)?;
        let mut buffer = vec![0; 1 << 20];
        for start in (0..DISK_BYTES).step_by(buffer.len()) {
            image.read_exact_at(&mut buffer, start)?;
            if let Some(index) = buffer.chunks(SECTOR_BYTES).position(|sector| sector.starts_with(MARKER)) {
                image.write_all_at(b"?", start + (index * SECTOR_BYTES) as u64)?;
                break;
            }
        }
        // This removes the file from the page cache.
        run(Command::new("dd").arg(format!("if={}", file.display())).args(["iflag=nocache", "count=0"]))?;
        anyhow::ensure!(std::fs::read(file).is_err(), "{} is still readable", file.display());
        Ok(())
    }

    fn snapshot_path(&self) -> PathBuf {
        self.image.with_extension("saved")
    }

    fn mount(&self) -> anyhow::Result<()> {
        // With this long commit interval, ext4 writes its journal during a test only on a sync.
        run(Command::new("mount")
            .args(["-o", &format!("loop,commit=600{}", self.extra_options)])
            .arg(&self.image)
            .arg(&self.mount_point))
    }
}

impl Drop for SimulatedDisk {
    fn drop(&mut self) {
        // A process that was just killed may still have a file open.
        drop(run(Command::new("umount").arg("--lazy").arg(&self.mount_point)));
        drop(std::fs::remove_file(&self.image));
        drop(std::fs::remove_file(self.snapshot_path()));
    }
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    anyhow::ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
