//! A glance at requests that have not been decoded yet, so that their keys can be prefetched. It is only a guess: the
//! decoder checks the requests later, and most but not all commands have a key as their first argument.

/// Returns the first argument after the name of each complete request at the start of `input`, or else an empty one.
pub fn first_arguments(mut input: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let mut first: &[u8] = &[];
        for index in 0..take_len(&mut input, b'*')? {
            let len = take_len(&mut input, b'$')?;
            let argument = input.split_off(..len + 2)?;
            first = if index == 1 { &argument[..len] } else { first };
        }
        Some(first)
    })
}

/// Removes a line with a length of up to four digits. Longer requests are not worth a glance.
#[inline(always)]
fn take_len(input: &mut &[u8], sigil: u8) -> Option<usize> {
    let rest = input.strip_prefix(&[sigil])?;
    let (digits, rest) = rest.split_at(rest.iter().take(4).take_while(|byte| byte.is_ascii_digit()).count());
    *input = rest.strip_prefix(b"\r\n")?;
    Some(digits.iter().fold(0, |len, digit| 10 * len + usize::from(digit - b'0')))
}

#[cfg(test)]
mod tests {
    use super::first_arguments;

    #[test]
    fn ends_at_a_request_that_is_incomplete_or_not_an_array() {
        let requests = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n*1\r\n$4\r\nPING\r\n*3\r\n$4\r\nHGET\r\n$2\r\nbc\r\n$1\r\nf\r\n";
        let all: [&[u8]; 3] = [b"a", b"", b"bc"];
        assert!(first_arguments(requests).eq(all));
        for len in 0..requests.len() {
            let found = Vec::from_iter(first_arguments(&requests[..len]));
            assert!(found.len() < all.len() && all.starts_with(&found), "{len}");
        }
        for other in ["GET a\r\n", "*-1\r\n", "*1\r\n$99999\r\n", "*9999\r\n:1\r\n"] {
            assert_eq!(first_arguments(other.as_bytes()).count(), 0, "{other}");
        }
    }
}
