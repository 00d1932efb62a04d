//! Files of the simulated disk. Reads and writes use the live image; syncs update the durable image.

use super::{FileId, SimDisk, World};
use crate::env::map::{Appender, Backing, PrivateBytes, SharedMemory};
use crate::env::{BLOCK, DiskFile};
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// A file handle. A power cut or kill invalidates it.
pub(super) struct SimFile {
    pub(super) disk: SimDisk,
    pub(super) id: FileId,
    pub(super) age: u64,
    pub(super) durable: bool,
}

impl SimFile {
    fn with<T>(&self, f: impl FnOnce(&mut World) -> io::Result<T>) -> io::Result<T> {
        self.disk.with(self.age, f)
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        self.with(|world| Ok(world.file(self.id)?.len))
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.with(|world| {
            let content = world.file(self.id)?;
            if offset.saturating_add(buffer.len() as u64) > content.len {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
            }
            if content
                .unreadable
                .iter()
                .any(|block| *block < offset + buffer.len() as u64 && offset < block + BLOCK as u64)
            {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            content.memory.read(offset as usize, buffer);
            let left = &mut world.faults.reads_until_zeros;
            if *left == Some(0) {
                buffer.fill(0);
            }
            *left = left.and_then(|left| left.checked_sub(1));
            Ok(())
        })
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.with(|world| {
            world.activity.update([self.id, offset].map(u64::to_le_bytes).as_flattened());
            world.activity.update(bytes);
            world.grow(self.id, offset + bytes.len() as u64)?;
            let outcome = if self.durable { world.write_durably() } else { world.change() };
            // A power cut during a write tears it: only the live image gets the data.
            let content = world.file(self.id)?;
            content.write(offset as usize, bytes);
            let (start, end) = (offset as usize, offset as usize + bytes.len());
            content.forgotten.retain(|range| range.start < start || range.end > end);
            let len = content.len;
            content.unreadable.retain(|block| *block < offset || len.min(block + BLOCK as u64) > end as u64);
            if self.durable && outcome.is_err() {
                content.forgotten.push(start..end);
            }
            outcome?;
            if self.durable {
                if content.durable.len() < end {
                    content.durable.resize(end, 0);
                }
                content.durable[offset as usize..end].copy_from_slice(bytes);
            }
            Ok(())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.with(|world| {
            world.activity.update(&self.id.to_le_bytes());
            world.sync()?;
            let content = world.file(self.id)?;
            // Update in place: tests sync often, and allocation is slow.
            let before = if content.forgotten.is_empty() { Vec::new() } else { content.durable.clone() };
            content.durable.resize(content.len as usize, 0);
            content.memory.read(0, &mut content.durable);
            for range in &content.forgotten {
                let old = before.iter().copied().chain(std::iter::repeat(0)).skip(range.start);
                let forgotten = content.durable.iter_mut().skip(range.start).take(range.len());
                forgotten.zip(old).for_each(|(byte, old)| *byte = old);
            }
            Ok(())
        })
    }

    fn write_back(&self, _offset: u64, len: u64) -> io::Result<()> {
        // Writeback makes nothing durable, and fails if the next sync would.
        self.with(|world| match world.faults.syncs_until_full {
            Some(0) => Err(io::Error::from(io::ErrorKind::StorageFull)),
            _ => {
                world.cache.take(len);
                Ok(())
            }
        })
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.with(|world| {
            world.change()?;
            world.grow(self.id, len)
        })
    }

    fn populate(&self, range: Range<u64>) -> io::Result<()> {
        // Like the writes through the mapping that follow it, this does not fail after a crash.
        let _ = self.with(|world| {
            let content = world.file(self.id)?;
            content.unreadable.retain(|block| !range.contains(block));
            content.populated.push(range);
            world.cache.populate_calls += 1;
            Ok(())
        });
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.with(|world| Ok(world.free()))
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.with(|world| {
            world.change()?;
            // The file's memory has no addresses beyond this.
            let len = len.min(world.max_file_len as u64);
            let content = world.file(self.id)?;
            if len < content.len {
                if content.is_mapped() {
                    return Err(io::Error::from(io::ErrorKind::ResourceBusy));
                }
                content.memory.write(len as usize, &vec![0; (content.len - len) as usize]);
            }
            (content.len, content.allocated) = (len, content.allocated.min(len));
            Ok(())
        })
    }

    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        self.with(|world| {
            world.change()?;
            let content = world.file(self.id)?;
            if content.is_mapped() {
                return Err(io::Error::from(io::ErrorKind::ResourceBusy));
            }
            content.memory.write(range.start as usize, &vec![0; (range.end - range.start) as usize]);
            // Only a hole at the end is counted as free.
            if range.end >= content.allocated {
                content.allocated = content.allocated.min(range.start);
            }
            Ok(())
        })
    }

    fn map_append(self: Arc<Self>, capacity: u64, tail: u64) -> io::Result<Appender> {
        let (map, len) = self.with(|world| {
            let content = world.file(self.id)?;
            Ok((Arc::clone(&content.memory.map), content.len))
        })?;
        if tail > len || capacity > map.len() as u64 && len > capacity {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
        }
        let capacity = map.len() as u64;
        Ok(Appender::new(Backing::Memory(map), self, tail, len, capacity))
    }

    fn map_private(&self) -> io::Result<PrivateBytes> {
        let mut bytes = vec![0; self.len()? as usize];
        self.read_exact_at(&mut bytes, 0)?;
        let copy = Arc::new(SharedMemory::new(bytes.len())?);
        copy.write(0, &bytes);
        self.with(|world| {
            let copies = &mut world.file(self.id)?.copies;
            copies.retain(|copy| copy.strong_count() > 0);
            copies.push(Arc::downgrade(&copy));
            Ok(PrivateBytes::Simulated(copy))
        })
    }
}
