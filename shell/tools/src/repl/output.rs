//! The file that `.output` sends results to.

use super::render::Mode;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An open file. Its errors name it.
#[derive(Debug, Clone)]
pub struct OutputFile {
    file: Arc<File>,
    path: PathBuf,
    /// The format that its name asks for, until the user chooses one.
    pub mode: Option<Mode>,
}

impl OutputFile {
    /// Creates or empties a file. As with an export, a new one is readable only by its owner.
    ///
    /// # Errors
    /// Fails if it cannot be opened.
    pub fn create(path: &Path) -> io::Result<OutputFile> {
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        let extension = path.extension().unwrap_or_default();
        let mode = [Mode::Csv, Mode::Json].into_iter().find(|mode| extension.eq_ignore_ascii_case(mode.name()));
        Ok(OutputFile { file: Arc::new(file), path: path.into(), mode })
    }

    /// Returns a writer for one result.
    pub fn writer(&self) -> BufWriter<OutputFile> {
        BufWriter::new(self.clone())
    }
}

impl Write for OutputFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", self.path.display()));
        (&*self.file).write(bytes).map_err(named)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
