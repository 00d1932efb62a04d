//! The state that a long read works on: a cut of the present, or a restore point.

use skink_engine::backup::archive::Point;
use skink_engine::engine::PinnedCut;
use skink_engine::error::Fault;
use std::sync::Arc;

pub(crate) enum State {
    Present(Box<PinnedCut>),
    Past(Arc<Point>),
}

impl State {
    /// Lends the cut for one read, or for one slice of a scan. A point may be removed in between.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&PinnedCut) -> Result<T, Fault>) -> Result<T, Fault> {
        let read = |cut: &PinnedCut| read(cut).inspect(|_| cut.spare_cache());
        match self {
            State::Present(cut) => read(cut),
            State::Past(point) => point.read(read),
        }
    }
}

/// Which state a connection reads.
#[derive(Clone, Default)]
pub(crate) enum Tense {
    #[default]
    Present,
    /// It cannot write. It has no point, and reads the present, if the point is one of other shards.
    Past(Option<Arc<Point>>),
}

impl Tense {
    /// Returns the tense of a new connection, given the backup that its server shows.
    pub(crate) fn initial(backup: Option<&Arc<Point>>) -> Tense {
        backup.map_or(Tense::Present, |backup| Tense::Past(Some(Arc::clone(backup))))
    }

    #[inline]
    pub(crate) fn is_past(&self) -> bool {
        matches!(self, Tense::Past(_))
    }

    pub(crate) fn point(&self) -> Option<Arc<Point>> {
        if let Tense::Past(point) = self { point.clone() } else { None }
    }
}
