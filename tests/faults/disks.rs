//! Small disks that tests can fill: each node's data is in a tmpfs of its own. Needs root.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use quorate::env::files::{DiskFiles, Files as _};

use crate::support::disk::run;

/// The disks of some nodes, mounted at `<directory>/n1` and so on, where `Rig` expects them. Dropping the
/// value unmounts the disks.
#[derive(Debug)]
pub(crate) struct Disks {
    mounted: Vec<PathBuf>,
}

/// Size of each disk.
pub(crate) const DISK_MIB: u64 = 512;

impl Disks {
    /// Creates and mounts `count` disks.
    pub(crate) fn new(directory: &Path, count: usize) -> io::Result<Disks> {
        let mut disks = Disks { mounted: Vec::new() };
        for number in 1..=count {
            let at = directory.join(format!("n{number}"));
            fs::create_dir_all(&at)?;
            let size = format!("size={DISK_MIB}m");
            run(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "quorate-test"]).arg(&at))?;
            disks.mounted.push(at);
        }
        Ok(disks)
    }

    /// The directory at which a disk is mounted.
    pub(crate) fn path(&self, disk: usize) -> &Path {
        &self.mounted[disk]
    }

    /// Fills a disk completely, like a file of another program.
    pub(crate) fn fill(&self, disk: usize) {
        let mut ballast = File::options().create(true).append(true).open(self.ballast(disk)).unwrap();
        let block = vec![0xee; 64 * 1024];
        let full = loop {
            if let Err(error) = ballast.write_all(&block) {
                break error;
            }
        };
        assert_eq!(full.kind(), io::ErrorKind::StorageFull, "{full}");
    }

    pub(crate) fn resize(&self, disk: usize, mib: u64) {
        run(Command::new("mount").args(["-o", &format!("remount,size={mib}m")]).arg(self.path(disk)))
            .unwrap();
    }

    /// Fills a disk until at most so much is free.
    pub(crate) fn fill_up_to(&self, disk: usize, free_mib: u64) {
        let more = DiskFiles.free_bytes(self.path(disk)).unwrap().saturating_sub(free_mib << 20);
        if more == 0 {
            return;
        }

        let length = fs::metadata(self.ballast(disk)).map_or(0, |ballast| ballast.len()) + more;
        run(Command::new("fallocate").args(["--length", &length.to_string()]).arg(self.ballast(disk)))
            .unwrap();
    }

    /// Frees the space again.
    pub(crate) fn free_space(&self, disk: usize) {
        fs::remove_file(self.ballast(disk)).unwrap();
    }

    fn ballast(&self, disk: usize) -> PathBuf {
        self.mounted[disk].join("ballast")
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for at in &self.mounted {
            // A process that had files open there may have ended only a moment ago.
            if let Err(error) = run(Command::new("umount").arg("-l").arg(at)) {
                eprintln!("{error}");
            }
        }
    }
}
