//! Generates the arguments of the bit commands, `LCS` and `INCRBYFLOAT`. Most are valid, because a command has many.
//!
//! Left out are the inputs on which Redis's own arithmetic overflows: a `#` offset beyond 2^63 bits, and `SET` of a
//! signed field to a number near -2^63.

use super::random::Words;
use rand::RngExt;
use rand::rngs::StdRng;

/// Returns a word of `valid`, or rarely one of `invalid`. Both are separated by commas.
fn word(random: &mut StdRng, valid: &str, invalid: &str) -> String {
    let words: Vec<&str> = if random.random_bool(0.04) { invalid } else { valid }.split(',').collect();
    words[random.random_range(0..words.len())].to_string()
}

/// Returns a number from `start` up to `end`, or rarely one of `others`.
fn number(random: &mut StdRng, start: i64, end: i64, others: &str) -> String {
    let number = random.random_range(start..end).to_string();
    word(random, &number, others)
}

fn position(random: &mut StdRng) -> String {
    let reach = if random.random() { 6 } else { 120 };
    number(random, -reach, reach, "x,,1.0,9223372036854775807,-9223372036854775808,9223372036854775808")
}

fn offset(random: &mut StdRng) -> String {
    number(random, 0, 140, "-1,x,,#,#-1,#x,01,4294967296,#4294967296,9223372036854775807")
}

fn field(random: &mut StdRng, operations: &str) -> Vec<String> {
    let operation = word(random, operations, "x,,SET,OVERFLOW");
    if operation == "overflow" {
        // A command whose writes all fail can still grow the value, which Redis hides from `WATCH`. So change a bit.
        let first = ["OVERFLOW", "WRAP", "INCRBY", "u1", "0", "1", "overflow"].map(String::from);
        return first.into_iter().chain([word(random, "wrap,SAT,sat,FAIL,fail", "x,")]).collect();
    }
    let encoding = word(random, "u1,i1,u2,i3,u7,u8,i8,i13,u16,i32,u33,u62,u63,i63,i64,i64", "u64,i65,i0,u,U8,i-1,u08,");
    let offset = if random.random_bool(0.2) { format!("#{}", random.random_range(0..4)) } else { offset(random) };
    let large = "9223372036854775807,4611686018427387904,-4611686018427387904,4294967296";
    let amount = match random.random_range(0..4) {
        0 if operation == "INCRBY" => word(random, "-9223372036854775808,9223372036854775807", "x"),
        0 | 1 => word(random, large, "9223372036854775808"),
        _ => number(random, -130, 260, "x,,1.5"),
    };
    let count = if operation == "get" { 3 } else { 4 };
    [operation, encoding, offset, amount].into_iter().take(count).collect()
}

/// Generates the arguments that a digit stands for.
pub fn argument(random: &mut StdRng, digit: char) -> Words {
    let count = random.random_range(0..5);
    let words: Vec<String> = match digit {
        '0' => vec![offset(random)],
        '1' => vec![word(random, "0,1", "2,-1,x,,01")],
        '2' => {
            let range = [position(random), position(random), word(random, "BYTE,BIT,bit", "x,")];
            range.into_iter().take(count).collect()
        }
        '3' => (0..count).flat_map(|_| field(random, "get,set,INCRBY,INCRBY,overflow")).collect(),
        '4' => (0..count).flat_map(|_| field(random, "get")).collect(),
        '5' => vec![word(random, "AND,or,XOR,NOT", "x,")],
        '6' => {
            let option = |_| match word(random, "IDX,idx,LEN,WITHMATCHLEN,MINMATCHLEN", "x,") {
                name if name == "MINMATCHLEN" => vec![name, number(random, -1, 4, "x,9223372036854775807")],
                name => vec![name],
            };
            (0..count).flat_map(option).collect()
        }
        _ => {
            let valid = "0,-0,1,+1,0.1,-0.25,.5,5.,007,3.0e3,1E-5,1e-20,-1.5e30,1e300,inf,-Infinity";
            vec![word(random, valid, "nan,x,, 1,1 ,1e,.,1e5000")]
        }
    };
    words.into_iter().map(String::into_bytes).collect()
}
