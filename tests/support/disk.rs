//! An ext4 file system on a loop device, for which a power failure can be simulated. Needs root.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

/// A mounted disk image. Dropping it unmounts the file system.
pub struct Disk {
    image: PathBuf,
    mounted_at: PathBuf,
    power: PathBuf,
}

/// Enough for some log segments and an engine. The image file is sparse.
const DISK_BYTES: u64 = 1024 * 1024 * 1024;

impl Disk {
    /// Creates the image `directory/name.disk` and mounts it at `directory/name`.
    pub fn new(directory: &Path, name: &str) -> io::Result<Disk> {
        let disk = Disk {
            image: directory.join(format!("{name}.disk")),
            mounted_at: directory.join(name),
            power: power_tool(directory)?,
        };
        fs::create_dir_all(&disk.mounted_at)?;
        fs::File::create(&disk.image)?.set_len(DISK_BYTES)?;
        run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&disk.image))?;
        disk.mount(DATA_MODES[0])?;
        // A node requires an empty directory.
        fs::remove_dir(disk.mounted_at.join("lost+found"))?;
        Ok(disk)
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.mounted_at
    }

    /// Simulates a power failure: no further data reaches the disk. Processes that use it should be paused
    /// before, because they would see errors that do not occur in a real power failure.
    pub fn cut(&self) -> io::Result<()> {
        run(Command::new(&self.power).arg("cut").arg(&self.mounted_at))
    }

    /// Mounts the disk again, which replays the journal. No process may use the disk before. The journaling
    /// mode alternates with `round`.
    pub fn restore(&self, round: u64) -> io::Result<()> {
        run(Command::new("umount").arg(&self.mounted_at))?;
        self.replace_image_in_use()?;
        self.mount(DATA_MODES[round as usize % DATA_MODES.len()])
    }

    /// A container that starts meanwhile has a copy of all mounts, which keeps the failed file system alive. Mounting the
    /// same file would return that one, and all reads would fail.
    fn replace_image_in_use(&self) -> io::Result<()> {
        let devices = Command::new("losetup").arg("--associated").arg(&self.image).output()?.stdout;
        if devices.is_empty() {
            return Ok(());
        }

        let copy = self.image.with_extension("copy");
        run(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(&copy))?;
        fs::rename(&copy, &self.image)
    }

    fn mount(&self, data_mode: &str) -> io::Result<()> {
        // With a long commit interval, unsynced data does not become durable by chance.
        let options = format!("loop,commit=300,data={data_mode}");
        run(Command::new("mount").args(["-o", &options]).arg(&self.image).arg(&self.mounted_at))
    }
}

const DATA_MODES: [&str; 2] = ["ordered", "writeback"];

impl Drop for Disk {
    fn drop(&mut self) {
        let unmounted = run(Command::new("umount").arg(&self.mounted_at));
        if let Err(error) = unmounted {
            eprintln!("{error}");
            let _ = run(Command::new("umount").arg("-l").arg(&self.mounted_at));
        }
    }
}

/// Compiles the helper program and returns its path.
pub fn power_tool(directory: &Path) -> io::Result<PathBuf> {
    let tool = directory.join("power");
    if !tool.exists() {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("power.c");
        run(Command::new("cc").arg("-o").arg(&tool).arg(source))?;
    }
    Ok(tool)
}

/// Runs a command. The error contains the command and its error output.
pub fn run(command: &mut Command) -> io::Result<()> {
    let output = command.output().map_err(|error| io::Error::other(format!("{command:?}: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(io::Error::other(format!("{command:?}: {message}")))
}
