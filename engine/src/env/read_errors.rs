//! Records which mapped file the disk could not read.
//!
//! The kernel reports such an error, and the truncation of a mapped file, with SIGBUS. The process cannot go on: bytes
//! that it has just verified may be gone. The handler therefore only creates an empty *marker* file that names the
//! mapped file, and lets the signal end the process. The next start reads that file without a mapping.
//!
//! The handler may interrupt any code, so it neither allocates nor locks. An empty file takes no disk space.

use rustix::fs::{Mode, OFlags};
use std::ffi::CStr;
use std::fs::File;
use std::path::Path;
use std::sync::OnceLock;

/// A marker's name is this prefix and the name of the mapped file.
pub const MARKER_PREFIX: &str = "unreadable-";
/// The most bytes in a marker's name, with its terminating zero.
const MAX_NAME_LEN: usize = 64;

/// The folder for the markers.
static FOLDER: OnceLock<File> = OnceLock::new();

/// Makes SIGBUS leave a marker in `folder`. Only the first call in a process has an effect.
pub(crate) fn record_in(folder: &Path) {
    if File::open(folder).is_ok_and(|folder| FOLDER.set(folder).is_ok()) {
        super::map::handle_bus_errors();
    }
}

/// Creates the marker for the file that is mapped at an address.
pub(super) fn record(address: usize) {
    let (Some(folder), Some(search)) = (FOLDER.get(), search_mappings(address)) else { return };
    let Ok(marker) = CStr::from_bytes_until_nul(&search.marker) else { return };
    let _ = rustix::fs::openat(folder, marker, OFlags::CREATE | OFlags::WRONLY, Mode::RUSR | Mode::WUSR);
    let name = &marker.to_bytes()[MARKER_PREFIX.len()..];
    let advice = b": the file was truncated, or the disk cannot read it; the next start verifies it\n";
    for part in [b"error: ", name, advice] {
        let _ = rustix::io::write(std::io::stderr(), part);
    }
}

fn search_mappings(address: usize) -> Option<Search> {
    let maps = rustix::fs::open(c"/proc/self/maps", OFlags::RDONLY, Mode::empty()).ok()?;
    let (mut search, mut buffer) = (Search::new(address), [0; 512]);
    loop {
        let len = rustix::io::read(&maps, &mut buffer).ok().filter(|len| *len > 0)?;
        if buffer[..len].iter().any(|byte| search.is_complete_with(*byte)) {
            return Some(search);
        }
    }
}

/// Finds the file at an address in lines like `7f00-7f80 rw-s 00000000 fe:00 12 /data/segments/0007.3.seg (deleted)`.
struct Search {
    address: usize,
    field: Field,
    /// The addresses of the current line.
    start: usize,
    end: usize,
    /// The prefix, the file name so far, and zeros.
    marker: [u8; MAX_NAME_LEN],
    len: usize,
}

/// A part of a line.
#[derive(Clone, Copy)]
enum Field {
    Start,
    End,
    Name,
    Other,
}

impl Search {
    fn new(address: usize) -> Search {
        let mut marker = [0; MAX_NAME_LEN];
        marker[..MARKER_PREFIX.len()].copy_from_slice(MARKER_PREFIX.as_bytes());
        Search { address, field: Field::Start, start: 0, end: 0, marker, len: MARKER_PREFIX.len() }
    }

    /// Takes the next byte, and returns whether it ends the line of the file.
    fn is_complete_with(&mut self, byte: u8) -> bool {
        let with_digit = |number: usize| number << 4 | char::from(byte).to_digit(16).unwrap_or(0) as usize;
        match (self.field, byte) {
            (_, b'\n') if (self.start..self.end).contains(&self.address) && self.len > MARKER_PREFIX.len() => {
                return true;
            }
            (_, b'\n') => *self = Search::new(self.address),
            (Field::Start, b'-') => self.field = Field::End,
            (Field::Start, _) => self.start = with_digit(self.start),
            (_, b' ') => self.field = Field::Other,
            (Field::End, _) => self.end = with_digit(self.end),
            (_, b'/') => {
                *self = Search { field: Field::Name, start: self.start, end: self.end, ..Search::new(self.address) }
            }
            (Field::Name, _) if self.len + 1 < MAX_NAME_LEN => {
                self.marker[self.len] = byte;
                self.len += 1;
            }
            (Field::Name | Field::Other, _) => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::Search;

    #[test]
    fn finds_the_last_part_of_the_path_at_an_address() {
        let maps = "1000-2000 rw-p 00000000 00:00 0    [heap]\n\
                    2000-7f000 rw-s 00000000 fe:00 12    /my data/segments/0007.3.seg (deleted)\n\
                    7f000-80000 rw-p 00000000 fe:00 13    /data/images/0001.0.idx\n";
        let find = |address| {
            let mut search = Search::new(address);
            let is_found = maps.bytes().any(|byte| search.is_complete_with(byte));
            is_found.then(|| String::from_utf8_lossy(&search.marker[..search.len]).into_owned())
        };
        assert_eq!(find(0x7efff).as_deref(), Some("unreadable-0007.3.seg"));
        assert_eq!(find(0x7f000).as_deref(), Some("unreadable-0001.0.idx"));
        assert_eq!((find(0x1000), find(0x80000)), (None, None));
    }
}
