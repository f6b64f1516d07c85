//! `tgtimg`: image files for disks.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

use rustix::fs::{FallocateFlags, fallocate};
use tool::getopt::{HasArg, LongOption, OptionSpec, ParsedOption, parse};

use crate::tgtadm::EINVAL;
use crate::{Terminal, version_text};

const GRAMMAR: OptionSpec = OptionSpec {
    short: "ho:Y:b:s:t:f:",
    long: &[
        LongOption { name: "help", has_arg: HasArg::NoArgument, code: 'h' },
        LongOption::value("op", 'o'),
        LongOption::value("device-type", 'Y'),
        LongOption::value("barcode", 'b'),
        LongOption::value("size", 's'),
        LongOption::value("type", 't'),
        LongOption::value("file", 'f'),
        LongOption { name: "thin-provisioning", has_arg: HasArg::NoArgument, code: 'T' },
    ],
    exact_only: &[],
};

const MEGABYTE: u64 = 1 << 20;

/// An early exit: the message, whether to point to --help, and the exit code. tgtimg prints size errors (exit code 3) to standard
/// output.
struct EarlyExit(String, bool, i32);

const EXIT_SIZE_ERROR: i32 = 3;

impl EarlyExit {
    fn misuse(text: impl AsRef<str>) -> Self {
        EarlyExit(format!("tgtimg: {}", text.as_ref()), true, EINVAL)
    }

    fn failure(context: &str, error: &io::Error, code: i32) -> Self {
        let text =
            base::text::strerror(&io::Error::from_raw_os_error(error.raw_os_error().unwrap_or_default()));
        EarlyExit(format!("{context}: {text}"), false, code)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ImageOperation {
    New,
    Show,
    Resize,
}

#[derive(Default)]
struct TgtimgOptions {
    op: Option<ImageOperation>,
    device_type: String,
    size: Option<String>,
    medium: Option<String>,
    file: Option<String>,
    thin: bool,
    help: bool,
}

/// Runs the command line `args`.
pub fn run(args: &[String], terminal: &mut Terminal<'_>) -> i32 {
    let done = read(args).and_then(|options| if options.help { Ok(help()) } else { execute(&options) });
    match done {
        Ok(text) => {
            terminal.print(&text);
            0
        }
        Err(EarlyExit(text, _, EXIT_SIZE_ERROR)) => {
            terminal.print(&format!("{text}\n"));
            EXIT_SIZE_ERROR
        }
        Err(EarlyExit(text, hint, code)) => {
            terminal.print_stderr(&format!("{text}\n"));
            if hint {
                terminal.print_stderr("Try `tgtimg --help' for more information.\n");
            }
            code
        }
    }
}

fn read(args: &[String]) -> Result<TgtimgOptions, EarlyExit> {
    let parsed = parse(args, &GRAMMAR);
    let mut options = TgtimgOptions { device_type: "tape".to_owned(), ..TgtimgOptions::default() };

    for item in parsed.items {
        match item {
            ParsedOption::Invalid(message) => return Err(EarlyExit(message, true, EINVAL)),
            ParsedOption::Option(c, argument) => {
                let argument = argument.unwrap_or_default();
                match c {
                    'o' => options.op = Some(parse_op(&argument)?),
                    'Y' => match argument.as_str() {
                        "tape" | "cd" | "disk" => options.device_type = argument,
                        _ => {
                            return Err(EarlyExit(
                                format!("tgtimg: unknown target type: {argument}"),
                                false,
                                EINVAL,
                            ));
                        }
                    },
                    's' => options.size = Some(argument),
                    't' => options.medium = Some(argument),
                    'f' => options.file = Some(argument),
                    'T' => options.thin = true,
                    'h' => {
                        options.help = true;
                        return Ok(options);
                    }
                    _ => {}
                }
            }
        }
    }

    match parsed.operands.first() {
        Some(operand) => Err(EarlyExit::misuse(format!("unrecognized option '{operand}'"))),
        None => Ok(options),
    }
}

fn parse_op(text: &str) -> Result<ImageOperation, EarlyExit> {
    match text {
        "new" => Ok(ImageOperation::New),
        "show" => Ok(ImageOperation::Show),
        "resize" => Ok(ImageOperation::Resize),
        _ => Err(EarlyExit(format!("tgtimg: unknown operation: {text}"), false, 1)),
    }
}

fn execute(options: &TgtimgOptions) -> Result<String, EarlyExit> {
    let op = options.op.ok_or_else(|| EarlyExit::misuse("specify the operation type"))?;
    let file = options.file.as_deref().ok_or_else(|| EarlyExit::misuse("specify a newly created file"))?;
    if options.device_type != "disk" {
        let text = format!("{} images are not supported; use --device-type disk", options.device_type);
        return Err(EarlyExit::misuse(text));
    }

    if op == ImageOperation::Show {
        return show(file);
    }

    if op == ImageOperation::New {
        let medium =
            options.medium.as_deref().ok_or_else(|| EarlyExit::misuse("Missing media type: DISK"))?;
        if !medium.get(..4).is_some_and(|m| m.eq_ignore_ascii_case("disk")) {
            return Err(EarlyExit::misuse("Media type must be DISK for disk devices"));
        }
    }

    let size = options.size.as_deref().ok_or_else(|| EarlyExit::misuse("Missing the capacity param"))?;
    let bytes = match size.parse::<u64>().ok().map(|m| m.checked_mul(MEGABYTE)) {
        Some(Some(0)) => return Err(EarlyExit("Capacity must be > 0".to_owned(), false, EXIT_SIZE_ERROR)),
        Some(Some(bytes)) if bytes <= i64::MAX as u64 => bytes,
        _ => return Err(EarlyExit::misuse(format!("invalid size {size}: expected a number of megabytes"))),
    };

    if op == ImageOperation::New {
        create(file, bytes, options.thin)
    } else {
        resize(file, bytes, options.thin)
    }
}

fn create(path: &str, bytes: u64, thin: bool) -> Result<String, EarlyExit> {
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o660)
        .open(path)
        .map_err(|e| EarlyExit::failure("Failed creating file", &e, 2))?;
    if let Err(exit) = grow(&file, 0, bytes, thin) {
        // Only this command has seen the file so far.
        let _ = std::fs::remove_file(path);
        return Err(exit);
    }

    Ok(format!("Created blank DISK image file : {path}\n"))
}

fn resize(path: &str, bytes: u64, thin: bool) -> Result<String, EarlyExit> {
    let file = OpenOptions::new()
        .write(true)
        .open(path)
        .map_err(|e| EarlyExit::failure(&format!("{path}: Failed to open"), &e, 2))?;

    let meta = file.metadata().map_err(|e| EarlyExit::failure("Failed to get file size", &e, 6))?;
    let old = meta.len();
    if bytes < old {
        let text = format!("cannot shrink {path}: its current size is {} megabytes", old.div_ceil(MEGABYTE));
        return Err(EarlyExit::misuse(text));
    }

    // A file with holes was created thin, and stays thin.
    let thin = thin || meta.blocks() * 512 < old;
    grow(&file, old, bytes, thin)?;
    Ok(format!("Resized DISK image file : {path}\n"))
}

fn grow(file: &File, from: u64, to: u64, thin: bool) -> Result<(), EarlyExit> {
    if thin {
        file.set_len(to).map_err(|e| EarlyExit::failure("Failed to set file size", &e, 6))?;
    } else if to > from {
        fallocate(file, FallocateFlags::empty(), from, to - from)
            .map_err(|e| EarlyExit::failure("posix_fallocate failed.", &e.into(), 6))?;
    }
    file.sync_all().map_err(|e| EarlyExit::failure("Failed to sync file", &e, 6))
}

fn show(path: &str) -> Result<String, EarlyExit> {
    let meta =
        std::fs::metadata(path).map_err(|e| EarlyExit::failure(&format!("can't open {path}"), &e, 1))?;
    if !meta.is_file() {
        return Err(EarlyExit::misuse(format!("{path} is not a regular file")));
    }

    Ok(format!(
        "Media     : DISK\n size     : {} MB ({} bytes)\n allocated: {} bytes\n",
        meta.len() / MEGABYTE,
        meta.len(),
        meta.blocks() * 512
    ))
}

fn help() -> String {
    format!(
        "Usage: tgtimg [OPTION]
Disk image file utility, version {}

  --op new --device-type disk --type disk --size=[size] --file=[path] [--thin-provisioning]
			create a new image file; an existing file is never overwritten.
			[size] is the size in megabytes (2^20 bytes).
  --op resize --device-type disk --size=[size] --file=[path] [--thin-provisioning]
			grow an image file. Its LUN detects the new size. A sparse file
			stays sparse.
  --op show --device-type disk --file=[path]
			show an image file's size and allocated space.
  --thin-provisioning   create a sparse file for the media
  --help                display this help and exit
",
        version_text()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tgtimg(line: &str) -> (i32, String, String) {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        Terminal::capture(&base::Root::default(), "", |t| run(&args, t))
    }

    #[test]
    fn disk_image_is_created_shown_and_grown_but_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let f = dir.path().join("d").display().to_string();
        let new = format!("tgtimg --op new -Y disk -t disk -s 3 -f {f} --thin");
        assert_eq!(tgtimg(&new), (0, format!("Created blank DISK image file : {f}\n"), String::new()));
        assert_eq!(std::fs::metadata(&f).unwrap().len(), 3 << 20);

        let (code, _, err) = tgtimg(&new);
        assert_eq!((code, err.as_str()), (2, "Failed creating file: File exists\n"));
        assert_eq!(tgtimg(&format!("tgtimg --op resize -Y disk -s 5 -f {f}")).0, 0);
        assert!(tgtimg(&format!("tgtimg --op show -Y disk -f {f}")).1.contains("5 MB (5242880 bytes)"));
        assert_eq!(tgtimg(&format!("tgtimg --op resize -Y disk -s 4 -f {f}")).0, 22);
        assert_eq!(std::fs::metadata(&f).unwrap().len(), 5 << 20);
    }

    #[test]
    fn resize_preserves_thin_or_thick_allocation() {
        let dir = tempfile::tempdir().unwrap();
        for (name, option, allocated) in [("thin", " --thin", 0..1 << 20), ("thick", "", 4 << 20..5 << 20)] {
            let f = dir.path().join(name).display().to_string();
            assert_eq!(tgtimg(&format!("tgtimg --op new -Y disk -t disk -s 2 -f {f}{option}")).0, 0);
            assert_eq!(tgtimg(&format!("tgtimg --op resize -Y disk -s 4 -f {f}")).0, 0);

            let bytes = std::fs::metadata(&f).unwrap().blocks() * 512;
            assert!(allocated.contains(&bytes), "{name}: {bytes}");
        }
    }

    #[test]
    fn misuse() {
        for (line, code, text) in [
            ("tgtimg", 22, "specify the operation type"),
            ("tgtimg --op zork", 1, "unknown operation: zork"),
            ("tgtimg --op new", 22, "specify a newly created file"),
            ("tgtimg --op new -f x", 22, "tape images are not supported"),
            ("tgtimg --op new -f x -Y disk", 22, "Missing media type: DISK"),
            ("tgtimg --op new -f x -Y disk -t zork", 22, "Media type must be DISK"),
            ("tgtimg --op new -f x -Y disk -t disk", 22, "Missing the capacity param"),
            ("tgtimg --op new -f x -Y disk -t disk -s 0", 3, "Capacity must be > 0"),
            ("tgtimg --op new -f x -Y disk -t disk -s 5G", 22, "expected a number of megabytes"),
            ("tgtimg foo", 22, "unrecognized option 'foo'"),
        ] {
            let (got, out, err) = tgtimg(line);
            assert!(got == code && (err + &out).contains(text), "{line}: {got} {out}");
        }
    }
}
