//! The input of an import, which is read twice. A pipe is copied to an unnamed temporary file on the first pass.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::path::Path;

const BUFFER_LEN: usize = 256 << 10;

/// An open input.
pub enum Input {
    /// A regular file, with the offset at which the input starts and the number of bytes from there.
    File { file: File, start: u64, size: u64 },
    /// Anything that can be read only once.
    Stream { stream: File, copy: File },
}

impl Input {
    /// Opens `path`, or stdin.
    pub fn open(path: Option<&Path>) -> io::Result<Input> {
        let mut file = match path {
            Some(path) => File::open(path)?,
            None => io::stdin().as_fd().try_clone_to_owned()?.into(),
        };
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Ok(Input::Stream { stream: file, copy: tempfile::tempfile().map_err(copy_failed)? });
        }
        let start = file.stream_position()?;
        Ok(Input::File { file, start, size: metadata.len().saturating_sub(start) })
    }

    /// Returns the size in bytes, if it is known in advance.
    pub fn size(&self) -> Option<u64> {
        match self {
            Input::File { size, .. } => Some(*size),
            Input::Stream { .. } => None,
        }
    }

    /// Reads the input for the first time.
    pub fn first_pass(&self) -> impl BufRead {
        BufReader::with_capacity(BUFFER_LEN, FirstPass(self))
    }

    /// Reads the `size` bytes of the first pass again.
    pub fn second_pass(&self, size: u64) -> io::Result<impl BufRead> {
        let (mut file, start) = match self {
            Input::File { file, start, .. } => (file, *start),
            Input::Stream { copy, .. } => (copy, 0),
        };
        file.seek(SeekFrom::Start(start))?;
        Ok(BufReader::with_capacity(BUFFER_LEN, file.take(size)))
    }
}

struct FirstPass<'a>(&'a Input);

impl Read for FirstPass<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0 {
            Input::File { file, .. } => (&*file).read(buffer),
            Input::Stream { stream, copy } => {
                let len = (&*stream).read(buffer)?;
                (&*copy).write_all(&buffer[..len]).map_err(copy_failed)?;
                Ok(len)
            }
        }
    }
}

fn copy_failed(error: io::Error) -> io::Error {
    let folder = std::env::temp_dir();
    io::Error::other(format!(
        "cannot copy the input to a temporary file in {}: {error}; set TMPDIR, or import from a file",
        folder.display()
    ))
}
