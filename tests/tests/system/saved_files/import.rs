//! The input of `skink import`.

use super::{assert_refused, export, piped, saved_forms};
use skink_tests::server::run;
use skink_tests::{Server, Watchdog};

/// Imports `input` into an empty server, and returns all that it holds then.
#[track_caller]
fn imported(server: &Server, options: &[&str], input: impl AsRef<[u8]>) -> String {
    server.wire().say("FLUSHALL");
    let ended = piped(server, &[&["import"], options].concat(), &input);
    assert_eq!(ended.code, Some(0), "{}: {}", input.as_ref().escape_ascii(), ended.text);
    export(server, "jsonl")
}

#[test]
fn separators_headers_and_encodings_do_not_change_the_keys() {
    let _watchdog = Watchdog::minutes(5, "separators_headers_and_encodings_do_not_change_the_keys");
    let server = Server::start(&[]);
    let csv = "key,value,expires_at_ms\na,Zoë 🦎,\nb,\"1,5;\",9000000000000\n";
    let json =
        "{\"key\":\"a\",\"value\":\"Zoë 🦎\"}\n\u{feff}{\"key\":\"b\",\"value\":\"1,5;\",\"expires_at_ms\":9e12}\n";
    let expected = imported(&server, &[], csv);
    assert!(expected.contains(r#""key":"b","value":"1,5;","expires_at_ms":9000000000000"#), "{expected}");
    let variants = [
        "key;value;expires_at_ms\na;Zoë 🦎;\nb;\"1,5;\";9000000000000\n",
        "key\tvalue\texpires_at_ms\na\tZoë 🦎\t\nb\t1,5;\t9000000000000\n",
        "sep=|\nkey|value|expires_at_ms\na|Zoë 🦎|\nb|1,5;|9,000000000000E+12\n",
        "Key, Value, Expires At Ms\na, Zoë 🦎, \nb, \"1,5;\", 9000000000000.00\n",
        ",,,,\n,KEY ,value ,expires_at_ms,\n,a,Zoë 🦎,,\n,,\n,b,\"1,5;\",9000000000000,\n\"\",\"\", ,,\n",
    ];
    for input in variants.map(Vec::from).into_iter().chain(saved_forms(csv)).chain(saved_forms(json)) {
        assert_eq!(imported(&server, &[], &input), expected, "{}", input.escape_ascii());
    }
}

#[test]
fn cleared_rows_are_skipped_but_a_missing_key_is_an_error() {
    let _watchdog = Watchdog::minutes(5, "cleared_rows_are_skipped_but_a_missing_key_is_an_error");
    let server = Server::start(&[]);
    assert_eq!(piped(&server, &["import"], "key,value,expires_at_ms\na,1,\n,,\n").text, "imported 1 key\n");
    for row in [",2,", "\"\",\"2\",\"\"", " ,2,", ",,9000000000000"] {
        let ended = piped(&server, &["import"], format!("key,value,expires_at_ms\nb,1,\n{row}\n"));
        assert_refused(ended, "line 3 (byte 29): the row has data but no key");
    }
    assert_refused(piped(&server, &["import", "--key-column", "id"], "id,value,note\n,,see above\n"), "no key");
    server.wire().exchange("DBSIZE", ":1");
}

#[test]
fn export_from_a_spreadsheet_keeps_its_collections() {
    let _watchdog = Watchdog::minutes(5, "export_from_a_spreadsheet_keeps_its_collections");
    let server = Server::start(&[]);
    server.wire().exchange("RPUSH l a; SADD s b; SET t c", ":1; :1; +OK");
    let (expected, csv) = (export(&server, "jsonl"), export(&server, "csv"));
    let edited = |edit: fn(&mut Vec<&str>, bool)| {
        let row = |(number, line): (usize, &str)| {
            let mut cells = Vec::from_iter(line.split(','));
            edit(&mut cells, number == 0);
            cells.join(";") + "\r\n"
        };
        String::from_iter(csv.lines().enumerate().map(row)) + ";;;\r\n"
    };
    let (picking, ignoring) = (["--key-column", "key"], "--ignore-checksums");
    let wider = edited(|cells, is_header| {
        cells.reverse();
        cells.insert(2, if is_header { "Notes, etc." } else { "seen" });
    });
    for options in [&[][..], &picking, &[picking[0], picking[1], ignoring]] {
        assert_eq!(imported(&server, options, &wider), expected);
    }
    let trimmed =
        edited(|cells, is_header| *cells = vec![cells[0], cells[1], cells[6], if is_header { "x" } else { "" }]);
    assert_refused(piped(&server, &["import"], &trimmed), "pass --key-column key");
    assert_eq!(imported(&server, &picking, &trimmed), expected);

    let untyped = piped(&server, &["import"], edited(|cells, _| drop(cells.drain(6..))));
    assert!(!untyped.text.contains(ignoring), "{untyped:?}");
    assert_refused(untyped, "lacks the column `type`");
}

#[test]
fn table_becomes_one_hash_for_each_row() {
    let _watchdog = Watchdog::minutes(5, "table_becomes_one_hash_for_each_row");
    let (server, folder) = (Server::start(&[]), tempfile::tempdir().unwrap());
    let (csv, key) = ("id,name,zip,type\n1,\"Zoë, A\",007,list\n2,Bob,,\n", ["--key", "user:{ID}"]);
    let path = folder.path().join("users.csv");
    std::fs::write(&path, csv).unwrap();
    let ended = run(["import", path.to_str().unwrap(), "--connect", server.address()]);
    assert_eq!(ended.text, "imported 2 keys as hashes named user:{id}\n");
    server.wire().exchange("HMGET user:1 id zip type; HLEN user:1; HKEYS user:2", "*3 1 007 list; :4; *2 id name");
    let expected = export(&server, "jsonl");
    let variants = [
        "id;name;zip;type;\n1;Zoë, A;007;list;\n;;;;\n2;Bob;;;\n",
        "id , name, zip, type\n1, \"Zoë, A\", 007, list\n2, Bob, \"\", \n",
    ];
    for input in variants.map(Vec::from).into_iter().chain(saved_forms(csv)) {
        assert_eq!(imported(&server, &key, &input), expected, "{}", input.escape_ascii());
    }
    server.wire().say("FLUSHALL");
    for (input, cause) in [
        ("id,a\n1,x\n,y\n", "line 3 (byte 9): the row has data but no `ID`"),
        ("id,a\n1.2E+15,x\n", "scientific notation"),
        ("id,a,a\n1,x,y\n", "repeats the column `a`"),
        ("id,a,\n1,x,y\n", "its column has no name"),
        ("nr,a\n1,x\n", "has no column `ID`"),
        ("Users,,\nid,a,b\n1,x,y\n", "remove any title"),
        (r#"{"id":1}"#, "need CSV"),
    ] {
        assert_refused(piped(&server, &["import", key[0], key[1]], input), cause);
    }
    assert_refused(piped(&server, &["import"], csv), "store each row as a hash with --key");
    server.wire().exchange("DBSIZE", ":0");
}

#[test]
fn compressed_input_is_named() {
    let _watchdog = Watchdog::minutes(5, "compressed_input_is_named");
    let (server, folder) = (Server::start(&[]), tempfile::tempdir().unwrap());
    let import = |name: &str, bytes: &[u8]| {
        let path = folder.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        run(["import", path.to_str().unwrap(), "--connect", server.address()])
    };
    let starts: [(&[u8], &str); 5] = [
        (b"\x1f\x8b\x08\0", "gzip"),
        (b"\x28\xb5\x2f\xfd\x04", "zstd"),
        (b"PK\x03\x04\x14\0", "unzip"),
        (b"\xfd7zXZ\0\0", "xz"),
        (b"BZh91AY&SY", "bzip2"),
    ];
    for (start, tool) in starts {
        let advice = format!("decompress it, for example with `{tool} ");
        assert_refused(piped(&server, &["import"], start), &advice);
        assert_refused(import("dump.rdb", start), &advice);
    }
    assert_refused(import("dump.rdb.gz", starts[0].0), "decompress it");
    assert_refused(import("keys.csv.ZST", b"\x50\x2a\x4d\x18\x04\0"), "`zstd ");
    assert_eq!(import("keys.csv.gz", b"key,value\na,1\n").text, "imported 1 key\n");
}

#[test]
fn csv_export_has_no_formulas_and_imports_unchanged() {
    let _watchdog = Watchdog::minutes(5, "csv_export_has_no_formulas_and_imports_unchanged");
    let server = Server::start(&[]);
    // The Base64 of the last value starts with a plus.
    let cells: [&[u8]; 9] = [b"=1+1", b"+1", b"-1+1", b"@A1", b"\t=1", b" =1", b"'=1", b"", b"\xf8\x01"];
    for cell in cells {
        server.wire().call(&[b"SET", cell, cell]);
    }
    server.wire().exchange("SET number -5; SADD =set =1", "+OK; :1");
    let (expected, csv) = (export(&server, "jsonl"), export(&server, "csv"));
    let is_formula = |cell: &str| cell.trim_start_matches(['"', ' ', '\t']).starts_with(['=', '+', '-', '@']);
    assert_eq!(Vec::from_iter(csv.split([',', '\n']).filter(|cell| is_formula(cell))), ["-5"]);
    for options in [&[][..], &["--ignore-checksums"]] {
        assert_eq!(imported(&server, options, &csv), expected);
    }
}
