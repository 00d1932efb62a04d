//! Converts UTF-16 scripts, which Windows tools write, to UTF-8. Other input passes unchanged: values may be any bytes.

/// A streaming decoder that detects the encoding from the first two bytes.
#[derive(Debug, Default)]
pub struct Decoder {
    encoding: Option<Encoding>,
    /// The start of a character, or of the input before its encoding is known.
    held: Vec<u8>,
}

#[derive(Debug, Clone, Copy)]
enum Encoding {
    Bytes,
    Utf16(fn([u8; 2]) -> u16),
}

impl Decoder {
    /// Decodes the next piece; an empty one ends the input. Returns the text up to the first invalid character, and
    /// whether all of it was valid. A byte order mark is kept, in its UTF-8 form.
    pub fn decode(&mut self, piece: &[u8]) -> (Vec<u8>, bool) {
        self.held.extend_from_slice(piece);
        let encoding = match (self.encoding, self.held.as_slice()) {
            (Some(encoding), _) => encoding,
            (None, [_]) if !piece.is_empty() => return (Vec::new(), true),
            // A script starts with an ASCII character, so a zero byte reveals UTF-16 without a byte order mark.
            (None, [0xff, 0xfe, ..] | [_, 0, ..]) => Encoding::Utf16(u16::from_le_bytes),
            (None, [0xfe, 0xff, ..] | [0, _, ..]) => Encoding::Utf16(u16::from_be_bytes),
            (None, _) => Encoding::Bytes,
        };
        self.encoding = Some(encoding);
        let Encoding::Utf16(code_unit) = encoding else { return (std::mem::take(&mut self.held), true) };
        let mut units: Vec<u16> = self.held.as_chunks().0.iter().copied().map(code_unit).collect();
        // A leading surrogate waits for its partner.
        units.pop_if(|last| (0xd800..0xdc00).contains(last));
        self.held.drain(..2 * units.len());
        let mut text = String::new();
        for character in char::decode_utf16(units) {
            match character {
                // UTF-32 and binary files have zero units.
                Ok('\0') | Err(_) => return (text.into_bytes(), false),
                Ok(character) => text.push(character),
            }
        }
        (text.into_bytes(), !piece.is_empty() || self.held.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::Decoder;

    fn decoded(bytes: &[u8], piece: usize) -> Option<Vec<u8>> {
        let mut decoder = Decoder::default();
        let pieces = bytes.chunks(piece).chain([&[][..]]).map(|piece| decoder.decode(piece));
        pieces.map(|(text, is_valid)| is_valid.then_some(text)).collect::<Option<Vec<_>>>().map(|texts| texts.concat())
    }

    #[test]
    fn utf16_is_decoded_in_pieces_of_any_size() {
        for text in ["\u{feff}SET é 🦎\r\n", "SET é 🦎"] {
            for order in [u16::to_le_bytes, u16::to_be_bytes] {
                let bytes: Vec<u8> = text.encode_utf16().flat_map(order).collect();
                (1..6).for_each(|piece| assert_eq!(decoded(&bytes, piece).unwrap(), text.as_bytes()));
            }
        }
    }

    #[test]
    fn other_bytes_pass_and_broken_utf16_fails() {
        for bytes in [&b""[..], b"?", b"SET k \xff\0"] {
            assert_eq!(decoded(bytes, 1).unwrap(), bytes);
        }
        for bytes in [&b"\xff\xfea"[..], b"a\0\x00\xd8", b"a\0\x00\xdca\0", b"\xff\xfe\0\0a\0\0\0"] {
            assert_eq!(decoded(bytes, 3), None, "{bytes:?}");
        }
    }
}
