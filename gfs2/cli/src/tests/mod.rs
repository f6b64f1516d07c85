//! Tests of the commands on image files, with one module per command.

mod dump;
mod edit;
mod fsck;
mod mkfs;
mod options;
mod superblock;

use std::fs::File;

use tool::Terminal;
use world::TestDir;

use crate::device::{DeviceAccess, ToolDevice};

type Command = fn(&[String], &mut Terminal<'_>) -> i32;

/// An image file in its own directory.
struct ImageFile {
    directory: TestDir,
    path: String,
}

impl ImageFile {
    fn empty(mib: u64) -> ImageFile {
        let directory = TestDir::new();
        let path = directory.path("image");
        File::create(&path).unwrap().set_len(mib << 20).unwrap();
        ImageFile { path: path.display().to_string(), directory }
    }

    fn formatted(options: &str) -> ImageFile {
        let image = ImageFile::empty(40);
        let (code, _, err) = image.run(crate::mkfs::run, &format!("-O {options} IMAGE"), "");
        assert_eq!((code, err.as_str()), (0, ""));
        image
    }

    /// Runs a command. `IMAGE` stands for the image's path, both in `line` and in the output.
    fn run(&self, command: Command, line: &str, input: &str) -> (i32, String, String) {
        let arguments = std::iter::once("command").chain(line.split_whitespace());
        let args: Vec<String> = arguments.map(|word| word.replace("IMAGE", &self.path)).collect();
        let (code, out, err) = Terminal::capture(self.directory.root(), input, |t| command(&args, t));
        (code, out.replace(&self.path, "IMAGE"), err.replace(&self.path, "IMAGE"))
    }

    fn open(&self, access: DeviceAccess) -> ToolDevice {
        ToolDevice::open(self.directory.root(), &self.path, access).unwrap()
    }

    /// Locks the image as a mount would.
    fn lock_as_mounted(&self) -> File {
        let file = File::open(&self.path).unwrap();
        rustix::fs::flock(&file, rustix::fs::FlockOperation::LockShared).unwrap();
        file
    }
}
