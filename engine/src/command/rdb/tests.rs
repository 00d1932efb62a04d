//! The decoder on what real servers have written, and on damaged input. The system tests compare all encodings.

use super::listpack::{Builder, Listpack};
use super::{Encoder, Event, Limits, Obstacle, Payload, RdbError, read_file};
use crate::key::ValueType;
use crate::testing::fuzzing;
use proptest::collection::vec;
use proptest::prelude::{any, prop_assert_eq, proptest};
use proptest::sample::{Index, select};

const LIMITS: Limits = Limits { max_string_len: 1 << 20, max_expanded_len: 1 << 20 };

fn describe(payload: &[u8], limits: Limits) -> Result<(String, Option<Obstacle>), RdbError> {
    let mut text = String::new();
    let obstacle = Payload::verify(payload).unwrap().read_value::<RdbError>(limits, &mut |piece| {
        text += &format!("{piece:?} ");
        Ok(())
    })?;
    Ok((text, obstacle))
}

#[test]
fn payloads_of_both_dialects_are_read() {
    for payload in [&b"\x00\xc0{\x0e\x00:\xb9\x8b\x9eSIs\xc8"[..], b"\x00\xc0{P\x00\x87\xc8\x9ap\x9e(\x00M"] {
        assert_eq!(describe(payload, LIMITS).unwrap(), ("Begin(String) Element([49, 50, 51]) ".into(), None));
        assert!((0..payload.len()).all(|len| Payload::verify(&payload[..len]).is_none()));
    }
}

#[test]
fn long_strings_are_passed_over() {
    let mut encoder = Encoder::begin(ValueType::List, 0);
    encoder.number(3);
    [&b"a"[..], &[0; 200_000], b"c"].into_iter().for_each(|element| encoder.string(element));
    let limits = Limits { max_string_len: 100, ..LIMITS };
    assert_eq!(
        describe(&encoder.finish(), limits).unwrap(),
        ("Begin(List) Element([97]) ".into(), Some(Obstacle::TooLong))
    );
}

#[test]
fn every_truncation_and_flipped_bit_of_a_file_is_detected() {
    let file = fuzzing::rdb_seeds().pop().unwrap();
    let read = |bytes: &[u8]| {
        let mut keys = 0;
        let mut count = |event: Event<'_>, _| {
            keys += usize::from(matches!(event, Event::End(None)));
            Ok(())
        };
        read_file::<RdbError>(bytes, LIMITS, &mut count).is_ok().then_some(keys)
    };
    assert_eq!(read(&file), Some(fuzzing::rdb_seeds().len() - 1));
    assert_eq!(read(&[&file[..], b"*1"].concat()), None);
    for at in 0..file.len() {
        assert_eq!(read(&file[..at]), None, "{at}");
        let mut flipped = file.clone();
        flipped[at] ^= 1 << (at % 8);
        assert_eq!(read(&flipped), None, "{at}");
    }
}

proptest! {
    #[test]
    fn listpacks_round_trip(items in vec((any::<i64>(), 0..64_u32, select(vec![0, 63, 64, 125, 126, 4095, 4096, 16_377, 16_378])), 0..8)) {
        let mut builder = Builder::default();
        for (number, shift, len) in &items {
            builder.integer(number >> shift);
            builder.string(&vec![b'x'; *len]);
        }
        let bytes = builder.finish_with(Builder::default());
        let mut listpack = Listpack::new(&bytes).unwrap();
        for (number, shift, len) in items {
            prop_assert_eq!((listpack.integer().unwrap(), listpack.text().unwrap().len()), (number >> shift, len));
        }
    }

    #[test]
    fn damaged_values_cause_no_panic(
        mut data in select(fuzzing::rdb_seeds()),
        changes in vec((any::<Index>(), any::<u8>()), 1..4),
    ) {
        changes.into_iter().for_each(|(at, byte)| *at.get_mut(&mut data) = byte);
        fuzzing::rdb(&data);
    }
}
