//! The tracking table against clients that cache whatever they read.

use super::table::{Invalidations, Recipient, Table};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::{prop_assert, prop_assert_eq, proptest};
use proptest::sample::select;
use skink_engine::engine::ChangeLog;
use skink_engine::position::Revision;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The version of each key that a client has read, or `None` if it was absent.
type Cache = BTreeMap<Bytes, Option<u64>>;

impl Recipient for Rc<Cell<bool>> {
    fn notify(&self) {
        self.set(true);
    }
}

fn change(name: &Bytes, number: u64) -> ChangeLog {
    ChangeLog { changes: vec![(name.clone(), Revision::from_raw(number))], has_all_changed: false }
}

fn keys(names: &[&'static str]) -> Invalidations {
    Invalidations::Keys(names.iter().map(|name| Bytes::from(*name)).collect())
}

proptest! {
    /// Client 0 reads directly, client 1 through scripts that another write may overtake, and client 2 has a prefix.
    #[test]
    fn no_cached_value_stays_stale(
        max_len in select(vec![2000, 1 << 20]),
        steps in vec((0..5_u8, 0..3_usize, select(vec!["a", "ab", "abc", "ad", "ae", "af"])), 0..200),
    ) {
        let (mut table, mut versions) = (Table::new(max_len), BTreeMap::new());
        let mut clients: [(Rc<Cell<bool>>, Cache); 3] = Default::default();
        (0..3).for_each(|id| table.join(id as u64, Rc::clone(&clients[id].0)));
        prop_assert!(table.add_prefixes(2, &["a".into()]));
        let last = (0..3).map(|id| (4, id, "a"));
        for ((step, id, name), number) in steps.into_iter().chain(last).zip(1..) {
            let (name, (is_notified, cache), began) = (Bytes::from(name), &mut clients[id], table.now());
            if step < 2 {
                if id == 0 {
                    table.add_key(0, &name);
                }
                cache.insert(name.clone(), versions.get(&name).copied());
            }
            if matches!(step, 1 | 2) {
                versions.insert(name.clone(), number);
                table.route(change(&name, number));
            }
            if step < 2 && id == 1 {
                table.add_keys_read_since(1, Some(&[name]), began);
            }
            if step > 2 && is_notified.take() {
                match table.take(id as u64, true, |_| false).own {
                    Invalidations::All => cache.clear(),
                    Invalidations::Keys(names) => names.iter().for_each(|name| _ = cache.remove(name)),
                }
            }
        }
        for (name, version) in clients.iter().flat_map(|(_, cache)| cache) {
            prop_assert_eq!(*version, versions.get(name).copied());
        }
        prop_assert_eq!([0, 1, 2].map(|id| table.leave(id)), [false, false, true]);
    }
}

#[test]
fn own_write_leaves_the_key_tracked() {
    let (mut table, name) = (Table::new(1 << 20), Bytes::from("k"));
    table.join(1, Rc::new(Cell::new(false)));
    table.add_key(1, &name);
    for (number, expected) in [(1, keys(&[])), (2, keys(&["k"])), (3, keys(&[]))] {
        table.route(change(&name, number));
        assert_eq!(table.take(1, false, |_| false).is_withheld, number < 3);
        assert_eq!(table.take(1, true, |revision| revision.get() == 1).own, expected);
    }
}

#[test]
fn full_table_empties_the_largest_cache() {
    let mut table = Table::new(100_000);
    [1, 2].into_iter().for_each(|id| table.join(id, Rc::new(Cell::new(false))));
    table.add_key(1, b"small");
    (0..10_000).for_each(|number| table.add_key(2, number.to_string().as_bytes()));
    assert!(table.sizes().0 < 250);
    assert_eq!([1, 2].map(|id| table.take(id, true, |_| false).own), [keys(&[]), Invalidations::All]);
    assert!(!table.add_prefixes(1, &[vec![0; 30_000].into()]));
}
