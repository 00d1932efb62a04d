//! Validates the file names in a data directory, so that startup only moves or removes files that Skink created.
//!
//! A foreign file is reported and left in place before anything in its folder is touched.

use super::Directory;
use crate::directory::manifest::{self, Manifest};
use crate::env::Environment;
use crate::error::Fault;
use crate::key::Generation;
use std::io;
use std::path::Path;

/// Checks the names in every folder from which files are removed. The WAL checks its own folder.
///
/// # Errors
/// Fails on a foreign file or an IO error.
pub(crate) fn check(environment: &Environment, directory: &Directory) -> Result<(), Fault> {
    let root = directory.root();
    for folder in [directory.images(), root.join("images.old")] {
        check_folder(environment, &folder, "image", &|name| is_file(name, &["idx", "new"]))?;
    }
    for folder in [directory.segments(), directory.incoming(), directory.incoming_aside(), directory.segments_aside()] {
        check_folder(environment, &folder, "segment file", &is_segment)?;
    }
    let checkpoints = directory.checkpoints();
    for name in check_folder(environment, &checkpoints, "checkpoint", &is_checkpoint)? {
        check_folder(environment, &checkpoints.join(name), "checkpoint file", &is_checkpoint_file)?;
    }
    Ok(())
}

/// Checks and returns the names in a folder. A missing folder counts as empty.
fn check_folder(
    environment: &Environment,
    folder: &Path,
    kind: &str,
    is_own: &dyn Fn(&str) -> bool,
) -> Result<Vec<String>, Fault> {
    let foreign = |path: &Path| {
        Fault::Refused(format!("{} is not a Skink {kind}; move it out of the data directory", path.display()))
    };
    let names = match environment.disk.list(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
            return Err(Fault::Refused(format!(
                "{} is not a folder; move it out of the data directory",
                folder.display()
            )));
        }
        result => result.map_err(Fault::io("listing", folder))?,
    };
    match names.iter().find(|name| !is_own(name)) {
        Some(name) => Err(foreign(&folder.join(name))),
        None => Ok(names),
    }
}

/// Matches `<segment>.<generation>.<extension>`, as produced by [`Place`](crate::segment::Place).
fn is_file(name: &str, extensions: &[&str]) -> bool {
    let mut parts = name.split('.');
    let (Some(segment), Some(generation), Some(extension), None) =
        (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return false;
    };
    segment.len() == 4
        && is_number(segment)
        && generation.parse::<u32>().is_ok_and(|number| number.to_string() == generation)
        && extensions.contains(&extension)
}

/// Matches a file that belongs in a checkpoint's folder.
pub(crate) fn is_checkpoint_file(name: &str) -> bool {
    is_file(name, &["seg", "idx"]) || name == manifest::NAME || name == manifest::NEW_NAME
}

/// Matches a segment file, including a temporary `spare-` copy and a file moved aside with a random suffix.
fn is_segment(name: &str) -> bool {
    let name = name.strip_prefix("spare-").unwrap_or(name);
    let (name, suffixes) = match name.find(".seg") {
        Some(at) => name.split_at(at + ".seg".len()),
        None => return false,
    };
    let is_suffix = |suffix: &str| !suffix.is_empty() && suffix.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_file(name, &["seg"])
        && (suffixes.is_empty() || suffixes.strip_prefix('.').is_some_and(|it| it.split('.').all(is_suffix)))
}

/// Parses the segment and generation from the name of a segment file or a temporary copy.
pub(crate) fn numbers_of_segment(name: &str) -> Option<(usize, Generation)> {
    let (segment, generation) = name.strip_prefix("spare-").unwrap_or(name).strip_suffix(".seg")?.split_once('.')?;
    Some((segment.parse().ok()?, Generation(generation.parse().ok()?)))
}

/// Matches a checkpoint folder, including uncommitted, replaced and retired ones.
fn is_checkpoint(name: &str) -> bool {
    let Some((instance, rest)) = name.split_at_checked(16) else { return false };
    let is_old = || {
        let number = rest.strip_prefix('.').and_then(|rest| rest.strip_suffix(".old"));
        rest == ".old" || number.is_some_and(is_number)
    };
    is_number(instance)
        && Manifest::instance_of_name(instance).is_some()
        && (["", ".new", ".replaced"].contains(&rest) || is_old())
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::{is_checkpoint, is_file, is_segment};
    use crate::directory::manifest::Manifest;
    use crate::key::{Generation, SegmentId};
    use crate::position::Instance;
    use crate::segment::Place;
    use std::path::Path;

    #[test]
    fn only_skink_file_names_are_accepted() {
        for (segment, generation) in [(0, 0), (7, 12), (4095, u32::MAX)] {
            let segment_file = Place::segment_name(SegmentId(segment), Generation(generation));
            let put_aside = [segment_file.clone(), format!("{segment_file}.1f"), format!("{segment_file}.1f.a0")];
            assert!(put_aside.iter().all(|name| is_segment(name) && is_segment(&format!("spare-{name}"))));
            assert!(is_file(&Place::image_name(SegmentId(segment), Generation(generation)), &["idx"]));
        }
        for name in ["", "notes.seg", "0001.seg", "001.1.seg", "0001.01.seg", "0001.+1.seg", "+001.1.seg", "0001.1.idx"]
        {
            assert!(!is_segment(name), "{name}");
        }
        for name in ["0001.1.seg.bak", "0001.1.seg.", "0001.1.seg~", "0001.1.segment", "0001.4294967296.seg", ".seg"] {
            assert!(!is_segment(name), "{name}");
        }
        let folder = Manifest::folder(Path::new("/"), Instance::new(72).unwrap());
        let folder = folder.file_name().unwrap().to_str().unwrap();
        for rest in ["", ".new", ".replaced", ".old", ".1.old", ".20.old"] {
            assert!(is_checkpoint(&format!("{folder}{rest}")), "{rest}");
        }
        for rest in [".bak", ".mine.old", ".new.old", "0", ".", "..old"] {
            assert!(!is_checkpoint(&format!("{folder}{rest}")), "{rest}");
        }
        assert!(!is_checkpoint("notes.old") && !is_checkpoint("+000000000000001") && !is_checkpoint("ääääääääää"));
    }
}
