//! Round trips, the documented formats, and damaged input.

use super::{Format, Part, ReadError, ReadOptions, Reader, Record, Value, Writer, owned};
use proptest::prelude::{Strategy, any, prop, prop_assert_eq, prop_oneof, proptest};
use skink_commands::key::{Space, ValueType};
use std::io::{BufRead, BufReader};

const FORMATS: [Format; 2] = [Format::Jsonl, Format::Csv];
const OPTIONS: ReadOptions = ReadOptions {
    format: None,
    database: None,
    max_value_len: 100,
    ignores_checksums: false,
    key_column: None,
    value_column: None,
    key: None,
    default_key: None,
};

fn record(key: &[u8], value: &[u8], expires_at_ms: Option<u64>) -> Record {
    Record { database: None, key: key.into(), value: Value::String(value.into()), expires_at_ms }
}

fn samples() -> Vec<Record> {
    vec![
        record(b"a", b"1", None),
        record(b"b", b"say \"hi\",\r\nbye", Some(1_900_000_000_000)),
        Record { database: Space::database(15), ..record(b"c", b"\0\xff", Some(i64::MAX as u64)) },
    ]
}

fn parts() -> Vec<Record> {
    let part = |number| {
        let elements = vec![owned(&[b"f", b"\xff"]), owned(&[b"", b"\""])];
        let value = Value::Part(Part { value_type: ValueType::Hash, number, is_last: number == 2, elements });
        Record { value, ..record(b"h", b"", None) }
    };
    vec![part(1), part(2)]
}

fn written(records: &[Record], format: Format) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut writer = Writer::new(&mut bytes, format).unwrap();
    records.iter().for_each(|record| writer.add(record.clone()).unwrap());
    writer.finish().unwrap();
    bytes
}

fn read(input: impl BufRead, options: ReadOptions) -> Result<Vec<Record>, ReadError> {
    let mut reader = Reader::new(input, options);
    std::iter::from_fn(|| reader.read().transpose()).collect()
}

fn error(input: &[u8]) -> String {
    read(input, OPTIONS).unwrap_err().to_string()
}

fn field() -> impl Strategy<Value = Vec<u8>> {
    let awkward = prop::sample::select(b"a,;=+'\"\r\n\t\\ {".to_vec());
    prop_oneof![prop::collection::vec(any::<u8>(), 0..8), prop::collection::vec(awkward, 0..8)]
}

proptest! {
    #[test]
    fn any_records_round_trip(
        fields in prop::collection::vec((field(), field(), prop::option::of(1..=i64::MAX as u64)), 0..5),
    ) {
        let records: Vec<Record> = fields.iter().map(|(key, value, at_ms)| record(key, value, *at_ms)).collect();
        for format in FORMATS {
            prop_assert_eq!(&read(&written(&records, format)[..], OPTIONS).unwrap(), &records);
        }
    }
}

#[test]
fn formats_are_stable() {
    let json = r#"{"key":"a","value":"1","checksum":"8a9bf498"}
{"key":"b","value":"say \"hi\",\r\nbye","expires_at_ms":1900000000000,"checksum":"a62c37d0"}
{"key":"c","value":"AP8=","expires_at_ms":"9223372036854775807","base64":"value","database":15,"checksum":"last:d4335691"}
"#;
    let csv = "key,value,expires_at_ms,base64,database,checksum,type,part\na,1,,,,8a9bf498,,\n\
               b,\"say \"\"hi\"\",\r\nbye\",1900000000000,,,a62c37d0,,\n\
               c,AP8=,9223372036854775807,value,15,last:d4335691,,\n";
    assert_eq!(FORMATS.map(|format| String::from_utf8(written(&samples(), format)).unwrap()), [json, csv]);
}

#[test]
fn every_truncation_is_rejected() {
    for (records, format) in
        [samples(), parts(), Vec::new()].iter().flat_map(|rows| FORMATS.map(|format| (rows, format)))
    {
        let bytes = written(records, format);
        // Only the final line break is optional.
        for len in 0..bytes.len() - 1 {
            assert!(error(&bytes[..len]).starts_with("line "), "{format:?} cut at {len}");
        }
    }
}

#[test]
fn no_flipped_bit_changes_the_records() {
    let records = [samples(), parts()].concat();
    for format in FORMATS {
        let bytes = written(&records, format);
        assert_eq!(read(&bytes[..], OPTIONS).unwrap(), records);
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&damaged[..], OPTIONS).ok().is_none_or(|found| found == records), "{format:?}, bit {bit}");
        }
    }
}

#[test]
fn edited_export_needs_ignore_checksums() {
    let text = String::from_utf8(written(&samples(), Format::Jsonl)).unwrap();
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let cases =
        [(vec![0, 2], "line 2 (byte 46): wrong checksum"), (vec![0, 1], "line 3 "), (vec![0, 1, 2, 0], "line 4 ")];
    for (kept, expected) in cases {
        let edited: String = kept.iter().map(|line| lines[*line]).collect();
        assert!(error(edited.as_bytes()).starts_with(expected), "{}", error(edited.as_bytes()));
        let records = read(edited.as_bytes(), ReadOptions { ignores_checksums: true, ..OPTIONS }).unwrap();
        assert_eq!(records.len(), kept.len());
    }
}

#[test]
fn files_from_other_tools_are_read() {
    let json =
        "\u{feff}{\"value\": \"1\", \"key\": \"a\", \"expires_at_ms\": null}\r\n\r\n{\"key\":\"b\",\"value\":\"\"}";
    for text in [json, "\u{feff}value,\"key\"\r\n1,a\r\n\r\n,b"] {
        assert_eq!(read(text.as_bytes(), OPTIONS).unwrap(), [record(b"a", b"1", None), record(b"b", b"", None)]);
    }
}

#[test]
fn errors_give_position_and_reason() {
    let long = format!("key,value\na,{}\n", "x".repeat(101));
    let cases: [(&[u8], &str); 23] = [
        (b"key,value,database\na,1,16\n", "line 2 (byte 19): `database` must be"),
        (b"a,1\n", "line 1 (byte 0): the CSV header has no column `key`; choose one with --key-column"),
        (b"key,value,key\n", "line 1 (byte 0): the CSV header repeats the column `key`"),
        (b"key,value,ttl\n", "line 1 (byte 0): the CSV header has the unknown column `ttl`"),
        (b"Title,,\nkey,value\n", "line 1 (byte 0): the CSV header has only one column; remove any title"),
        (b"k\0e\0y\0", "line 1 (byte 0): the input is not UTF-8"),
        (b"\xff\xfe\n\0\n\0k\0\0\xdc", "line 3 (byte 6): the input is not valid UTF-16"),
        (b"{\"key\":\"\xe4\"}", "line 1 (byte 0): the line is not UTF-8"),
        (
            b"key;value\na;1;\n",
            "line 2 (byte 10): expected 2 fields, but found 3; enclose a field that contains a semi",
        ),
        (b"key,value,\na,1,5\n", "line 2 (byte 11): field 3 has data, but its column has no name"),
        (b"key,value\na,1\nkey,value\r\n", "line 3 (byte 14): the row repeats the header"),
        (b"key;value;expires_at_ms\na;1;1,9E+12\n", "line 2 (byte 24): `expires_at_ms` is 1,9e+12, in scientific"),
        (b"[\n", "line 1 (byte 0): expected a JSON object"),
        (b"key,value\na,\"1\n2\"\nb\n", "line 4 (byte 18): expected 2 fields, but found 1"),
        (b"key,value\na,\"1\nb,2\n", "line 2 (byte 10): a quoted field does not end"),
        (b"key,value\na,\"1\"2\n", "line 2 (byte 10): field 2 has a stray quote"),
        (b"key,value\na,\xff\n", "line 2 (byte 10): field 2 is not UTF-8"),
        (b"key,value,base64\na,!,value\n", "line 2 (byte 17): the value is not valid Base64"),
        (b"key,value,expires_at_ms\na,1,0\n", "line 2 (byte 24): `expires_at_ms` must be"),
        (long.as_bytes(), "line 2 (byte 10): the value has 101 bytes"),
        (br#"{"key":"a"}"#, "line 1 (byte 0): column 11: missing field `value`"),
        (br#"{"key":"a","value":"1","ttl":5}"#, "line 1 (byte 0): column 28: unknown field `ttl`"),
        (b"{\"key\":\"a\",\"value\":\"1\"}\n[\"b\",\"2\"]", "line 2 (byte 24): expected a JSON object"),
    ];
    for (input, expected) in cases {
        assert!(error(input).starts_with(expected), "{}", error(input));
    }
}

#[test]
fn endless_row_is_rejected() {
    for (start, byte) in [("{", b' '), ("key,value\na,\"", b'\n')] {
        let endless = BufReader::new(std::io::Read::chain(start.as_bytes(), std::io::repeat(byte)));
        assert!(read(endless, OPTIONS).unwrap_err().to_string().contains("the row exceeds"));
    }
}

#[test]
fn exports_of_version_0_2_0_are_read_into_any_database() {
    let json = r#"{"key":"a","value":"1","checksum":"last:8a9bf498"}"#;
    for text in [json, "key,value,expires_at_ms,base64,checksum\na,1,,,last:8a9bf498\n"] {
        for database in [None, Space::database(3)] {
            let records = read(text.as_bytes(), ReadOptions { database, ..OPTIONS }).unwrap();
            assert_eq!(records, [Record { database, ..record(b"a", b"1", None) }]);
        }
    }
}

#[test]
fn csv_exports_of_version_0_6_0_keep_their_cells() {
    let records = [record(b"", b"=1+1", None), record(b"'=a", b"'+b;", None)];
    let json = String::from_utf8(written(&records, Format::Jsonl)).unwrap();
    let checksums = Vec::from_iter(json.lines().filter_map(|line| line.rsplit('"').nth(1)));
    let header = "key,value,expires_at_ms,base64,database,checksum,type,part";
    let csv = format!("{header}\n\"\",=1+1,,,,{},,\n'=a,'+b;,,,,{},,\n", checksums[0], checksums[1]);
    assert_eq!(read(csv.as_bytes(), OPTIONS).unwrap(), records);
}

#[test]
fn checksums_survive_a_spreadsheet_but_changed_values_do_not() {
    let records = Vec::from_iter((0..500).map(|number| record(format!("k{number}").as_bytes(), b"007", None)));
    let csv = String::from_utf8(written(&records, Format::Csv)).unwrap();
    // Cells that look like numbers are rewritten, and the empty cells at the end of a row are dropped.
    let saved = String::from_iter(csv.lines().map(|line| {
        let (start, last) = line.trim_end_matches(',').rsplit_once(',').unwrap();
        let number = last.parse::<f64>().ok().filter(|number| number.is_finite());
        format!("{start},{}\n", number.map_or(last.into(), |number| format!("{number:.2E}")))
    }));
    assert!(saved.contains('E'));
    assert_eq!(read(saved.as_bytes(), OPTIONS).unwrap(), records);
    for line in saved.lines().filter(|line| line.contains('E')) {
        let changed = saved.replace(line, &line.replace(",007,", ",7,"));
        assert!(error(changed.as_bytes()).contains("spreadsheets change values"), "{line}");
    }
}

#[test]
fn columns_and_spaces_of_other_files_are_data() {
    let cases = [
        ("key,value\n a , 1\nkey,\"value\"\n", [None, None], [(" a ", " 1"), ("key", "value")]),
        ("key,value,type,part\na,[1],gauge,7\nb,x y,list,\n", [Some("key"), None], [("a", "[1]"), ("b", "x y")]),
        (
            "ID;id;Price, net, EUR;Database\n1;a;1,5;x\n2;b;2;3\n",
            [Some("id"), Some("price, net, eur")],
            [("a", "1,5"), ("b", "2")],
        ),
    ];
    for (text, chosen, pairs) in cases {
        let [key_column, value_column] = chosen.map(|name| name.map(String::from));
        let records = read(text.as_bytes(), ReadOptions { key_column, value_column, ..OPTIONS }).unwrap();
        assert_eq!(records, pairs.map(|(key, value)| record(key.as_bytes(), value.as_bytes(), None)));
    }
}
