//! The least state that any store has: the last value of each key, in memory, overwritten in place. It is never written to a disk, and writes
//! take effect as they come, in no agreed order.

use super::clients::{number, request_bytes};
use std::collections::HashMap;

#[derive(Default)]
pub(super) struct Table(HashMap<Box<[u8]>, Vec<u8>>);

impl Table {
    /// Executes the whole requests at the start of `input`, and takes them out of it.
    pub(super) fn execute(&mut self, input: &mut Vec<u8>) {
        let consumed = sets(input, |key, value| match self.0.get_mut(key) {
            Some(old) => value.clone_into(old),
            None => drop(self.0.insert(key.into(), value.to_vec())),
        });
        input.drain(..consumed);
    }
}

/// Gives key and value of each `SET` among the whole requests at the start of `input`; answers with the length of these.
pub(super) fn sets<'a>(input: &'a [u8], mut set: impl FnMut(&'a [u8], &'a [u8])) -> usize {
    let mut consumed = 0;
    while let Some(length) = request_bytes(&input[consumed..]) {
        if let Some([b"SET", key, value]) = words(&input[consumed..][..length]) {
            set(key, value);
        }
        consumed += length;
    }
    consumed
}

/// Those of a request that has three.
fn words(request: &[u8]) -> Option<[&[u8]; 3]> {
    let (3, mut at) = number(request, 0)? else { return None };
    let mut next = || {
        let (length, start) = number(request, at)?;
        at = start + length + 2;
        request.get(start..start + length)
    };
    Some([next()?, next()?, next()?])
}

#[cfg(test)]
pub(super) mod tests {
    use super::Table;

    pub(crate) fn two_sets_and_a_half() -> Vec<u8> {
        let set = |value: &str| format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n{value}\r\n", value.len());
        format!("{}*1\r\n$4\r\nPING\r\n{}*3\r\n$3", set("one"), set("other")).into_bytes()
    }

    #[test]
    fn the_last_value_is_kept_and_half_a_request_waits() {
        let mut input = two_sets_and_a_half();
        let mut table = Table::default();
        table.execute(&mut input);
        assert_eq!((table.0.len(), &table.0[&b"k"[..]][..], &input[..]), (1, &b"other"[..], &b"*3\r\n$3"[..]));
    }
}
