//! The file or standard output that usage records are appended to.
//!
//! Invariant: every write consists of whole lines, so that the lines of several processes do not mix.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::Path;
use std::time::Duration;

use crate::config::RecordsTarget;

/// How long to wait before writing again to a full pipe that is in non-blocking mode.
const FULL_PIPE_DELAY: Duration = Duration::from_millis(10);

/// An output that is opened on demand.
#[derive(Debug)]
pub(super) struct Output {
    pub(super) target: RecordsTarget,
    file: Option<File>,
    /// Whether the output ends in the middle of a line, as it may after a full disk.
    is_mid_line: bool,
}

impl Output {
    /// Opens the output, unless it is a named pipe: that would block until it has a reader.
    pub(super) fn new(target: RecordsTarget) -> io::Result<Self> {
        let is_pipe = match &target {
            RecordsTarget::File(path) => path.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo()),
            _ => false,
        };

        let mut output = Self { target, file: None, is_mid_line: false };
        if !is_pipe {
            output.file = Some(output.open()?);
        }

        Ok(output)
    }

    fn open(&mut self) -> io::Result<File> {
        let RecordsTarget::File(path) = &self.target else {
            // A separate descriptor, so that a blocked write does not hold the lock of `io::stdout`.
            return Ok(io::stdout().as_fd().try_clone_to_owned()?.into());
        };

        let file = OpenOptions::new().append(true).create(true).open(path)?;
        let length = file.metadata().ok().filter(|metadata| metadata.is_file()).map_or(0, |metadata| metadata.len());
        self.is_mid_line = length > 0 && byte_at(path, length - 1).map_or(self.is_mid_line, |last| last != b'\n');

        Ok(file)
    }

    /// Makes the next write open the path again.
    pub(super) fn close(&mut self) {
        self.file = None;
    }

    /// Appends lines, and removes those that were written in full from `lines`. An error closes the output.
    pub(super) fn append(&mut self, lines: &mut Vec<u8>) -> io::Result<()> {
        let mut file = self.file.take().map_or_else(|| self.open(), Ok)?;
        write_lines(&mut file, lines, &mut self.is_mid_line)?;
        self.file = Some(file);
        Ok(())
    }
}

fn byte_at(path: &Path, offset: u64) -> io::Result<u8> {
    let mut byte = [0];
    File::open(path)?.read_exact_at(&mut byte, offset)?;
    Ok(byte[0])
}

/// As [`Output::append`]. A line that was written in part is kept, and later written again on a line of its own.
fn write_lines(out: &mut impl Write, lines: &mut Vec<u8>, is_mid_line: &mut bool) -> io::Result<()> {
    if *is_mid_line {
        out.write_all(b"\n")?;
    }

    let mut written = 0;
    let mut result = Ok(());
    while written < lines.len() && result.is_ok() {
        match out.write(&lines[written..]) {
            Ok(0) => result = Err(ErrorKind::WriteZero.into()),
            Ok(bytes) => written += bytes,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(FULL_PIPE_DELAY),
            Err(error) => result = Err(error),
        }
    }

    let whole = memchr::memrchr(b'\n', &lines[..written]).map_or(0, |at| at + 1);
    *is_mid_line = whole < written;
    lines.drain(..whole);

    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_cut_by_a_full_disk_is_written_again_in_full() {
        let (mut lines, mut is_mid_line) = (b"first\nsecond\nthird\n".to_vec(), false);
        let mut small_disk = [0; 9];
        assert!(write_lines(&mut &mut small_disk[..], &mut lines, &mut is_mid_line).is_err());
        assert!(write_lines(&mut &mut [0; 0][..], &mut lines, &mut is_mid_line).is_err());
        let mut disk = small_disk.to_vec();
        write_lines(&mut disk, &mut lines, &mut is_mid_line).unwrap();
        assert_eq!(String::from_utf8(disk).unwrap(), "first\nsec\nsecond\nthird\n");
        assert!(lines.is_empty() && !is_mid_line);
    }
}
