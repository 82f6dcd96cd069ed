//! Sectors that return EIO, in the folder of a node that was killed after a long run. Needs root and btrfs.

use std::fs;

use wk_testkit::damage::is_table;
use wk_testkit::disk::SimulatedDisk;

use super::*;

/// Copies of one data folder, on a disk whose sectors can fail.
struct Copies {
    disk: SimulatedDisk,
    original: Node,
}

impl Copies {
    async fn new() -> anyhow::Result<Self> {
        let (mut original, _) = start_aged().await?;
        original.kill_all().await?;
        Ok(Self { disk: SimulatedDisk::with_checksums(&original.dir().join("disk"))?, original })
    }

    fn create_dir(&self) -> anyhow::Result<tempfile::TempDir> {
        let dir = Node::create_dir_in(self.disk.mount_point())?;
        for (file, bytes) in read_files(&self.original.dir().join("data")) {
            let copy = dir.path().join(file.strip_prefix(self.original.dir())?);
            fs::create_dir_all(copy.parent().context("a folder")?)?;
            fs::write(copy, bytes)?;
        }
        Ok(dir)
    }

    /// Breaks the largest file in `dir` whose name contains `pattern`. Of the state's tables it takes one with
    /// messages.
    fn break_file(&self, dir: &Path, subdir: &str, pattern: &str) -> anyhow::Result<PathBuf> {
        let mut files = read_files(&dir.join(subdir));
        files.retain(|path, _| path.file_name().is_some_and(|name| name.to_string_lossy().contains(pattern)));
        files.retain(|path, bytes| !is_table(path) || subdir != STATE_DIR || has_messages(bytes));
        let (file, _) = files.into_iter().max_by_key(|(_, bytes)| bytes.len()).context("no such file")?;
        self.disk.break_sector(&file).map(|()| file)
    }
}

fn spawn(dir: tempfile::TempDir) -> anyhow::Result<Node> {
    Node::spawn_in(dir, None, &NodeOptions { extra_yaml: "storage: {diskReserve: 64MB}".into() }, &[])
}

async fn count_lost(data: &Path) -> anyhow::Result<usize> {
    let node = Node::start_with_data(data, &NodeOptions::default(), &[]).await?;
    Ok(all_missing_seqs(&node.api().await?).await?.values().flatten().count())
}

#[tokio::test]
async fn backup_names_the_file_and_a_rescue_saves_the_rest() -> anyhow::Result<()> {
    let copies = Copies::new().await?;
    // A sector has parts of at most two blocks.
    for (pattern, expected_loss) in [(".sst", 1..=10), ("MANIFEST", 0..=0)] {
        let node = spawn(copies.create_dir()?)?;
        node.wait_state("ready").await?;
        let backup = node.dir().join("node.tar");
        // After these flushes, no compaction of messages finds the damage first. The manifest also gets so long that
        // appends do not touch its bad sector.
        let state = node.dir().join(STATE_DIR);
        let manifest = state.join(fs::read_to_string(state.join("CURRENT"))?.trim());
        while manifest.metadata()?.len() < 9_000 {
            node.api().await?.set_token("ann", &manifest.metadata()?.len().to_string(), 0).await?;
            create_backup(&node, &backup, &[]).await?;
        }
        fs::remove_file(&backup)?;
        let file = copies.break_file(node.dir(), STATE_DIR, pattern)?;
        let (code, output) = wkctl(&node, &["backup", path_str(&backup)?]).await?;
        ensure!(code == INCOMPLETE, "{output}");
        ensure!(output.contains(path_str(&file)?), "{output}");
        wait_reported(&node, &["status"], &file).await?;
        wait_reported(&node, &["verify"], &file).await?;
        let (code, output) = wkctl(&node, &["backup", path_str(&backup)?, "--rescue"]).await?;
        ensure!(code == INCOMPLETE, "{output}");
        let target = node.dir().join("restored");
        let restore = ["restore", path_str(&backup)?, "--data", path_str(&target)?, "--salvage"];
        let (code, output) = wkctl(&copies.original, &restore).await?;
        ensure!(code == INCOMPLETE, "{output}");
        let lost = count_lost(&target).await.context(output)?;
        ensure!(expected_loss.contains(&lost), "{pattern}: {lost} messages are lost");
    }
    Ok(())
}

#[tokio::test]
async fn start_names_the_file_and_a_salvage_saves_the_rest() -> anyhow::Result<()> {
    let copies = Copies::new().await?;
    let cases = [
        (STATE_DIR, ".sst", 1..=10),
        (STATE_DIR, "MANIFEST", 0..=0),
        (STATE_DIR, "CURRENT", 0..=0),
        (LOG_DIR, "MANIFEST", 0..=0),
        (LOG_DIR, ".log", 0..=0),
        (LOG_DIR, ".sst", 0..=0),
    ];
    for (subdir, pattern, expected_loss) in cases {
        let dir = copies.create_dir()?;
        let file = copies.break_file(dir.path(), subdir, pattern)?;
        let mut node = spawn(dir)?;
        if node.wait_started().await? {
            wait_reported(&node, &["verify"], &file).await?;
            node.kill_all().await?;
        } else {
            let name = path_str(file.strip_prefix(node.dir().join(subdir))?)?;
            ensure!(node.log_tail().contains(name), "{}", node.log_tail());
        }
        let (new, report) = salvage(&node).await.with_context(|| format!("{file:?}"))?;
        ensure!(report["files"][0]["path"] == path_str(&file)?, "{report}");
        let lost = count_lost(&new).await?;
        ensure!(expected_loss.contains(&lost), "{file:?}: {lost} messages are lost");
    }
    Ok(())
}

#[tokio::test]
async fn files_that_can_be_written_again_need_no_operator() -> anyhow::Result<()> {
    let copies = Copies::new().await?;
    let dir = copies.create_dir()?;
    for (subdir, pattern) in [(STATE_DIR, "IDENTITY"), (STATE_DIR, "OPTIONS"), ("data/api", "jwt.secret")] {
        copies.break_file(dir.path(), subdir, pattern)?;
    }
    let node = spawn(dir)?;
    node.wait_state("ready").await?;
    let secret = |node: &Node| fs::read(node.dir().join("data/api/jwt.secret"));
    ensure!(secret(&node)? == secret(&copies.original)?);
    node.wkctl_ok(&["verify"]).await?;
    for file in read_files(&node.dir().join(STATE_DIR)).keys().filter(|file| file.to_string_lossy().contains("OPTIONS"))
    {
        copies.disk.break_sector(file)?;
    }
    create_backup(&node, &node.dir().join("node.tar"), &[]).await.map(drop)
}
