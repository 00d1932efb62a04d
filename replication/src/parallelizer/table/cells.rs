//! Linked lists of integers in a shared arena, so that millions of short lists cost eight bytes per element.

/// Marks the end of a list, or an empty list.
pub(super) const NONE: u32 = u32::MAX;

/// A value and the index of the next cell.
#[derive(Debug, Clone, Copy)]
struct Cell {
    value: u32,
    next: u32,
}

/// An arena of cells with a free list.
#[derive(Debug)]
pub(super) struct Cells {
    cells: Vec<Cell>,
    free: u32,
    used: usize,
}

/// An unused arena keeps its memory up to this many cells.
const KEPT: usize = 1 << 12;

impl Default for Cells {
    fn default() -> Cells {
        Cells { cells: Vec::new(), free: NONE, used: 0 }
    }
}

impl Cells {
    /// Allocates a cell that links to `next` and returns its index.
    pub(super) fn insert(&mut self, value: u32, next: u32) -> u32 {
        self.used += 1;
        let cell = Cell { value, next };
        match self.cells.get_mut(self.free as usize) {
            Some(free) => {
                let place = self.free;
                self.free = free.next;
                *free = cell;
                place
            }
            None => {
                self.cells.push(cell);
                self.cells.len() as u32 - 1
            }
        }
    }

    /// Frees an unlinked cell. Returns its value and its successor.
    pub(super) fn remove(&mut self, place: u32) -> (u32, u32) {
        let Cell { value, next } = self.cells[place as usize];
        self.cells[place as usize].next = self.free;
        self.free = place;
        self.used -= 1;
        (value, next)
    }

    /// Releases the memory of a large arena if no cell is in use.
    pub(super) fn tidy(&mut self) {
        if self.used == 0 && self.cells.len() > KEPT {
            *self = Cells::default();
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.cells.capacity() * size_of::<Cell>()
    }
}
