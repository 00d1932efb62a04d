//! Reads the elements of a collection page by page, with the `page_command` of its `ValueType`.

use super::collection::elements_of;
use super::reply::Reply;
use skink_commands::key::{Paging, ValueType};

/// The strings of each element.
type Page = Vec<Vec<Vec<u8>>>;

/// A position in a collection, which must not change meanwhile. The caller chooses the size of each page.
pub struct Pager {
    value_type: ValueType,
    size: u64,
    /// The number of elements that have been read.
    done: u64,
    /// The cursor or the id at which the next page starts, or `None` if that kind of paging has ended.
    start: Option<Vec<u8>>,
}

impl Pager {
    /// Starts at the first of `size` elements.
    pub fn new(value_type: ValueType, size: u64) -> Pager {
        Pager { value_type, size, done: 0, start: Some(b"0".into()) }
    }

    /// Returns whether the last page has been read.
    pub fn is_finished(&self) -> bool {
        // A scan can repeat elements, so only its cursor tells that it is complete.
        self.start.is_none() || self.paging() != Paging::Cursor && self.has_all()
    }

    /// Returns whether as many elements have been read as the collection has.
    pub fn has_all(&self) -> bool {
        self.done >= self.size
    }

    /// Continues after the first elements, which came with another reply. Returns `false` if that takes a cursor, so
    /// that they are read again.
    pub fn skip(&mut self, first: &Page) -> bool {
        let can_skip = self.paging() != Paging::Cursor;
        if can_skip {
            self.advance(first);
        }
        can_skip
    }

    /// Reads the next page, of about `count` elements. `call` sends a command with the key and these other arguments.
    /// Returns `None` if the reply does not fit.
    ///
    /// # Errors
    /// Fails if `call` does. The position is then unchanged.
    pub fn read<E>(
        &mut self,
        count: u64,
        call: impl FnOnce(&str, &[&[u8]]) -> Result<Reply, E>,
    ) -> Result<Option<Page>, E> {
        let Some(start) = self.start.as_deref() else { return Ok(None) };
        let [first, last, count] = [self.done, self.done + count - 1, count].map(|it| it.to_string().into_bytes());
        let (command, paging) = self.value_type.info().page_command;
        let arguments: Vec<&[u8]> = match paging {
            Paging::Whole => Vec::new(),
            Paging::Ranks(options) => {
                [&first[..], &last[..]].into_iter().chain(options.iter().map(|it| it.as_bytes())).collect()
            }
            Paging::Cursor => vec![start, b"COUNT", &count],
            Paging::Ids => vec![start, b"+", b"COUNT", &count],
        };
        let reply = call(command, &arguments)?;
        Ok(self.decode(reply).inspect(|page| self.advance(page)))
    }

    fn paging(&self) -> Paging {
        self.value_type.info().page_command.1
    }

    /// Returns the elements of a reply, and keeps its cursor. Only a scan may have an empty page.
    fn decode(&mut self, reply: Reply) -> Option<Page> {
        if self.paging() != Paging::Cursor {
            return elements_of(self.value_type, reply).filter(|page| !page.is_empty());
        }
        let [Reply::Bulk(next), elements] = <[Reply; 2]>::try_from(reply.into_items()?).ok()? else { return None };
        self.start = (next != b"0").then_some(next);
        elements_of(self.value_type, elements)
    }

    fn advance(&mut self, page: &Page) {
        self.done += page.len() as u64;
        match (self.paging(), page.last()) {
            (Paging::Whole, Some(_)) => self.start = None,
            (Paging::Ids, Some(last)) => self.start = last.first().map(|id| [b"(", &id[..]].concat()),
            (Paging::Ranks(_) | Paging::Cursor, _) | (_, None) => {}
        }
    }
}
